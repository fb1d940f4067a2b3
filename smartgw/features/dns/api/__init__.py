"""API operations for zones and DNS queries."""
