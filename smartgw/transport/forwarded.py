"""Reads and writes the fields that report a client: X-Forwarded-* and Forwarded (contract 3.5; RFC
7239).

Trusted proxies report the client in X-Forwarded-For, Forwarded or X-Real-IP, in this order of
preference. A host always gets one address, scheme and host, however many proxies there are.
"""

import re
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address
from typing import Final

from smartgw.base.hostname import hostname_of
from smartgw.transport.headers import (
    FORWARDED,
    FORWARDED_FOR,
    FORWARDED_HOST,
    FORWARDED_PROTO,
    REAL_IP,
)
from smartgw_hosts.http.heads import HTTP_11, is_token

MAX_HOPS: Final = 32
"""Maximum number of proxies that are evaluated, the nearest first."""
_MAX_ELEMENTS_BYTES: Final = 4_096
# Traefik reports `ws` or `wss` for a WebSocket handshake.
_SCHEMES: Final = {b"http": b"http", b"https": b"https", b"ws": b"http", b"wss": b"https"}

# An address with a port behind it, as some proxies write it.
_WITH_PORT: Final = re.compile(r"\[([0-9A-Fa-f:.]+)\](?::[0-9]{1,5})?|([0-9.]+):[0-9]{1,5}")
_PAIR = rb"[!#$%&'*+.^_`|~0-9A-Za-z-]+=(?:[!#$%&'*+.^_`|~0-9A-Za-z-]+|\"(?:[^\"\\]|\\.)*\")"
_ELEMENT = _PAIR + rb"(?:;" + _PAIR + rb")*"
_ELEMENTS: Final = re.compile(_ELEMENT + rb"(?:[ \t]*,[ \t]*" + _ELEMENT + rb")*\Z")
_PARTS: Final = re.compile(rb"([^=;, \t]+)=(?:\"((?:[^\"\\]|\\.)*)\"|([^;, \t]+))([ \t]*,)?")
_ESCAPED: Final = re.compile(rb"\\(.)")

Noted = dict[int, bytes]


class ForwardedHeaders:
    """Interprets these fields. `trusted` holds the networks of configured proxies."""

    def __init__(self, cluster: str, trusted: Sequence[IPv4Network | IPv6Network]) -> None:
        self._cluster = cluster.encode()
        self.trust(trusted)

    def trust(self, networks: Sequence[IPv4Network | IPv6Network]) -> None:
        """Replace the networks of trusted proxies."""
        self._trusted = tuple(networks)

    def trusts(self, address: str) -> bool:
        """Return whether an address belongs to a trusted proxy."""
        if not self._trusted:
            return False
        ip = _address(address)
        return ip is not None and any(ip in network for network in self._trusted)

    def told(
        self, peer: str, scheme: bytes, authority: bytes, noted: Noted
    ) -> tuple[str, bytes, bytes]:
        """Return the client's address, scheme and host, as reported by a trusted proxy.

        The client is the last address that is not a trusted proxy. Scheme and host come from the
        same element, because the client may have written earlier ones. The connection supplies
        missing values.
        """
        schemes = _split(noted.get(FORWARDED_PROTO, b""))
        hosts = _split(noted.get(FORWARDED_HOST, b""))
        hops = _split(noted.get(FORWARDED_FOR, b""))
        if not hops and (elements := _elements(noted.get(FORWARDED, b""))):
            hops = [element.get(b"for", b"") for element in elements]
            schemes = schemes or [element.get(b"proto", b"") for element in elements]
            hosts = hosts or [element.get(b"host", b"") for element in elements]
        client, place = self._client(peer, hops or [noted.get(REAL_IP, b"")])
        told_scheme, told_host = _at(schemes, place).lower(), _at(hosts, place)
        return (
            client,
            _SCHEMES.get(told_scheme, scheme),
            authority if hostname_of(told_host) is None else told_host,
        )

    def _client(self, peer: str, hops: list[bytes]) -> tuple[str, int]:
        """Return the last address that is not a trusted proxy, and its index from the end."""
        client, place = peer, 0
        for number, hop in enumerate(reversed(hops)):
            ip = _address(hop.decode("latin-1"))
            if ip is None:
                break
            client, place = str(ip), number
            if not self.trusts(client):
                break
        return client, place

    def lines(
        self, client: str, scheme: bytes, authority: bytes, version: int = HTTP_11
    ) -> list[bytes]:
        """Return the field lines that report a client to a host: X-Forwarded-*, Forwarded and Via.

        `version` is the HTTP version of the request.
        """
        address = client.encode()
        shown = b'"[%b]"' % address if ":" in client else address
        host = authority
        if not is_token(host):
            # What a trusted peer passes on may have come from anyone (RFC 9110 5.6.4).
            # A pattern would take 1 us for each quote, before the hostname is judged.
            host = b'"%b"' % host.replace(b"\\", b"\\\\").replace(b'"', b'\\"')
        return [
            b"X-Forwarded-For: " + address,
            b"X-Forwarded-Proto: " + scheme,
            b"X-Forwarded-Host: " + authority,
            b"Forwarded: for=%b;host=%b;proto=%b" % (shown, host, scheme),
            b"Via: %d.%d %b" % (version // 10, version % 10, self._cluster),
        ]


def _split(value: bytes) -> list[bytes]:
    """Return the last members of a list, which the nearest proxies added."""
    if not value:
        return []
    return [part.strip(b" \t") for part in value.rsplit(b",", MAX_HOPS)[-MAX_HOPS:]]


def _at(values: list[bytes], place: int) -> bytes:
    """Return the value that belongs to the client.

    A proxy that replaces the field leaves only one.
    """
    if not values:
        return b""
    return values[-1 - place] if place < len(values) else values[0]


def _elements(value: bytes) -> list[dict[bytes, bytes]]:
    """Return the elements of a Forwarded field (RFC 7239 4), with lower-case names.

    A malformed field has none, because a malformed part could hide or forge another.
    """
    if not value or len(value) > _MAX_ELEMENTS_BYTES or not _ELEMENTS.match(value):
        return []
    elements: list[dict[bytes, bytes]] = [{}]
    for name, quoted, token, ends in _PARTS.findall(value):
        elements[-1][name.lower()] = token or _ESCAPED.sub(rb"\1", quoted)
        if ends:
            elements.append({})
    return elements[-MAX_HOPS:]


def _address(text: str) -> IPv4Address | IPv6Address | None:
    """Return an IP address, with an IPv4-mapped one as IPv4."""
    found = _WITH_PORT.fullmatch(text)
    if found is not None:
        text = found[1] or found[2]
    try:
        ip = ip_address(text)
    except ValueError:
        return None
    if isinstance(ip, IPv6Address):
        # A zone is known only to the machine it is on, and may be any text.
        return None if ip.scope_id is not None else ip.ipv4_mapped or ip
    return ip
