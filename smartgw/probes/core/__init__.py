"""What a probe and a gateway say to each other, and what follows from it."""
