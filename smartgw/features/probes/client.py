"""Requests a probe nonce from one address. The response is untrusted."""

import asyncio
import contextlib
import http.client
import io
import os
import socket
import ssl
from dataclasses import replace
from typing import Final, cast

from smartgw.features.probes.data.nonce import PATH
from smartgw.features.probes.findings import ProbeTicket, Sighting, fingerprint
from smartgw_hosts.protocol.strict_json import parse_object

SECONDS: Final = 5.0
MAX_ADDRESSES: Final = 16
_MAX_BYTES: Final = 16_384
_OF_OTHERS: Final = ("Server", "Via", "X-Cache", "X-Served-By", "CF-Ray")
"""Response headers that reveal a proxy, because a gateway never sets them on a probe response."""


class _Received(io.BytesIO):
    """Presents received bytes as a socket that `http.client` can read."""

    def makefile(self, mode: str) -> "_Received":
        return self


async def look(ticket: ProbeTicket, address: str) -> Sighting:
    """Probe one IP address within `PROBE_TIMEOUT`, without following redirects."""
    tls = None
    if ticket.https:
        # Accept any certificate and compare it afterward. The request carries no credentials.
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname = False
        tls.verify_mode = ssl.CERT_NONE
    seen, data = Sighting(address), b""
    request = f"GET {PATH}{ticket.nonce} HTTP/1.1\r\nHost: {ticket.hostname}\r\n"
    try:
        async with asyncio.timeout(SECONDS):
            reader, writer = await asyncio.open_connection(
                address, ticket.port, ssl=tls, server_hostname=ticket.hostname if tls else None
            )
            try:
                if tls is not None:
                    der = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
                    seen = replace(seen, certificate=fingerprint(der))
                writer.write(
                    f"{request}User-Agent: smartgw-probe\r\nConnection: close\r\n\r\n".encode()
                )
                while len(data) < _MAX_BYTES and (part := await reader.read(_MAX_BYTES)):
                    data += part
            finally:
                writer.transport.abort()
    except OSError as error:
        if not data:
            return replace(seen, fault=_why(error))
    return _read(seen, data, ticket.nonce)


def _why(error: OSError) -> str:
    if isinstance(error, ssl.SSLError):
        return f"TLS handshake failed ({error.reason})"
    if isinstance(error, TimeoutError):
        return f"no answer within {SECONDS:g} s"
    return os.strerror(error.errno).lower() if error.errno else "the connection was closed"


def _read(seen: Sighting, data: bytes, nonce: str) -> Sighting:
    response = http.client.HTTPResponse(cast("socket.socket", _Received(data)))
    try:
        response.begin()
    except (http.client.HTTPException, ValueError):
        return replace(seen, fault="the response is not valid HTTP")
    fields = response.headers
    between = tuple(f"{name}: {fields[name]!s:.60}" for name in _OF_OTHERS if name in fields)
    ours = str(fields.get("Proxy-Status", "")).startswith("smartgw")
    seen = replace(seen, status=response.status, between=between, refused=ours)
    with contextlib.suppress(http.client.HTTPException, ValueError):
        told = parse_object(response.read(_MAX_BYTES))
        gateway, generation, added = map(told.get, ("gateway", "generation", "added"))
        if told.get("nonce") == nonce and isinstance(gateway, str) and isinstance(generation, int):
            between += (f"added request headers: {added!s:.200}",) if added else ()
            seen = replace(seen, gateway=gateway[:200], generation=generation, between=between)
            return replace(seen, served=bool(told.get("served")), trusted=bool(told.get("trusted")))
    return seen
