"""Commands for zones and DNS queries."""
