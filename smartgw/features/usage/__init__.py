"""Stores and reports the usage of every app, and the spending that budgets are held to."""
