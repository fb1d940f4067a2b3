"""The HTTP client for the gateway's own requests."""

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping, Sequence

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult

from smartgw_hosts.resolver import CachingResolver


async def fetch(
    url: str,
    resolver: CachingResolver,
    most: int,
    seconds: float,
    tls: ssl.SSLContext | None = None,
    *,
    asked: Mapping[str, object] | None = None,
    token: str = "",
) -> tuple[int, bytes, str | None]:
    """GET a document. Return the status, the body of a 200, and the Age field.

    Args:
        most: a longer body is cut.
        tls: by default with the system's authorities.
        asked: send this as JSON by POST instead.
        token: authenticates the gateway.

    It follows no redirects, and ignores proxies, cookies and passwords of the environment. Raises
    TimeoutError, aiohttp.ClientError, OSError, ValueError.
    """
    data = bytearray()
    headers = {"Accept": "application/json, */*;q=0.1", "Accept-Encoding": "identity"}
    if token:
        headers["Authorization"] = f"Bearer {token}"
    async with (
        asyncio.timeout(seconds),
        aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(
                force_close=True,
                ssl=True if tls is None else tls,
                resolver=GivenAddresses(resolver.resolve),
            ),
            cookie_jar=aiohttp.DummyCookieJar(),
            headers=headers,
            auto_decompress=False,
        ) as session,
        session.request(
            "GET" if asked is None else "POST", url, json=asked, allow_redirects=False
        ) as response,
    ):
        if response.status == 200:
            while len(data) <= most and (part := await response.content.readany()):
                data += part
        return response.status, bytes(data), response.headers.get("Age")


class GivenAddresses(AbstractResolver):
    """A resolver for aiohttp that returns only the IP addresses of `resolve`."""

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
