"""The part of signing in that runs on the hostnames of apps."""
