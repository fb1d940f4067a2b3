"""Authenticates a remote gateway by its token and client certificate."""

import base64
import re
import time
from collections.abc import Sequence
from hashlib import sha256
from ipaddress import IPv4Network, IPv6Network, ip_address
from typing import Final
from urllib.parse import unquote

from aiohttp import web

from smartgw.features.credentials.remote.certificate_proof import (
    PROOF_HEADER,
    verify_certificate_proof,
)
from smartgw.features.credentials.tokens.records import ApiToken, digest_of, gateway_key
from smartgw.state.config_state import ConfigState

type Terminators = Sequence[IPv4Network | IPv6Network]
_PEM_DELIMITERS: Final = re.compile(r"-----(?:BEGIN|END) CERTIFICATE-----|[:\s]")


def calling_gateway(
    request: web.Request, desired: ConfigState, terminators: Terminators
) -> ApiToken | None:
    """Return the gateway named in the request path, or None if authentication fails."""
    gateway = desired.record(gateway_key(request.match_info.get("gateway", "")))
    token, now = presented_token(request), time.time()
    if not isinstance(gateway, ApiToken) or not gateway.accepts(token, now):
        return None
    pinned = gateway.cert_sha256
    if pinned is None or pinned == _certificate(request, terminators):
        return gateway
    return (
        gateway
        if verify_certificate_proof(request.headers.get(PROOF_HEADER, ""), pinned, token, now)
        else None
    )


def presented_token(request: web.Request) -> str:
    """Return the hash of a request's bearer token."""
    scheme, _, token = ",".join(request.headers.getall("Authorization", ())).partition(" ")
    return digest_of(token if scheme.lower() == "bearer" else "")


def _certificate(request: web.Request, terminators: Terminators) -> str | None:
    """Return the digest of the client certificate that a trusted TLS terminator forwarded.

    `Client-Cert` is either in RFC 9440 format or URL-encoded PEM, the only format nginx can send.
    """
    try:
        (header,) = request.headers.getall("Client-Cert", [])
        if not any(ip_address(request.remote or "") in network for network in terminators):
            return None
        der = base64.b64decode(_PEM_DELIMITERS.sub("", unquote(header)), validate=True)
    except ValueError:
        return None
    return sha256(der).hexdigest()
