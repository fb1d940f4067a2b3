"""What a gateway makes of changes: it takes or refuses each, and tells the others."""
