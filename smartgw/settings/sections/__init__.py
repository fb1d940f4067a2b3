"""The core sections of the settings, one module for each. `settings/gateway.py` combines them."""
