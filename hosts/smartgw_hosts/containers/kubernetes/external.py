"""Endpoints that no agent has on its node: which may be served, and how names resolve to them."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import Final

from smartgw_hosts.protocol.addresses import check_host_ip
from smartgw_hosts.resolver import FRESH_SECONDS, CachingResolver, is_address
from smartgw_hosts.tasks import wait_at_most

Networks = Sequence[IPv4Network | IPv6Network]

_LOOKUP_TIMEOUT: Final = 2.0
_NEVER_ALLOWED: Final = tuple(
    ip_network(network)
    for network in (
        "127.0.0.0/8",
        "169.254.0.0/16",
        "fe80::/10",
        "::/8",  # loopback, and the forms that stand for an IPv4 address
        "fd00:ec2::/32",  # AWS
        "fd20:ce::254/128",  # Google Cloud
        "168.63.129.16/32",  # Azure
        "100.100.100.200/32",  # Alibaba Cloud
    )
)
"""The agent's own machine, and the metadata services that hand out its credentials."""


def refusal(address: str, networks: Networks) -> str:
    """Return why agents may not connect to an IP address outside their node, or ""."""
    if is_address(address) and any(ip_address(address) in each for each in _NEVER_ALLOWED):
        return f"{address} is a loopback, link-local or metadata address, which is never served"
    if check_host_ip(address, 0, networks, own=frozenset()):
        return f"{address} is not on a node with an agent; add it to agent.externalNetworks"
    return ""


class ExternalNames:
    """Resolves the targets of ExternalName Services in the background.

    Attributes:
        addresses: the result for each name that has been looked up, which is empty if it failed.
    """

    def __init__(self) -> None:
        self.addresses: dict[str, tuple[str, ...]] = {}
        self._names: frozenset[str] = frozenset()
        self._names_changed = asyncio.Event()
        self._resolver = CachingResolver()

    @property
    def complete(self) -> bool:
        """Whether every name has been looked up."""
        return self._names <= self.addresses.keys()

    def follow(self, names: Iterable[str]) -> None:
        """Replace the names to resolve."""
        self._names = frozenset(names)
        if not self.complete:
            self._names_changed.set()

    async def run(self, on_change: Callable[[], None]) -> None:
        """Keep `addresses` current until canceled."""
        while True:
            await wait_at_most(self._names_changed, FRESH_SECONDS)
            self._names_changed.clear()
            addresses = dict(await asyncio.gather(*map(self._resolve, self._names)))
            if addresses != self.addresses:
                self.addresses = addresses
                on_change()

    async def _resolve(self, name: str) -> tuple[str, tuple[str, ...]]:
        # With a pod's search domains, a namespace named "com" could take over example.com.
        absolute = name if is_address(name) else name.removesuffix(".") + "."
        with suppress(OSError):
            async with asyncio.timeout(_LOOKUP_TIMEOUT):
                return name, tuple(sorted(await self._resolver.resolve(absolute)))
        return name, ()
