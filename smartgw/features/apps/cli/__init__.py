"""Commands for apps and their rules."""
