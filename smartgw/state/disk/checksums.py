"""The checksums of records, and the version that follows from them (contract 16.5).

The lines that a checksum covers are kept sorted and joined, in pieces. A change copies only its own
pieces, so the next version costs little more than SHA-256 itself.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping
from functools import cached_property
from hashlib import sha256
from typing import Final

VERSION_DIGITS: Final = 24
_PIECE_LINES: Final = 128
_PIECES_AT_ONCE: Final = 64
"""About a MiB. Each step gives up the GIL, and a busy event loop keeps that for 5 ms. But all
pieces at once need fresh pages, which cost more than SHA-256."""

RecordValues = Mapping[str, bytes | None]
"""The stored values of records by their keys. None deletes a record."""


class _Collection:
    """The lines `<key> <sha256 of value>` of all keys with one first word."""

    def __init__(self, pieces: list[bytes], count: int) -> None:
        self.pieces = pieces
        self.count = count

    @cached_property
    def sha256(self) -> str:
        digest = sha256()
        for start in range(0, len(self.pieces), _PIECES_AT_ONCE):
            digest.update(b"".join(self.pieces[start : start + _PIECES_AT_ONCE]))
        return digest.hexdigest()

    def changed(self, lines: Mapping[bytes, bytes]) -> "_Collection":
        """Return the collection with these lines by key. An empty line deletes."""
        pieces, count = [*self.pieces] or [b""], self.count
        by_piece: dict[int, dict[bytes, bytes]] = {}
        for key, line in lines.items():
            by_piece.setdefault(bisect_right(pieces, key, 1, key=_key) - 1, {})[key] = line
        for number in sorted(by_piece, reverse=True):
            before = pieces[number].splitlines(keepends=True)
            edited = [*before, *by_piece[number].values()]
            for key in by_piece[number]:
                at = bisect_left(before, key)
                if at < len(before) and _key(before[at]) == key:
                    edited[at] = b""
            after = sorted(filter(None, edited))
            count += len(after) - len(before)
            size = _PIECE_LINES if len(after) > 2 * _PIECE_LINES else 2 * _PIECE_LINES
            pieces[number : number + 1] = [
                b"".join(after[start : start + size]) for start in range(0, len(after), size)
            ]
        return _Collection(pieces, count)


def _key(lines: bytes) -> bytes:
    return lines[: lines.index(b" ")]


class Checksums:
    """The immutable checksums of some records. Keys have no spaces or control characters."""

    def __init__(self) -> None:
        self._collections: dict[str, _Collection] = {}

    def changed(self, values: RecordValues) -> "Checksums":
        """Return the checksums after a change, at a cost that depends on the change."""
        if not values:
            return self
        lines: dict[str, dict[bytes, bytes]] = {}
        for key, value in values.items():
            line = "" if value is None else f"{key} {sha256(value).hexdigest()}\n"
            lines.setdefault(key.partition(".")[0], {})[key.encode()] = line.encode()
        collections = self._collections | {
            name: self._collections.get(name, _Collection([], 0)).changed(some)
            for name, some in lines.items()
        }
        after = Checksums()
        after._collections = {name: one for name, one in sorted(collections.items()) if one.count}
        return after

    @property
    def counts(self) -> dict[str, int]:
        """The number of records in each collection that has any."""
        return {name: one.count for name, one in self._collections.items()}

    @property
    def sha256(self) -> str:
        """The checksum of all collections, in hex. The first use takes 7 ms for 100,000 records."""
        lines = "".join(f"{name} {one.sha256}\n" for name, one in self._collections.items())
        return sha256(lines.encode()).hexdigest()

    @property
    def version(self) -> str:
        """24 hex digits that are equal for equal records."""
        return self.sha256[:VERSION_DIGITS]

    def members(self) -> dict[str, object]:
        """Return the members of a bundle's head that follow from its records."""
        collections = {
            name: {"records": one.count, "sha256": one.sha256}
            for name, one in self._collections.items()
        }
        return {"collections": collections, "sha256": self.sha256, "version": self.version}

    def __iter__(self) -> Iterator[str]:
        """Yield the keys in order."""
        # As keys, `a-b.x` comes before `a.x`.
        for name in sorted(self._collections, key=lambda name: f"{name}."):
            yield from self.keys_in(name)

    def keys_in(self, collection: str) -> Iterator[str]:
        """Yield the keys of one collection in order."""
        for piece in self._collections.get(collection, _Collection([], 0)).pieces:
            yield from (_key(line).decode() for line in piece.splitlines())

    def differing(self, other: "Checksums") -> list[str]:
        """Return the sorted keys that only one of the two has, or whose values differ."""
        ours, theirs = self._pieces(), other._pieces()
        lines = {line for piece in ours - theirs for line in piece.splitlines()}
        lines ^= {line for piece in theirs - ours for line in piece.splitlines()}
        return sorted({_key(line).decode() for line in lines})

    def _pieces(self) -> set[bytes]:
        return {piece for one in self._collections.values() for piece in one.pieces}
