"""The API for staged rollouts."""
