"""Requests that a host sends to its app on its own: health checks and the Host header probe."""

import asyncio
import re
import time
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from smartgw_hosts.protocol.messages import APP_UNHEALTHY, APP_UNRESPONSIVE
from smartgw_hosts.sidecar.provider import Provider

CHECK_TIMEOUT: Final = 3.0
"""Seconds for the response head. An app that takes longer counts as frozen."""
FOREIGN_HOST: Final = "smartgw-host-check.example"
HOST_REJECTIONS: Final = (400, 403, 421)
_STATUS: Final = re.compile(rb"HTTP/1\.[01] ([1-5][0-9][0-9])[ \r]")
_LOCAL_REDIRECT: Final = re.compile(rb"\r\nlocation: *(/(?!/)[!-~]*)\r\n", re.IGNORECASE)

Dial = Callable[
    [Callable[[], asyncio.StreamReaderProtocol]],
    Awaitable[tuple[asyncio.Transport, asyncio.StreamReaderProtocol]],
]
"""Opens a connection to the app with a protocol, as `AppPool.dial` does."""


class _Response(NamedTuple):
    """`status` is 0 without a valid response. `redirect` is a path at the same app, or empty."""

    status: int
    redirect: str = ""
    timed_out: bool = False


class AppFailure(NamedTuple):
    """Why an app gets no requests: a `reason` for the gateways, and a `text` for the log."""

    reason: str
    text: str


async def _get(dial: Dial, provider: Provider, path: str, host: str) -> _Response:
    """Send a GET request on a new connection. Raises OSError if the connection cannot be opened."""
    reader = asyncio.StreamReader()
    transport, _protocol = await dial(lambda: asyncio.StreamReaderProtocol(reader))
    lines = [
        f"GET {path} HTTP/1.1".encode(),
        f"Host: {host}".encode(),
        b"User-Agent: smartgw-host-check",
        b"Connection: close",
        *provider.file_headers(time.monotonic()),
    ]
    try:
        transport.write(b"\r\n".join(lines) + b"\r\n\r\n")
        async with asyncio.timeout(CHECK_TIMEOUT):
            while found := _STATUS.match(head := await reader.readuntil(b"\r\n\r\n")):
                if (status := int(found[1])) >= 200:
                    redirect = _LOCAL_REDIRECT.search(head) if 300 <= status < 400 else None
                    return _Response(status, redirect[1].decode() if redirect else "")
    except TimeoutError:
        return _Response(0, timed_out=True)
    except (OSError, EOFError, asyncio.LimitOverrunError):
        pass
    finally:
        transport.abort()
    return _Response(0)


async def health_failure(dial: Dial, provider: Provider) -> AppFailure | None:
    """Run the health check once. Return why it failed, or None if it passed.

    Raises:
        OSError: the connection cannot be opened.
    """
    assert provider.check is not None
    response = await _get(dial, provider, provider.check, provider.own_host)
    if 200 <= response.status < 400:
        return None
    if response.timed_out:
        reason = APP_UNRESPONSIVE
        result = f"no response within {CHECK_TIMEOUT:g} s"
    else:
        reason = APP_UNHEALTHY
        result = f"status {response.status}" if response.status else "no valid response"
    # The query may contain a token.
    path = provider.check.partition("?")[0]
    return AppFailure(reason, f"fails its health check at {path} ({result})")


async def host_header_advice(dial: Dial, provider: Provider, host: str = FOREIGN_HOST) -> str:
    """Return advice if the app rejects `host` in the Host header but accepts localhost, else "".

    Raises:
        OSError: the connection cannot be opened.
    """
    path = provider.address.base_path + "/"
    foreign = await _get(dial, provider, path, host)
    if foreign.redirect:
        # Some apps redirect from their root before they look at the header.
        path = foreign.redirect
        foreign = await _get(dial, provider, path, host)
    if foreign.status not in HOST_REJECTIONS:
        return ""
    local = await _get(dial, provider, path, "localhost")
    if local.status in (0, foreign.status):
        return ""
    if host != FOREIGN_HOST:
        return (
            f"rejects the Host header {host[:260]!a} with status {foreign.status}: allow that "
            "hostname in the app's settings, or add --host-header localhost (see docs/apps.md)"
        )
    return (
        f"rejects an unknown Host header with status {foreign.status}. Unless the app's own "
        "settings already allow its public hostname, add --host-header localhost (see docs/apps.md)"
    )
