"""What all commands share: argument parsing, output and the API client."""
