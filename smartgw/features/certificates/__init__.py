"""TLS certificates: uploaded files, ACME orders and renewal."""
