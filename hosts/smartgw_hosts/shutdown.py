"""The timeouts of a host's graceful shutdown. The defaults equal a gateway's (contract 12.4)."""

from typing import Final

SHUTDOWN_TIMEOUT: Final = 300.0
"""Default seconds for requests in progress, including streamed responses."""
UPGRADED_TIMEOUT: Final = 20.0
"""Seconds for WebSockets and other upgraded connections. They rarely end by themselves, so waiting
longer would only delay every restart."""
_MAX_TIMEOUT: Final = 86_400


def check_shutdown_timeout(seconds: float) -> float:
    """Return a valid shutdown timeout. Raises ValueError."""
    if not 0 <= seconds <= _MAX_TIMEOUT:
        raise ValueError(f"the shutdown timeout must be between 0 and {_MAX_TIMEOUT} seconds")
    return seconds
