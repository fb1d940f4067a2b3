"""The container agent: labeled Docker containers and Kubernetes pods become hosts."""
