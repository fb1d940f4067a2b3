"""Tells subscriptions from answers, for hosts and gateways that are stopping.

A subscription never ends, and its client reconnects if it is cut. An answer that is cut is lost.
"""

import re
from collections.abc import Iterable
from typing import Final

_ENDLESS_TYPE: Final = re.compile(
    rb"content-type:[ \t]*(?:text/event-stream|multipart/x-mixed-replace)", re.IGNORECASE
)


def is_subscription(method: bytes, header_lines: Iterable[bytes]) -> bool:
    """Return whether a response is a subscription. An upgraded connection always is one.

    The events that answer a write, such as a chat's or a tool call's, cannot be requested again.
    """
    return method == b"GET" and any(map(_ENDLESS_TYPE.match, header_lines))
