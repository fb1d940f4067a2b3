"""Worker-side code: the spending that budgets are held to."""
