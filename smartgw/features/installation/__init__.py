"""Installations that `smartgw init` and `smartgw join` create and maintain."""
