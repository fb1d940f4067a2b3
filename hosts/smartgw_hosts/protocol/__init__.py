"""The protocol between hosts and gateways: messages, keys, challenges and enrollments."""
