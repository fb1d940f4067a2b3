"""Allowances for requests whose duration the client controls.

The API has a fixed number of connections. Tenants may use half of them for requests that are being
handled and a quarter for responses that are being read. Anonymous callers may use at most a tenth
for each, and another tenth for requests that wait for slow work. No tenant gets more than half of
the tenants' requests, so some connections remain for the operator.
"""

from collections.abc import Callable
from typing import Final

from smartgw.base.os import descriptors

PLATFORM_ACCOUNT: Final = "platform"
"""The account of callers that no allowance applies to."""
_MAX_ANONYMOUS: Final = 32
_MIN_WAITING: Final = 4
_MAX_WAITING: Final = 48


def anonymous_limit() -> int:
    """Return how many requests, and how many responses, anonymous callers may have in progress."""
    return max(1, min(_MAX_ANONYMOUS, descriptors.auxiliary_file_limit() // 10))


def waiting_limit() -> int:
    """Return how many anonymous requests may wait for slow work, such as a password hash."""
    return max(_MIN_WAITING, min(_MAX_WAITING, descriptors.auxiliary_file_limit() // 10))


class Allowance[T]:
    """At most `limit` items. When it is full, the holder with most stalled items loses its oldest.

    Rejecting the new item instead would let a few stalled clients lock everyone else out. Items
    that are waiting for us are kept, because clients that retry at once would otherwise evict each
    other forever. Only a holder with more than half of all items loses its newest to another.
    An item must therefore leave before it waits for anything slow.

    Args:
        is_stalled: returns whether an item is waiting for its client.
    """

    def __init__(self, limit: int, is_stalled: Callable[[T], bool] = lambda _: True) -> None:
        self._limit = limit
        self._is_stalled = is_stalled
        self._holders: dict[T, str] = {}
        self._items: dict[str, dict[T, None]] = {}

    def __contains__(self, item: T) -> bool:
        return item in self._holders

    def usage(self, holder: str) -> int:
        """Return the number of items that a holder has."""
        return len(self._items.get(holder, ()))

    def add(self, item: T, holder: str) -> T | None:
        """Add an item. Return the item that the caller must end, which may be the new one."""
        evicted = None
        if len(self._holders) >= self._limit:
            evicted = self._choose_eviction(holder)
            if evicted is None:
                return item
            self.discard(evicted)
        self._holders[item] = holder
        self._items.setdefault(holder, {})[item] = None
        return evicted

    def _choose_eviction(self, holder: str) -> T | None:
        groups = self._items.values()
        if stalled := max((list(filter(self._is_stalled, group)) for group in groups), key=len):
            return stalled[0]
        largest = max(groups, key=len)
        is_unfair = len(largest) > max(self._limit // 2, self.usage(holder) + 1)
        return next(reversed(largest)) if is_unfair else None

    def discard(self, item: T) -> None:
        """Remove an item. Unknown items are ignored."""
        holder = self._holders.pop(item, None)
        if holder is not None:
            del self._items[holder][item]
            if not self._items[holder]:
                del self._items[holder]
