"""Runs plugins and performs their I/O: counters, password hashing, auth and subprocesses."""
