"""Both ends of a call that a remote gateway makes with its token, for any feature to use."""
