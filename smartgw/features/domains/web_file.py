"""Fetches the file that proves a domain, from allowed addresses only (contract 7.2)."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import aiohttp

from smartgw.base.http_client import GivenAddresses
from smartgw.features.domains.proofs import MAX_FILE_BYTES, FileLook, HttpAnswer, ProofFinding

SECONDS: Final = 5.0
"""For the file with all redirects."""
_HEAD_BYTES: Final = 8_190

Resolve = Callable[[str], Awaitable[tuple[str, ...]]]
Judge = Callable[[str], str | None]


class DestinationRefused(OSError):
    """A name without an allowed address."""


async def fetch(look: FileLook, resolve: Resolve, judge: Judge) -> ProofFinding:
    """Run a check to its end.

    Each request has its own connection, without cookies, proxies or decoding. The certificate is
    not checked, because the file itself is the proof.
    """

    async def judged(host: str) -> list[str]:
        found = await resolve(host)
        allowed = [ip for ip in found if judge(ip) is None]
        if not allowed:
            raise DestinationRefused(found[0]) if found else OSError("the name has no address")
        return allowed

    # A context of our own would take tens of milliseconds to make, in which traffic waits.
    connector = aiohttp.TCPConnector(
        force_close=True, resolver=GivenAddresses(judged), use_dns_cache=False, ssl=False
    )
    async with aiohttp.ClientSession(
        connector=connector,
        cookie_jar=aiohttp.DummyCookieJar(),
        auto_decompress=False,
        trust_env=False,
        max_line_size=_HEAD_BYTES,
        max_field_size=_HEAD_BYTES,
        headers={"Accept-Encoding": "identity", "User-Agent": "smartgw-domains"},
    ) as session:
        try:
            async with asyncio.timeout(SECONDS):
                while True:
                    finding = look.take(await _get(session, look.url))
                    if finding is not None:
                        return finding
        except TimeoutError:
            finding = look.take(HttpAnswer(fault="timeout"))
            assert finding is not None, "silence ends a look"
            return finding


async def _get(session: aiohttp.ClientSession, url: str) -> HttpAnswer:
    try:
        async with session.get(url, allow_redirects=False) as answer:
            # One more than a file may have, whatever follows.
            body = bytearray()
            while len(body) <= MAX_FILE_BYTES:
                part = await answer.content.read(MAX_FILE_BYTES + 1 - len(body))
                if not part:
                    break
                body += part
            return HttpAnswer(answer.status, answer.headers.get("Location", ""), bytes(body))
    except aiohttp.ClientConnectorError as error:
        if isinstance(error.os_error, DestinationRefused):
            return HttpAnswer(refused=str(error.os_error))
        return HttpAnswer(fault=error.os_error.strerror or str(error.os_error) or "no connection")
    except (aiohttp.ClientError, OSError, ValueError) as error:
        return HttpAnswer(fault=type(error).__name__)
