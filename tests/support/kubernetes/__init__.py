"""A real Kubernetes node for tests, and the objects that they create on it."""
