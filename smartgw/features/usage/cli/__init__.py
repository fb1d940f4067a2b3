"""Commands for usage reports and budgets."""
