"""Commands for model catalogs."""
