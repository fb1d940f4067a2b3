"""What is installed, and how it was built. Builds import this, so it needs no other package."""
