"""The gateway's features, one folder each. docs/architecture.md explains how to add one."""
