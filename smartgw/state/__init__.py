"""The state that all gateways share, and its on-disk copy that survives restarts."""
