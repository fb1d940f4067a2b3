"""The side of a deploy that runs in the host: it checks a new version beside the old one."""
