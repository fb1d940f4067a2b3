"""The host SDK and sidecar, and the gateway's host discovery."""
