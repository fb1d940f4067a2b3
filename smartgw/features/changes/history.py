"""Reads past changes from the NATS bucket's history (contract 16.14, 16.17).

Each write records the revision that it replaced, so rollback needs no separate store.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from smartgw.control.health.changes import MAX_CHANGES, ReportedChange
from smartgw.features.apps.queries import get_app
from smartgw.features.apps.records import (
    APPS,
    RULES,
    App,
    RulesHead,
    RulesPart,
    app_key,
    rules_part_key,
)
from smartgw.features.apps.rules_upgrade import upgrade_rules
from smartgw.features.dns.records import is_inventory
from smartgw.features.domains.records import DOMAINS, PROBERS
from smartgw.features.hosts.records import ENROLLMENTS
from smartgw.features.tenants.records import TENANTS
from smartgw.state.interface import MAX_CHANGE, ChangeRefused, DurableState, PastWrite
from smartgw.state.kinds import Record, Unreadable, decode, kind_of, subject_of

_REVERSIBLE: Final = frozenset(
    (
        APPS,
        RULES,
        ENROLLMENTS,
        DOMAINS,
        TENANTS,
    )
)
_AT_ONCE: Final = 16
"""Maximum number of concurrent history reads, which share a connection with writes."""
_MOST_ASKED: Final = 5 * MAX_CHANGES
"""Maximum number of revisions scanned to list changes. Some are internal or already purged."""

Content = Record | bytes | None
"""A record, a complete rules document, or None if the record does not exist."""


@dataclass(frozen=True, slots=True)
class PastRecord:
    """A record before and after a change."""

    key: str
    before: Content
    after: Content


async def past_change(durable: DurableState, generation: int) -> list[PastRecord] | None:
    """Return the records of a past change, or None if it is no longer in the history.

    Raises:
        ChangeRefused: The change cannot be rolled back.
        StateUnavailable: The history cannot be read.
    """
    revision = generation - durable.desired.lift
    last = await durable.past(revision) if revision > 0 else None
    if last is None or not last.last or last.place > MAX_CHANGE:
        return None
    revisions = range(revision - last.place + 1, revision + 1)
    found: list[PastRecord | None] = []
    for at in range(0, len(revisions), _AT_ONCE):
        some = revisions[at : at + _AT_ONCE]
        found += await asyncio.gather(*(_past_record(durable, one) for one in some))
    return [record for record in found if record is not None] or None


async def past_app(durable: DurableState, app_id: str, generation: int) -> App | None:
    """Return an app as of a generation, or None if that version is not in the history.

    Raises ChangeRefused or StateUnavailable.
    """
    desired, key = durable.desired, app_key(app_id)
    revision, present = generation - desired.lift, desired.stored(key)
    if present is not None and present.revision <= revision:
        return get_app(desired, app_id)
    later = await durable.past(revision + 1, key)
    if later is None or not later.replaces or later.replaces > revision:
        return None
    record = _record(_kept(await durable.past(later.replaces)))
    return record if isinstance(record, App) else None


async def _past_record(durable: DurableState, revision: int) -> PastRecord | None:
    write = _kept(await durable.past(revision))
    if kind_of(write.key) not in _REVERSIBLE and not is_inventory(write.key):
        if write.place > 1 or not write.last:
            return None  # an auxiliary record, such as a part of a rules document
        message = (
            "only changes of apps, rules, plugins, enrollments, domains and tenants can be "
            "rolled back"
        )
        raise ChangeRefused("not_reversible", message)
    if write.replaces is None:
        message = (
            "the change was written manually or by an older version, so its previous values are "
            "unknown"
        )
        raise ChangeRefused("not_reversible", message)
    before = None
    if write.replaces:
        before = await _content(durable, _kept(await durable.past(write.replaces)))
    return PastRecord(write.key, before, await _content(durable, write))


async def _content(durable: DurableState, write: PastWrite) -> Content:
    record = _record(write)
    if not isinstance(record, RulesHead):
        return record
    document = record.content
    for name in record.parts:
        # Parts are immutable, so any write other than the deletion contains the content.
        key, part, revision = rules_part_key(record.app_id, name), None, 0
        while not isinstance(part, RulesPart):
            found = _kept(await durable.past(revision + 1, key))
            part, revision = _record(found), found.revision
        document += part.content
    return upgrade_rules(document)


def _record(write: PastWrite) -> Record | None:
    try:
        return None if write.value is None else decode(write.key, write.value)
    except Unreadable as error:
        raise ChangeRefused("not_reversible", f"a record cannot be read: {error}") from None


def _kept(write: PastWrite | None) -> PastWrite:
    if write is None:
        message = "the records have changed too many times since then, so the history is incomplete"
        raise ChangeRefused("not_reversible", message)
    return write


async def last_changes(durable: DurableState) -> Sequence[ReportedChange]:
    """Return the most recent API changes, newest first, without record contents.

    Raises StateUnavailable.
    """
    revision, lift = durable.desired.revision, durable.desired.lift
    found: list[ReportedChange] = []
    for _ in range(_MOST_ASKED // _AT_ONCE):
        if revision < 1 or len(found) >= MAX_CHANGES:
            break
        some = range(revision, max(0, revision - _AT_ONCE), -1)
        writes = [*filter(None, await asyncio.gather(*map(durable.past, some)))]
        found += filter(None, (_reported(write, lift) for write in writes))
        revision = min([some[-1] - 1, *(write.revision - write.place for write in writes)])
    return found


def _reported(write: PastWrite, lift: int) -> ReportedChange | None:
    # Older versions attributed a prober record to the API call during which it was written.
    if write.by is None or kind_of(write.key) == PROBERS:
        return None
    cluster, _, gateway = write.by.gateway.partition("/")
    more = f" and {write.place - 1} more" if write.place > 1 else ""
    return ReportedChange(
        gateway=gateway[:256],
        cluster=cluster[:256],
        time=write.time,
        request_id=write.by.request_id[:256],
        author=write.by.author[:256],
        action="change.apply" if more else "delete" if write.value is None else "write",
        subject=subject_of(write.key)[:900] + more,
        generation=write.revision + lift,
        note=write.by.note[:256],
        cut=True,
    )
