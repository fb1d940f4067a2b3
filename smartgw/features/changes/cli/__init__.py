"""Commands for applying changes and reading their history."""
