"""The decisions of a rollout. They know neither the shared state nor the bus."""
