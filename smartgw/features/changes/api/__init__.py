"""API operations for applying changes and reading their history."""
