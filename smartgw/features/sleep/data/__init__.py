"""The part of sleeping that runs in workers."""
