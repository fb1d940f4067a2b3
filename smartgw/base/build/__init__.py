"""Describes the installed build, and compiles the data path."""
