"""The web dashboard and its terminal counterpart, `smartgw top`."""
