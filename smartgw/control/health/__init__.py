"""Status, problems, metrics and the heartbeats between gateways."""
