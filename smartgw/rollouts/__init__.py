"""Takes a change through the gateways in waves, and back again (contract 16.10 to 16.15)."""
