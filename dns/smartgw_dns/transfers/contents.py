"""Generates the records of full (RFC 5936) and incremental (RFC 1995) zone transfers.

All functions are iterators that work in short steps, so that the caller can answer queries in
between. A step may yield no records.
"""

import heapq
from collections.abc import Generator, Iterable, Iterator, Sequence
from typing import Final

from smartgw_dns.dnssec.signed_zone import SignedZone
from smartgw_dns.zones.zone import SOA, RRset, Zone, key_of_rank, rank

_MESSAGE_BYTES: Final = 16_000
_QUESTION: Final = b"\xc0\x0c"
"""A pointer to the name of the question, which each message repeats (RFC 1035 4.1.4)."""
_RUN_LENGTH: Final = 256

Steps = Iterator[Sequence[bytes]]
"""Records in wire format."""
Body = tuple[int, bytes]
"""The answer section of a message: the number of its records, and their wire format."""


def soa_only(zone: Zone) -> Steps:
    """Yield only the SOA, for a secondary that is up to date or must retry over TCP."""
    yield zone.soa.records(_QUESTION)


def full_transfer(zone: Zone) -> Steps:
    """Yield all records in canonical order of names, between two SOA records."""
    yield from soa_only(zone)
    if isinstance(zone, SignedZone):
        keys = zone.order.after(b"")
    else:
        keys = yield from _in_order(key for key, _ in zone.entries.items())
    for key in keys:
        for rrset in zone.published(key):
            yield _records(zone, key, rrset)
    yield from soa_only(zone)


def is_comparable(old: Zone, new: Zone) -> bool:
    """Return whether unchanged names have the same records and signatures in two versions."""
    if isinstance(old, SignedZone) and isinstance(new, SignedZone):
        return old.signer is new.signer and old.negative.ttl == new.negative.ttl
    return type(old) is type(new)


def incremental(old: Zone, new: Zone) -> Steps:
    """Yield the difference of two comparable versions as one change (RFC 1995 6)."""
    yield from soa_only(new)
    yield from soa_only(old)
    affected: set[bytes] = set()
    for changed in new.entries.differing(old.entries):
        yield ()
        for key in _affected(old, new, changed):
            affected.add(key)
            yield ()
    added: list[list[bytes]] = []
    for key in (yield from _in_order(affected)):
        before, after = (
            dict.fromkeys(
                record for rrset in zone.published(key) for record in _records(zone, key, rrset)
            )
            for zone in (old, new)
        )
        added.append([record for record in after if record not in before])
        yield [record for record in before if record not in after]
    yield from soa_only(new)
    yield from added
    yield from soa_only(new)


def _affected(old: Zone, new: Zone, key: bytes) -> Iterator[bytes]:
    """Yield the names whose records, signatures or NSEC may be affected by a changed name."""
    if old.entries.get(key) == new.entries.get(key):
        return
    yield key
    if isinstance(old, SignedZone) and isinstance(new, SignedZone):
        yield from (old.covering(key), new.covering(key))
        if old.hides(key) != new.hides(key):
            yield from new.below(key)


def _in_order(keys: Iterable[bytes]) -> Generator[Sequence[bytes], None, Iterator[bytes]]:
    runs: list[list[bytes]] = [[]]
    for key in keys:
        if len(runs[-1]) == _RUN_LENGTH:
            runs[-1].sort()
            runs.append([])
        runs[-1].append(rank(key))
        yield ()
    runs[-1].sort()
    return map(key_of_rank, heapq.merge(*runs))


def _records(zone: Zone, key: bytes, rrset: RRset) -> Sequence[bytes]:
    entry = zone.entries.get(key)
    if entry is None or rrset.rdtype == SOA:
        return ()
    return rrset.records(entry.owner[: -len(zone.origin)] + _QUESTION)


def bodies(steps: Steps) -> Iterator[Body | None]:
    """Pack records into messages, yielding None for steps that do not complete a message."""
    records: list[bytes] = []
    size = 0
    for step in steps:
        for record in step:
            # A first message with the SOA alone would mean "no change".
            if size + len(record) > _MESSAGE_BYTES and size > _MESSAGE_BYTES // 25:
                yield len(records), b"".join(records)
                records, size = [], 0
            records.append(record)
            size += len(record)
        yield None
    yield len(records), b"".join(records)


class SharedBodies:
    """Builds a transfer's messages once and shares them among concurrent secondaries."""

    def __init__(self, source: Iterator[Body | None]) -> None:
        self._source = source
        self._bodies: list[Body] = []
        self._error: Exception | None = None

    def __iter__(self) -> Iterator[Body | None]:
        index = 0
        while True:
            if index < len(self._bodies):
                yield self._bodies[index]
                index += 1
                continue
            if self._error is not None:
                raise self._error
            try:
                body = next(self._source)
            except StopIteration:
                return
            except Exception as error:  # other readers must not mistake this for the end
                self._error = error
                raise
            if body is None:
                yield None
            else:
                self._bodies.append(body)
