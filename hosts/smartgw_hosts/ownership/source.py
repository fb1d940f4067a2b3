"""Fetches the cluster directory from a gateway, using only the standard library."""

import asyncio
import re
import ssl
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from smartgw_hosts.http.chunked import ChunkedBody
from smartgw_hosts.http.heads import (
    CAPTURED,
    CHUNKED,
    PASS,
    UNTIL_CLOSE,
    HeaderClassifier,
    HeadLimits,
    MessageRefused,
    ResponseHead,
    parse_response,
)
from smartgw_hosts.ownership.clusters import (
    MAX_BYTES,
    PATH,
    ClusterList,
    ListRefused,
    parse,
    parse_age,
)
from smartgw_hosts.protocol.addresses import Address
from smartgw_hosts.protocol.strict_json import parse_object
from smartgw_hosts.resolver import CachingResolver

TIMEOUT: Final = 2.0
"""Timeout for the entire request, including DNS resolution and connecting."""

_REASON: Final = re.compile(r"[a-z_]{1,40}")
_AGE: Final = CAPTURED
_BOUNDS: Final = HeadLimits(head=16_384)
_NAMES: Final = HeaderClassifier(lambda name: _AGE if name == b"age" else PASS)


class ClusterListUnavailable(Exception):
    """The gateway did not return a usable response."""


class NoListReason(Enum):
    """The reason why a working gateway has no cluster list."""

    ALONE = auto()
    """The gateway has no directory, so there are no other clusters."""
    UNKNOWN = auto()
    """The gateway has no active list, so it serves requests without knowing their owners."""


@dataclass(frozen=True, slots=True)
class FetchedList:
    """A cluster list and the seconds since its origin confirmed it."""

    clusters: ClusterList
    age: float


class ClustersSource:
    """Fetches the cluster list from one gateway, at its internal listener or hostname."""

    def __init__(self, address: Address, tls: ssl.SSLContext | None = None) -> None:
        self.name = str(address)
        self._address = address
        self._tls = tls
        self._resolver = CachingResolver()
        self._cached: tuple[bytes, ClusterList] | None = None

    async def fetch(self) -> FetchedList | NoListReason:
        """Request the cluster list once. Raises ClusterListUnavailable on failure."""
        try:
            async with asyncio.timeout(TIMEOUT):
                head, body = await self._get()
        except TimeoutError:
            raise ClusterListUnavailable(f"no complete response within {TIMEOUT:g} s") from None
        except ConnectionRefusedError:
            raise ClusterListUnavailable("connection refused") from None
        except (OSError, EOFError, asyncio.LimitOverrunError) as error:
            detail = error.strerror if isinstance(error, OSError) else None
            raise ClusterListUnavailable(
                ascii(detail or str(error) or "the connection ended")[1:-1]
            ) from None
        except MessageRefused as rejection:
            raise ClusterListUnavailable(f"invalid response: {rejection.reason}") from None
        if head.status != 200:
            return _no_list_reason(head.status, body)
        if self._cached is None or self._cached[0] != body:
            try:
                # Parse in a thread, because a long list would block the app's event loop.
                self._cached = body, await asyncio.to_thread(parse, body)
            except ListRefused as rejection:
                raise ClusterListUnavailable(f"invalid cluster list: {rejection}") from None
        age = head.captured.get(_AGE)
        return FetchedList(
            self._cached[1], parse_age(None if age is None else age.decode("latin-1"))
        )

    async def _get(self) -> tuple[ResponseHead, bytes]:
        address = self._address
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(_BOUNDS.head, loop)
        transport, protocol = await self._resolver.connect(
            lambda: asyncio.StreamReaderProtocol(reader, loop=loop),
            address.host,
            address.port,
            self._tls if address.scheme == "https" else None,
        )
        writer = asyncio.StreamWriter(transport, protocol, reader, loop)
        peer = transport.get_extra_info("peername")
        try:
            writer.write(
                f"GET {PATH} HTTP/1.1\r\nHost: {address.authority}\r\nAccept: application/json\r\n"
                "Accept-Encoding: identity\r\nConnection: close\r\n\r\n".encode()
            )
            raw = await reader.readuntil(b"\r\n\r\n")
            head = parse_response(raw[:-4], _NAMES, _BOUNDS, b"GET")
            return head, await _read_body(reader, head.length)
        except BaseException:  # includes the timeout
            if peer:
                # A frozen gateway still accepts connections, so prefer the name's other addresses.
                self._resolver.reject(address.host, peer[0])
            raise
        finally:
            writer.transport.abort()


async def _read_body(reader: asyncio.StreamReader, length: int) -> bytes:
    if length > MAX_BYTES:
        raise MessageRefused(502, f"more than {MAX_BYTES} bytes")
    if length >= 0:
        return await reader.readexactly(length)
    chunks = ChunkedBody(_BOUNDS) if length == CHUNKED else None
    body = bytearray()
    while chunks is None or not chunks.done:
        data = await reader.read(65_536)
        if not data:
            if length != UNTIL_CLOSE:
                raise EOFError
            break
        body += data if chunks is None else chunks.feed(data)[0]
        if len(body) > MAX_BYTES:
            raise MessageRefused(502, f"more than {MAX_BYTES} bytes")
    return bytes(body)


def _no_list_reason(status: int, body: bytes) -> NoListReason:
    """Return why the gateway has no list. Raises ClusterListUnavailable for any other response."""
    try:
        error = parse_object(body).get("error")
    except ValueError:
        error = None
    reason = error.get("reason") if isinstance(error, dict) else None
    if (status, reason) == (404, "no_directory"):
        return NoListReason.ALONE
    if (status, reason) == (503, "directory_unknown"):
        return NoListReason.UNKNOWN
    detail = f", {reason}" if isinstance(reason, str) and _REASON.fullmatch(reason) else ""
    raise ClusterListUnavailable(
        f"unexpected status {status}{detail}; use the gateway's internal listener or its own "
        "hostname"
    )
