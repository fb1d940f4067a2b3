"""Rules for a response that comes before the end of its request, for gateways and hosts.

An app may acknowledge an upload first and read it afterward. So each hop passes the response on at
once, and keeps sending the request until that ends or the next hop closes.
"""

import asyncio
from collections.abc import Callable
from typing import Final

STALL_SECONDS: Final = 20.0
"""How long an app may read nothing of a request for which no client is left."""


def accepts_body(status: int) -> bool:
    """Return whether an app that has sent this final status may still want the request body.

    An error refuses it (RFC 9112 9.5), and 307 and 308 ask for it at another URL.
    """
    return status < 400 and status not in (307, 308)


def abort_if_stalled(
    loop: asyncio.AbstractEventLoop,
    unsent: Callable[[], int],
    abort: Callable[[], None],
    unsent_before: int = 0,
) -> None:
    """Watch the last bytes of an answered request, and call `abort` if `unsent` stops falling."""
    size = unsent()
    if 0 < unsent_before <= size:
        abort()
    elif size:
        loop.call_later(STALL_SECONDS, abort_if_stalled, loop, unsent, abort, size)
