"""The worker-side part of named listeners and supplied certificates."""
