"""The control plane that features plug into. It does not depend on any specific feature."""
