"""Rate limits and budgets, counted locally or in Redis."""
