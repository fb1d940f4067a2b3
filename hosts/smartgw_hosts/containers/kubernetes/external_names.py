"""Looks up the addresses of ExternalName Services."""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from smartgw_hosts.resolver import FRESH_SECONDS, CachingResolver, is_address
from smartgw_hosts.tasks import wait_at_most

_LOOKUP_TIMEOUT: Final = 2.0
_NAMES_PER_NAMESPACE: Final = 256


class ExternalNames:
    """Resolves the targets of ExternalName Services in the background.

    Attributes:
        addresses: the result for each name that has been looked up, which is empty if it failed.
    """

    def __init__(self) -> None:
        self.addresses: dict[str, tuple[str, ...]] = {}
        self._names: frozenset[tuple[str, str]] = frozenset()
        self._names_changed = asyncio.Event()
        self._resolver = CachingResolver(names_per_owner=_NAMES_PER_NAMESPACE)

    @property
    def complete(self) -> bool:
        """Whether every name has been looked up."""
        return all(name in self.addresses for _, name in self._names)

    def follow(self, names: Iterable[tuple[str, str]]) -> None:
        """Replace the namespaces and names to resolve. Each namespace gets a share of lookups."""
        self._names = frozenset(names)
        if not self.complete:
            self._names_changed.set()

    async def run(self, on_change: Callable[[], None]) -> None:
        """Keep `addresses` current until canceled."""
        while True:
            await wait_at_most(self._names_changed, FRESH_SECONDS)
            self._names_changed.clear()
            results = await asyncio.gather(*(self._resolve(*each) for each in self._names))
            # Failures sort first, so that they never replace another namespace's result.
            addresses = dict(sorted(results))
            if addresses != self.addresses:
                self.addresses = addresses
                on_change()

    async def _resolve(self, namespace: str, name: str) -> tuple[str, tuple[str, ...]]:
        # With a pod's search domains, a namespace named "com" could take over example.com.
        absolute = name if is_address(name) else name.removesuffix(".") + "."
        with suppress(OSError):
            async with asyncio.timeout(_LOOKUP_TIMEOUT):
                return name, tuple(sorted(await self._resolver.resolve(absolute, namespace)))
        return name, ()
