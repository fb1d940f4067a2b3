"""The history of outages. Each gateway stores what it saw, and a query merges all their records."""
