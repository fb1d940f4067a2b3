"""The HTTP client for the gateway's own requests."""

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import cache
from typing import Any

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult

from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.verified_tls import verified_tls


async def fetch(
    url: str,
    resolver: CachingResolver,
    max_bytes: int,
    seconds: float,
    tls: ssl.SSLContext | None = None,
    *,
    json_body: Mapping[str, object] | None = None,
    form: Mapping[str, str] | None = None,
    token: str = "",
    headers: Mapping[str, str] | None = None,
    error_body: bool = False,
) -> tuple[int, bytes, str | None]:
    """Fetch a document, and return the status, the body (200 only) and the Age header.

    Redirects are not followed, and proxies, cookies and credentials from the environment are
    ignored.

    Args:
        max_bytes: Reading stops once the body exceeds this size.
        tls: The TLS context. Defaults to the system's CA certificates.
        json_body: If set, POST this value as JSON instead of sending a GET.
        form: If set, POST these fields as a form instead of sending a GET.
        token: A bearer token that authenticates the gateway.
        headers: Additional request headers.
        error_body: Return the body for any status.

    Raises:
        TimeoutError, aiohttp.ClientError, OSError, ValueError: The request failed.
    """
    headers = {
        "Accept": "application/json, */*;q=0.1",
        "Accept-Encoding": "identity",
        **(headers or {}),
    }
    method = "GET" if json_body is None and form is None else "POST"
    if token:
        headers["Authorization"] = f"Bearer {token}"
    if tls is None and url.lower().startswith("https:"):
        tls = await asyncio.to_thread(_system_tls)
    async with (
        asyncio.timeout(seconds),
        new_session(
            resolver.resolve, tls=tls or True, keep_alive=False, headers=headers
        ) as session,
        session.request(method, url, json=json_body, data=form, allow_redirects=False) as response,
    ):
        body = await read_body(response, max_bytes) if response.status == 200 or error_body else b""
        return response.status, body, response.headers.get("Age")


@cache
def _system_tls() -> ssl.SSLContext:
    return verified_tls()


def new_session(
    resolve: Callable[[str], Awaitable[Sequence[str]]],
    *,
    tls: ssl.SSLContext | bool = True,
    keep_alive: bool = True,
    max_connections: int = 100,
    socket_factory: aiohttp.SocketFactoryType | None = None,
    **options: Any,
) -> aiohttp.ClientSession:
    """Return a session without cookies, decompression, or proxies from the environment.

    Args:
        resolve: Returns the addresses to dial for a hostname. It is called for every connection,
            so it can enforce an address policy. It is not called for an IP address in a URL.
        tls: The TLS context, or whether to verify servers with the system's CA certificates.
        socket_factory: Creates the socket of each connection.
        **options: Passed to `aiohttp.ClientSession`.
    """
    connector = aiohttp.TCPConnector(
        socket_factory=socket_factory,
        resolver=_DelegatingResolver(resolve),
        use_dns_cache=False,
        ssl=tls,
        force_close=not keep_alive,
        limit=max_connections,
    )
    return aiohttp.ClientSession(
        connector=connector,
        cookie_jar=aiohttp.DummyCookieJar(),
        auto_decompress=False,
        trust_env=False,
        **options,
    )


async def read_body(response: aiohttp.ClientResponse, max_bytes: int) -> bytes:
    """Read at most `max_bytes` + 1 bytes, which is enough to detect an oversized body."""
    body = bytearray()
    while len(body) <= max_bytes and (chunk := await response.content.readany()):
        body += chunk
    del body[max_bytes + 1 :]
    return bytes(body)


class _DelegatingResolver(AbstractResolver):
    """An aiohttp resolver that delegates to the given `resolve` function."""

    def __init__(self, resolve: Callable[[str], Awaitable[Sequence[str]]]) -> None:
        self._resolve = resolve

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_UNSPEC
    ) -> list[ResolveResult]:
        return [
            ResolveResult(
                hostname=host,
                host=ip,
                port=port,
                family=socket.AF_INET6 if ":" in ip else socket.AF_INET,
                proto=0,
                flags=socket.AI_NUMERICHOST,
            )
            for ip in await self._resolve(host)
        ]

    async def close(self) -> None:
        """Do nothing."""
