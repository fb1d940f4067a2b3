"""Maintains a gateway's list of upstream groups, at a cost that depends only on what changes."""

import hashlib
import json
import zlib
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from smartgw.control.health.heartbeat import UpstreamGroup

_NAMES_PER_GROUP: Final = 16
_DIGEST_BYTES: Final = 12


class GroupList:
    """The names of many sources, merged by kind and split into small groups.

    A kind is a group without names. `groups` is sorted. Like `digest`, it does not depend on the
    order of the changes, so gateways with the same hosts need not fetch each other's lists.
    """

    def __init__(self) -> None:
        self.groups: list[UpstreamGroup] = []
        self._sources: dict[str, UpstreamGroup] = {}
        self._counts = Counter[tuple[UpstreamGroup, str]]()
        self._total = 0

    @property
    def digest(self) -> str:
        """A hash of `groups`, in hex."""
        return f"{self._total % (1 << 8 * _DIGEST_BYTES):0{2 * _DIGEST_BYTES}x}"

    def replace(self, source: str, after: UpstreamGroup | None) -> None:
        """Replace or remove what a source contributes."""
        before = self._sources.pop(source, None)
        if after is not None:
            self._sources[source] = after
        if before != after:
            self._count(after, 1)
            self._count(before, -1)

    def _count(self, group: UpstreamGroup | None, step: int) -> None:
        if group is None:
            return
        kind = group._replace(names=())
        for name in group.names:
            was_listed = (kind, name) in self._counts
            self._counts[kind, name] += step
            if not self._counts[kind, name]:
                del self._counts[kind, name]
            if was_listed != ((kind, name) in self._counts):
                self._toggle(kind, name)

    def _toggle(self, kind: UpstreamGroup, name: str) -> None:
        """Add or remove a name, and split the names up to the next boundary again."""
        groups = self.groups
        start = bisect_left(groups, kind._replace(names=(name,)))
        if start and groups[start - 1][:-1] == kind[:-1]:
            start -= 1
        end = start
        names = {name}
        while end < len(groups) and groups[end][:-1] == kind[:-1]:
            names.symmetric_difference_update(groups[end].names)
            last = groups[end].names[-1]
            end += 1
            if last > name and _is_boundary(last):
                break
        chunks = [kind._replace(names=chunk) for chunk in _chunks(sorted(names))]
        self._total += sum(map(_hash, chunks)) - sum(map(_hash, groups[start:end]))
        groups[start:end] = chunks


def _hash(group: UpstreamGroup) -> int:
    digest = hashlib.blake2b(json.dumps(group).encode(), digest_size=_DIGEST_BYTES).digest()
    return int.from_bytes(digest, "big")


def _is_boundary(name: str) -> bool:
    return not zlib.crc32(name.encode()) % _NAMES_PER_GROUP


def _chunks(names: Iterable[str]) -> Iterator[tuple[str, ...]]:
    """Split names at boundaries that depend on the names, so that a new one shifts few others."""
    chunk: list[str] = []
    for name in names:
        chunk.append(name)
        if len(chunk) == _NAMES_PER_GROUP or _is_boundary(name):
            yield tuple(chunk)
            chunk = []
    if chunk:
        yield tuple(chunk)
