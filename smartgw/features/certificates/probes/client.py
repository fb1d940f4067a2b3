"""Requests a probe nonce from one address. The response is untrusted."""

import asyncio
import contextlib
import http.client
import io
import os
import socket
import ssl
import time
from dataclasses import replace
from typing import Final, cast

from smartgw.base.hostnames import HOSTNAME_BYTES
from smartgw.features.certificates.data.probe_nonce import PATH
from smartgw.features.certificates.probes.findings import ProbeObservation, ProbeTicket, fingerprint
from smartgw_hosts.pinned_tls import unverified_tls
from smartgw_hosts.protocol.identity import SIGNATURE_BYTES
from smartgw_hosts.protocol.strict_json import parse_object

PROBE_TIMEOUT: Final = 5.0
MAX_ADDRESSES: Final = 16
_MAX_BYTES: Final = 16_384
_PROXY_HEADERS: Final = ("Server", "Via", "X-Cache", "X-Served-By", "CF-Ray")
"""Response headers that reveal a proxy, because a gateway never sets them in probe responses."""


class _BufferSocket(io.BytesIO):
    """Presents received bytes as a socket that `http.client` can read."""

    def makefile(self, mode: str) -> _BufferSocket:
        return self


async def probe_address(ticket: ProbeTicket, address: str) -> ProbeObservation:
    """Probe one IP address within `PROBE_TIMEOUT`, without following redirects."""
    tls = None
    if ticket.https:
        # Accept any certificate and compare it afterward. The request carries no credentials.
        tls = unverified_tls()
    observation, data = ProbeObservation(address), b""
    request = f"GET {PATH}{ticket.nonce} HTTP/1.1\r\nHost: {ticket.hostname}\r\n"
    try:
        async with asyncio.timeout(PROBE_TIMEOUT):
            reader, writer = await asyncio.open_connection(
                address, ticket.port, ssl=tls, server_hostname=ticket.hostname if tls else None
            )
            try:
                if tls is not None:
                    der = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
                    observation = replace(
                        observation,
                        certificate=fingerprint(der),
                        certificate_fits=_fits(der, ticket.hostname, time.time()),
                    )
                writer.write(
                    f"{request}User-Agent: smartgw-probe\r\nConnection: close\r\n\r\n".encode()
                )
                while len(data) < _MAX_BYTES and (part := await reader.read(_MAX_BYTES)):
                    data += part
            finally:
                writer.transport.abort()
    except OSError as error:
        if not data:
            tls_failed = isinstance(error, ssl.SSLError)
            return replace(observation, fault=_describe_error(error), tls_failed=tls_failed)
    return _parse_response(observation, data, ticket.nonce)


def _fits(der: bytes, hostname: str, now: float) -> bool:
    """Return whether a certificate covers a hostname and is within its validity period."""
    try:
        from smartgw_certs.checks import peek

        certificate = peek(ssl.DER_cert_to_PEM_cert(der).encode())
    except ImportError:
        return True  # the standalone CLI lacks the library
    if certificate is None:
        return False
    return certificate.covers(hostname) and certificate.not_before <= now <= certificate.not_after


def _describe_error(error: OSError) -> str:
    if isinstance(error, ssl.SSLError):
        return f"TLS handshake failed ({error.reason})"
    if isinstance(error, TimeoutError):
        return f"no answer within {PROBE_TIMEOUT:g} s"
    return os.strerror(error.errno).lower() if error.errno else "the connection was closed"


def _parse_response(observation: ProbeObservation, data: bytes, nonce: str) -> ProbeObservation:
    response = http.client.HTTPResponse(cast("socket.socket", _BufferSocket(data)))
    try:
        response.begin()
    except http.client.HTTPException, ValueError:
        return replace(observation, fault="the response is not valid HTTP")
    headers = response.headers
    proxy_headers = tuple(
        f"{name}: {headers[name]!s:.60}" for name in _PROXY_HEADERS if name in headers
    )
    from_gateway = str(headers.get("Proxy-Status", "")).startswith("smartgw")
    observation = replace(
        observation, status=response.status, between=proxy_headers, refused=from_gateway
    )
    with contextlib.suppress(http.client.HTTPException, ValueError, OverflowError):
        body = parse_object(response.read(_MAX_BYTES))
        gateway, generation, added = map(body.get, ("gateway", "generation", "added"))
        if body.get("nonce") == nonce and isinstance(gateway, str) and isinstance(generation, int):
            proxy_headers += (f"added request headers: {added!s:.200}",) if added else ()
            observation = replace(
                observation, gateway=gateway[:200], generation=generation, between=proxy_headers
            )
            return replace(
                observation,
                served=bool(body.get("served")),
                hostname=str(body.get("hostname", ""))[:HOSTNAME_BYTES],
                needs_sni=bool(body.get("needs_sni")),
                trusted=bool(body.get("trusted")),
                needs_https=bool(body.get("needs_https")),
                signature=str(body.get("signature", ""))[: 2 * SIGNATURE_BYTES],
            )
    return observation
