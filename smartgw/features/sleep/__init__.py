"""Apps that are stopped while nobody visits them, and started by the next request."""
