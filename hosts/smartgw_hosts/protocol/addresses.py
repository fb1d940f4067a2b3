"""Parses host addresses and decides which IP addresses may be dialed.

Resolve `address.host` if there is no `address.ip`, and dial only what `endpoints` returns. Unusual
spellings of IPv4 addresses, such as `0x7f.1`, count as names, and their resolved address is
checked.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address
from typing import NamedTuple
from weakref import WeakValueDictionary

MAX_ADDRESS_CHARACTERS = 300

_DEFAULT_PORTS = {"http": 80, "https": 443}

# Checked before the overall syntax, so that known attacks and mistakes get a specific error.
_FORBIDDEN = (
    (re.compile(r"[\x00-\x20\x7f-\x9f]"), "has a space or a control character"),
    (re.compile(r"[^\x00-\x7f]"), "is not ASCII (write a name as A-labels)"),
    (re.compile(r"%"), "has a percent sign (escapes and IPv6 zones are refused)"),
    (re.compile(r"@"), "has userinfo (remove the username and password)"),
    (re.compile(r"\?"), "has a query"),
    (re.compile(r"#"), "has a fragment"),
    (re.compile(r"\\"), "has a backslash"),
    (re.compile(r"//\[[^:\]]+\]"), "has an invalid IPv6 address in brackets"),
    (re.compile(r":0[0-9]*/?\Z"), "has a port that must be 1 to 65535, without leading zeros"),
)
_URL = re.compile(
    r"(https?)://(?:\[([0-9a-f:.]+)(%[\w.-]+)?\]|([\w.-]+))(?::([0-9]{1,5}))?(/[!-~]*)?",
    re.ASCII | re.IGNORECASE,
)


class HttpUrl(NamedTuple):
    """The parts of a URL. `host` is in lower case, without brackets. `path` includes the query."""

    scheme: str
    host: str
    port: int
    path: str

    @property
    def has_valid_port(self) -> bool:
        return 0 < self.port <= 65535


def split_url(text: str, *, allow_zone: bool = False) -> HttpUrl | None:
    """Split `http(s)://host[:port][/path]`, or return None. Callers add their own restrictions."""
    if (match := _URL.fullmatch(text)) is None:
        return None
    scheme, ipv6, zone, name, port, path = match.groups("")
    if zone and not allow_zone:
        return None
    scheme = scheme.lower()
    return HttpUrl(scheme, (ipv6 or name).lower() + zone, int(port or _DEFAULT_PORTS[scheme]), path)


class AddressRefused(ValueError):
    """An invalid or forbidden address. `reason` says why."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class Endpoint(NamedTuple):
    """An allowed IP address in canonical form, and a port."""

    ip: str
    port: int


@dataclass(frozen=True, slots=True, weakref_slot=True)
class Address:
    """A host's address from `parse_address`. Equal addresses compare equal.

    `scheme` is http or https. `host` is in lower case, without brackets. `port` is 1 to 65535.
    """

    scheme: str
    host: str
    port: int

    @property
    def ip(self) -> str | None:
        """The IP address, or None if the host is a name."""
        try:
            return str(ip_address(self.host))
        except ValueError:
            return None

    @property
    def authority(self) -> str:
        """`host:port` for the Host header (RFC 9110 7.2), with brackets for IPv6.

        The port is always present.
        """
        return format_authority(self.host, self.port)

    def __str__(self) -> str:
        return f"{self.scheme}://{self.authority}"


def format_authority(host: str, port: int) -> str:
    """Return `host:port`, with brackets for IPv6."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(address: Address) -> bool:
    """Return whether only this machine can reach an address."""
    try:
        return ip_address(address.host).is_loopback
    except ValueError:
        return address.host.rpartition(".")[2] == "localhost"


def quote_url(text: str) -> str:
    """Return a rejected URL for an error message: short, escaped, without userinfo or query."""
    before, at, after = text.rpartition("@")
    if "?" in before or "#" in before:
        after = ""  # the @ may belong to the query, and then so does all that follows it
    scheme, separator, _ = before.partition("://")
    has_scheme = separator and not re.search("[:@]", scheme)  # else :// follows the userinfo
    if at:
        text = f"{scheme}://...@{after}" if has_scheme else f"...@{after}"
    return ascii(re.sub(r"(?s)([?#]).*", r"\1...", text)[:80])


_ADDRESSES_IN_USE: WeakValueDictionary[str, Address] = WeakValueDictionary()
"""Every heartbeat has the host's address. An entry lasts only as long as something else uses it."""


def parse_address(text: str) -> Address:
    """Parse a host's address: http or https, host and port, and optionally `/`.

    Raises AddressRefused. `endpoints` decides whether the address may be dialed.
    """
    address = _ADDRESSES_IN_USE.get(text)
    if address is None:
        address = _ADDRESSES_IN_USE[text] = _parse(text)
    return address


def _parse(text: str) -> Address:
    if len(text) > MAX_ADDRESS_CHARACTERS:
        raise AddressRefused(f"is longer than {MAX_ADDRESS_CHARACTERS} characters")
    for pattern, reason in _FORBIDDEN:
        if pattern.search(text):
            raise AddressRefused(reason)
    url = split_url(text)
    if url is None or url.path not in ("", "/") or "" in url.host.split("."):
        raise AddressRefused("must be http://host:port or https://host:port and nothing else")
    if not url.has_valid_port:
        raise AddressRefused("has a port above 65535")
    return Address(url.scheme, _ipv6(url.host) if ":" in url.host else _name(url.host), url.port)


def endpoints(
    address: Address,
    resolved: Iterable[str],
    networks: Sequence[IPv4Network | IPv6Network],
    own: frozenset[tuple[str, int]],
) -> tuple[Endpoint, ...]:
    """Return the IP addresses that may be dialed for `address`, in the resolver's order.

    Args:
        resolved: the resolved IP addresses, which are ignored if `address` is an IP literal.
        networks, own: see `check_host_ip`.

    Raises:
        AddressRefused: if no address is allowed, with the reason for each.
    """
    chosen: dict[Endpoint, None] = {}
    refusals: dict[str, None] = {}
    literal = address.ip
    for ip in resolved if literal is None else (literal,):
        refusal = check_host_ip(ip, address.port, networks, own)
        if refusal is None:
            chosen[Endpoint(str(ip_address(ip)), address.port)] = None
        else:
            refusals[refusal] = None
    if not chosen:
        raise AddressRefused(
            "; ".join(refusals) or f"{address.host} does not resolve to any address"
        )
    return tuple(chosen)


def check_host_ip(
    ip: str,
    port: int,
    networks: Sequence[IPv4Network | IPv6Network],
    own: frozenset[tuple[str, int]],
) -> str | None:
    """Return None if a host's IP address may be dialed, otherwise the reason.

    An IPv6 address that embeds an IPv4 address must be allowed in both forms.

    Args:
        networks: the cluster's `host_networks`.
        own: the address and port of each gateway listener. A wildcard address matches only
            loopback.

    Raises:
        ValueError: if `own` contains an invalid address.
    """
    try:
        dialed = ip_address(ip)
    except ValueError:
        return f"{ip[:64]!a} is not an IP address"
    if isinstance(dialed, IPv6Address) and dialed.scope_id is not None:
        return f"{dialed} has a zone"
    for candidate in (dialed, *_embedded(dialed)):
        reason = _rejection_reason(candidate, port, networks, own)
        if reason is not None:
            stands_for = "" if candidate == dialed else f" stands for {candidate}, which"
            return f"{dialed}{stands_for} {reason}"
    return None


def check_public_ip(ip: str, networks: Sequence[IPv4Network | IPv6Network] = ()) -> str | None:
    """Return None if an address from a tenant's DNS may be dialed, otherwise the reason.

    Public unicast addresses and addresses in `networks` are allowed. IPv6 addresses that embed an
    IPv4 address are not.
    """
    try:
        dialed = ip_address(ip)
    except ValueError:
        return f"{ip[:64]!a} is not an IP address"
    if any(dialed in network for network in networks):
        return None
    is_reserved = isinstance(dialed, IPv6Address) and dialed not in _UNICAST
    if is_reserved or any(dialed in network for network in _SPECIAL):
        return f"{dialed} is not a public address"
    return None


def check_external_ip(
    ip: str,
    port: int,
    networks: Sequence[IPv4Network | IPv6Network],
    own: frozenset[tuple[str, int]],
    allowed: Sequence[IPv4Network | IPv6Network],
) -> str | None:
    """Return None if an external address may be dialed with TLS, otherwise the reason.

    This allows everything that `check_host_ip` allows, plus public addresses. If `allowed` is not
    empty, public addresses must be in one of those networks.
    """
    if check_host_ip(ip, port, networks, own) is None:
        return None
    reason = check_public_ip(ip)
    if reason is None and (ip_address(ip), port) in _parse_listeners(own):
        reason = f"{ip} port {port} is one of the gateway's own listeners"
    if reason is None and allowed and not any(ip_address(ip) in network for network in allowed):
        reason = f"{ip} is not inside external_networks"
    return reason


def _rejection_reason(
    ip: IPv4Address | IPv6Address,
    port: int,
    networks: Sequence[IPv4Network | IPv6Network],
    own: frozenset[tuple[str, int]],
) -> str | None:
    if ip.is_multicast:
        return "is multicast"
    if ip.is_unspecified or ip in _THIS_NETWORK:
        return "is unspecified, which connects to this machine"
    if ip == _BROADCAST:
        return "is broadcast"
    listeners = _parse_listeners(own)
    if (ip, port) in listeners or (
        ip.is_loopback and not listeners.isdisjoint({(wildcard, port) for wildcard in _UNSPECIFIED})
    ):
        return f"port {port} is one of the gateway's own listeners"
    if not any(ip in network for network in networks):
        return "is not inside host_networks"
    return None


_UNICAST = IPv6Network("2000::/3")
# The special-purpose address registries (RFC 6890) are listed explicitly, because `is_global`
# differs between Python versions.
_SPECIAL: tuple[IPv4Network | IPv6Network, ...] = (
    *map(
        IPv4Network,
        (
            "0.0.0.0/8",
            "10.0.0.0/8",
            "100.64.0.0/10",
            "127.0.0.0/8",
            "169.254.0.0/16",
            "172.16.0.0/12",
            "192.0.0.0/24",
            "192.0.2.0/24",
            "192.88.99.0/24",
            "192.168.0.0/16",
            "198.18.0.0/15",
            "198.51.100.0/24",
            "203.0.113.0/24",
            "224.0.0.0/4",
            "240.0.0.0/4",
            "168.63.129.16/32",  # Azure's host communication address
        ),
    ),
    *map(IPv6Network, ("2001::/23", "2001:db8::/32", "2002::/16", "3fff::/20")),
)
_THIS_NETWORK = IPv4Network("0.0.0.0/8")
_BROADCAST = IPv4Address("255.255.255.255")
_UNSPECIFIED = (IPv4Address("0.0.0.0"), IPv6Address("::"))


@lru_cache(maxsize=64)
def _parse_listeners(
    own: frozenset[tuple[str, int]],
) -> frozenset[tuple[IPv4Address | IPv6Address, int]]:
    """Parse the addresses for comparison, because an IPv6 address has many spellings."""
    return frozenset((ip_address(ip), port) for ip, port in own)


def _embedded(ip: IPv4Address | IPv6Address) -> list[IPv4Address]:
    """Return the IPv4 addresses that an IPv6 address may embed."""
    if isinstance(ip, IPv4Address):
        return []
    for network, extract in _EMBEDDINGS:
        if ip in network:
            return [IPv4Address(number & 0xFFFF_FFFF) for number in extract(int(ip))]
    return []


def _local_nat64(ip: int) -> list[int]:
    """Return the possible IPv4 addresses in a local-use NAT64 address (RFC 8215).

    The prefix length is unknown, so every length in RFC 6052 2.2 is tried. A result in 0.0.0.0/8
    only means that the length was wrong.
    """
    high = ip >> 64
    candidates = [
        ip,  # /96
        ip >> 24,  # /64: bits 72 to 103
        (high & 0xFF) << 24 | (ip >> 32 & 0xFF_FFFF),  # /56: bits 56 to 63, 72 to 95
        (high & 0xFFFF) << 16 | (ip >> 40 & 0xFFFF),  # /48: bits 48 to 63, 72 to 87
    ]
    return [candidate for candidate in candidates if candidate >> 24 & 0xFF] or [0]


_EMBEDDINGS: tuple[tuple[IPv6Network, Callable[[int], list[int]]], ...] = (
    (IPv6Network("::ffff:0:0/96"), lambda ip: [ip]),  # IPv4-mapped, RFC 4291 2.5.5.2
    (IPv6Network("::ffff:0:0:0/96"), lambda ip: [ip]),  # IPv4-translated, RFC 2765
    (IPv6Network("::1/128"), lambda ip: []),  # loopback, not an IPv4-compatible 0.0.0.1
    (IPv6Network("::/96"), lambda ip: [ip]),  # IPv4-compatible, RFC 4291 2.5.5.1
    (IPv6Network("64:ff9b::/96"), lambda ip: [ip]),  # NAT64, RFC 6052
    (IPv6Network("64:ff9b:1::/48"), _local_nat64),  # NAT64 of local use, RFC 8215
    (IPv6Network("2002::/16"), lambda ip: [ip >> 80]),  # 6to4, RFC 3056
    (IPv6Network("2001::/32"), lambda ip: [ip >> 64, ~ip]),  # Teredo: relay, client; RFC 4380
)


def _ipv6(text: str) -> str:
    try:
        return str(IPv6Address(text))
    except ValueError:
        raise AddressRefused("has an invalid IPv6 address in brackets") from None


def _name(text: str) -> str:
    if len(text) > 253 or any(len(label) > 63 for label in text.split(".")):
        raise AddressRefused("has a hostname that is too long for DNS")
    return text


def has_api_version(base_path: str) -> bool:
    """Return whether a base path ends in a version, like the `base_url` of OpenAI's clients."""
    return re.search(r"/v[0-9][a-z0-9]*(?:/openai)?\Z", base_path) is not None
