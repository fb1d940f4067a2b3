"""The body of a host's error responses, and the reasons for refusing a challenge."""

import json
from enum import StrEnum
from typing import Final

REQUEST_REFUSED: Final = "request_refused"
"""The reason for a request that a host does not pass to its app."""


class ChallengeRefusal(StrEnum):
    """Why a host does not sign a challenge. The values are part of the host protocol."""

    MALFORMED = "malformed"
    WRONG_METHOD = "wrong_method"
    PROXIED = "proxied"
    WRONG_HOST = "wrong_host"
    WRONG_ADDRESS = "wrong_address"
    UNTRUSTED = "untrusted"
    STALE = "stale"
    REPLAYED = "replayed"


def error_body(status: int, reason: str, message: str) -> bytes:
    """Return an error body in the gateway's format."""
    error = {"status": status, "reason": reason, "message": message}
    return json.dumps({"error": error}).encode() + b"\n"
