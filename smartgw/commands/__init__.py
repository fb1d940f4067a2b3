"""The command table, and the commands that run a whole process."""
