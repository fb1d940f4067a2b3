"""Remote gateways, which follow signed bundles instead of the shared state."""
