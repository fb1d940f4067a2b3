"""Commands for hosts and their enrollments."""
