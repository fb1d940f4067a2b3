"""API operations for hosts and their enrollments."""
