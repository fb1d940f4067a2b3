"""Authoritative DNS: zones, DNSSEC and DNS over HTTPS."""
