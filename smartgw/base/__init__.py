"""Code that any layer may import: errors, settings, telemetry and OS helpers."""
