"""Checks whether the app works, and says how to fix it if it does not."""

import asyncio
import re
import socket
import ssl
import time
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from smartgw_hosts.protocol.messages import APP_UNHEALTHY, APP_UNREACHABLE, APP_UNRESPONSIVE
from smartgw_hosts.sidecar.provider import Provider

FOREIGN_HOST: Final = "smartgw-host-check.example"
HOST_REJECTIONS: Final = (400, 403, 421)
_STATUS: Final = re.compile(rb"HTTP/1\.[01] ([1-5][0-9][0-9])[ \r]")
_LOCAL_REDIRECT: Final = re.compile(rb"\r\nlocation: *(/(?!/)[!-~]*)\r\n", re.IGNORECASE)

type Dial = Callable[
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
    """Why an app gets no requests: a `reason` for the gateways, and a `text` for the log.

    The text consists of the `problem`, and of a `fix` that refers to a sidecar's options.
    """

    reason: str
    problem: str
    fix: str = ""

    @property
    def text(self) -> str:
        return f"{self.problem}: {self.fix}" if self.fix else self.problem


async def _get(dial: Dial, provider: Provider, path: str, host: str) -> _Response:
    """Send a GET request on a new connection. Raises OSError if the connection cannot be opened."""
    reader = asyncio.StreamReader()
    transport, _protocol = await dial(lambda: asyncio.StreamReaderProtocol(reader))
    lines = [
        f"GET {path} HTTP/1.1".encode(),
        f"Host: {host}".encode(),
        b"User-Agent: smartgw-host-check",
        b"Connection: close",
        *provider.check_headers(host, time.monotonic()),
    ]
    try:
        if not transport.is_closing():
            transport.write(b"\r\n".join(lines) + b"\r\n\r\n")
        async with asyncio.timeout(provider.check_timeout):
            while match := _STATUS.match(head := await reader.readuntil(b"\r\n\r\n")):
                if (status := int(match[1])) >= 200:
                    redirect = _LOCAL_REDIRECT.search(head) if 300 <= status < 400 else None
                    return _Response(status, redirect[1].decode() if redirect else "")
    except TimeoutError:
        return _Response(0, timed_out=True)
    except OSError, EOFError, asyncio.LimitOverrunError:
        pass
    finally:
        transport.abort()
    return _Response(0)


async def health_failure(
    dial: Dial, provider: Provider, warn: Callable[[str], None] = lambda _: None
) -> AppFailure | None:
    """Run the health check once. Return why it failed, or None if it passed.

    Args:
        warn: called with a text for the log if the check passes only with a redirect.

    Raises:
        OSError: the connection cannot be opened.
    """
    assert provider.check is not None
    response = await _get(dial, provider, provider.check, provider.own_host)
    # The query may contain a token.
    path = provider.check.partition("?")[0]
    if 300 <= response.status < 400:
        warn(
            f"redirects its health check at {path} (status {response.status}). A redirect passes "
            "and is not followed, so the check may miss a broken app: use a path that answers "
            "with status 200"
        )
    if 200 <= response.status < 400:
        return None
    if response.timed_out:
        reason = APP_UNRESPONSIVE
        result = f"no response within {provider.check_timeout:g} s"
    else:
        reason = APP_UNHEALTHY
        result = f"status {response.status}" if response.status else "no valid response"
    return AppFailure(reason, f"fails its health check at {path} ({result})")


async def host_header_advice(dial: Dial, provider: Provider, host: str = FOREIGN_HOST) -> str:
    """Return advice if the app rejects `host` in the Host header but accepts localhost, else "".

    Raises:
        OSError: the connection cannot be opened.
    """
    path = provider.address.base_path + "/"
    foreign = await _get(dial, provider, path, host)
    if foreign.redirect:
        # Some apps redirect from their root before they check the header.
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
            "hostname in the app's settings, or add --host-header localhost "
            "(see docs/apps/frameworks.md)"
        )
    return (
        f"rejects an unknown Host header with status {foreign.status}. Unless the app's own "
        "settings already allow its public hostname, add --host-header localhost "
        "(see docs/apps/frameworks.md)"
    )


UNTRUSTED_CERTIFICATE_FIX: Final = (
    "pin its key with --upstream-key (--check prints the value), or, if the certificate is for "
    "the hostname in the URL, name its CA with --upstream-ca"
)


class KeyMismatch(OSError):
    """The app's public key is not one of the pinned keys."""


def _describe_connect_error(error: OSError) -> tuple[str, str]:
    """Describe why connecting to the app failed, and how to fix it."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"has no valid certificate ({error.verify_message})", UNTRUSTED_CERTIFICATE_FIX
    if isinstance(error, KeyMismatch):
        return str(error), "if the key was replaced on purpose, update --upstream-key"
    if isinstance(error, socket.gaierror):
        return f"has a hostname that does not resolve ({error.strerror})", "correct its URL or DNS"
    if isinstance(error, PermissionError):
        return "cannot be reached (permission denied)", "give this user access to it"
    refused = isinstance(error, ConnectionRefusedError)
    problem = "refuses connections" if refused else "cannot be reached"
    return problem, "waiting for it; start it, or correct its URL"


def connect_failure(error: OSError) -> AppFailure:
    # A connection to a frozen app times out once the app's listen queue is full.
    reason = APP_UNRESPONSIVE if isinstance(error, TimeoutError) else APP_UNREACHABLE
    return AppFailure(reason, *_describe_connect_error(error))
