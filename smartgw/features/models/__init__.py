"""Routes model calls, prices them and holds them to their budgets."""
