"""The API server: operations, authentication, auditing and OpenAPI."""
