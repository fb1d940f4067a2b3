"""Authoritative DNS: zones, failover and DNS over HTTPS."""
