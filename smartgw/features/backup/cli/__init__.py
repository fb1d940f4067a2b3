"""Commands for backups and buckets."""
