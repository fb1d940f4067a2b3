"""Backup and restore of the JetStream buckets (contract 11.9)."""
