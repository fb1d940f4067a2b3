"""Sets of IP networks in rules, and the lookup of a client address in them."""

from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Final

from smartgw.base.client_ip import parse_client_ip
from smartgw.routing.rules.form import FieldReader
from smartgw_hosts.cache import MIB, Memo

MAX_NETWORKS: Final = 1_000


class Networks:
    """A set of allowed and denied networks. The longest matching prefix wins."""

    def __init__(self) -> None:
        self._by_length: dict[tuple[int, int], dict[int, bool]] = {}

    def read(self, settings: FieldReader, field_name: str, *, allowed: bool) -> bool:
        """Add the networks listed in a field. Return whether there are any."""
        texts = settings.texts(field_name, MAX_NETWORKS)
        for pointer, text in texts:
            try:
                if not self.add(text, allowed=allowed):
                    settings.add_error(
                        pointer, f"{text} is both allowed and denied; remove it from one list"
                    )
            except ValueError as error:
                settings.add_error(pointer, f"must be a network, such as 192.0.2.0/24: {error}")
        return bool(texts)

    def add(self, text: str, *, allowed: bool) -> bool:
        """Add a network, and return False if it is already listed with the opposite decision.

        Raises:
            ValueError: The text is not an IP address or a network.
        """
        network = ip_network(text)
        key = network.version, network.max_prefixlen - network.prefixlen
        if key not in self._by_length:
            self._by_length[key] = {}
            self._by_length = dict(sorted(self._by_length.items()))
        number = int(network.network_address) >> key[1]
        return self._by_length[key].setdefault(number, allowed) is allowed

    def listed(self, *, allowed: bool) -> frozenset[str]:
        """Return the allowed or the denied networks, in CIDR notation."""
        texts: set[str] = set()
        for (version, host_bits), numbers in self._by_length.items():
            for number, is_allowed in numbers.items():
                if is_allowed is allowed and version == 4:
                    texts.add(str(IPv4Network((number << host_bits, 32 - host_bits))))
                elif is_allowed is allowed:
                    texts.add(str(IPv6Network((number << host_bits, 128 - host_bits))))
        return frozenset(texts)

    def allows_everyone(self) -> bool:
        """Return whether the allowed networks add up to all IPv4 or all IPv6 addresses."""
        for version, bits in ((4, 32), (6, 128)):
            ranges = sorted(
                [
                    (number << host_bits, (number + 1) << host_bits)
                    for (each, host_bits), numbers in self._by_length.items()
                    for number, is_allowed in numbers.items()
                    if each == version and is_allowed
                ]
            )
            if _covers(ranges, bits):
                return True
        return False

    def lookups(self) -> int:
        """Return the maximum number of table lookups that `find` needs."""
        return len(self._by_length)

    def find(self, client: str) -> bool | None:
        """Return whether the longest matching prefix is allowed, or None if none matches."""
        version, number = _ADDRESSES[client]
        for (network_version, host_bits), numbers in self._by_length.items():
            if network_version == version:
                allowed = numbers.get(number >> host_bits)
                if allowed is not None:
                    return allowed
        return None


def _covers(ranges: list[tuple[int, int]], bits: int) -> bool:
    """Return whether sorted, half-open ranges contain every number of this size."""
    covered = 0
    for start, end in ranges:
        if start > covered:
            return False
        covered = max(covered, end)
    return covered == 1 << bits


def _parse_address(client: str) -> tuple[int, int]:
    """Return an address's IP version and integer value, or zeros if it is invalid."""
    ip = parse_client_ip(client)
    return (0, 0) if ip is None else (ip.version, int(ip))


_ADDRESSES: Final[Memo[str, tuple[int, int]]] = Memo(
    _parse_address, MIB, lambda client: 100 + len(client)
)
