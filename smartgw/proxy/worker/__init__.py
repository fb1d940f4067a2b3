"""The process that serves traffic."""
