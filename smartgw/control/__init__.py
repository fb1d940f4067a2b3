"""The control plane that features plug into. It knows no particular feature."""
