"""Keeps the keys of a changing `PersistentMap` in order, for paging and for prefix searches."""

from bisect import bisect_left
from collections.abc import Callable
from typing import Any, Final

from smartgw.base.persistent_map import PersistentMap

_MAX_INSERTIONS: Final = 128
"""With more changes than this, all keys are sorted again."""


class SortedKeys:
    """The keys that `accepts` selects, sorted by `order`, which must differ for each key."""

    def __init__(self, accepts: Callable[[str], bool], order: Callable[[str], Any] = str) -> None:
        self._accepts = accepts
        self._order = order
        self._latest: tuple[PersistentMap[str, Any], list[str]] = PersistentMap(), []

    def of(self, table: PersistentMap[str, Any]) -> list[str]:
        """Return a map's keys, at the cost of the changes since the last call."""
        before, keys = self._latest
        if table is before:
            return keys
        changed = list(filter(self._accepts, table.changed_keys(before)))
        if len(changed) > _MAX_INSERTIONS:
            present = filter(table.__contains__, {*keys, *changed})
            keys = sorted(present, key=self._order)
        elif changed:
            for key in changed:
                position = bisect_left(keys, self._order(key), key=self._order)
                end = position + (key in before)
                keys[position:end] = [key] if key in table else []
        self._latest = table, keys
        return keys
