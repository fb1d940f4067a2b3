"""API operations for zones, DNSSEC and DNS queries."""
