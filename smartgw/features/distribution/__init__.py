"""Lets new machines install Smart Gateway from the gateways."""
