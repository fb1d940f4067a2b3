"""Support for secondary servers: zone transfers, NOTIFY and catalog zones."""
