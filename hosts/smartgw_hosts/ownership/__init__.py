"""The cluster list and the formula that assigns each app to an owner cluster."""
