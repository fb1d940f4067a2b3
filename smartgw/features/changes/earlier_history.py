"""Reconstructs the changes that the stored history lacks, from the author of each write.

Version 0.1.0 stored no history, and a gateway can crash between a change and its entry.
"""

import asyncio
import contextlib
import re
from typing import Any, Final

from smartgw.control.health.changes import ReportedChange
from smartgw.features.apps.queries import apps_of_keys
from smartgw.features.changes.history import (
    LOAD_BATCH_SIZE,
    MAX_CHANGES,
    ChangeLog,
    Content,
    annotated,
    declared,
    past_change,
)
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.records import DomainClaim
from smartgw.features.rollouts.records import (
    HEAD_PIECE,
    Rollout,
    RolloutPiece,
    RolloutState,
    read_head,
)
from smartgw.state.interface import ChangeOwners, ChangeRefused, PastWrite, StateStore
from smartgw.state.kinds import UnreadableRecord, decode, describe_key

_MAX_SCANNED_REVISIONS: Final = 5 * MAX_CHANGES
"""It exceeds `MAX_CHANGES` because some revisions are internal or have been purged."""
_MAX_READ_RECORDS: Final = 8
"""A larger change is named after its last record, so that the number of reads stays bounded."""
_UNDOES: Final = re.compile(r"undoes ([0-9]{1,18})\b")
_COMPLETES: Final = re.compile(r"(?:^|\()rollout (r-[0-9]+)(?:, approved by .*)?\)?$")
_ROLLS_BACK: Final = re.compile(r"the (?:guards|revocations) of rollout (r-[0-9]+), ")


async def earlier_changes(
    durable: StateStore, log: ChangeLog, started: float
) -> list[ReportedChange]:
    """Return the recent API changes that `log` lacks. Raises StateUnavailable.

    The entries of changes made after the Unix time `started` may still be on their way.
    """
    known = log.request_ids()

    def is_missing(write: PastWrite) -> bool:
        if write.by is None or not write.is_in_history:
            return write.by is not None
        is_unknown = write.by.request_id[:256] not in known
        return is_unknown and log.horizon(write.by.owners.only_tenants) < write.time < started

    revision, changes, scanned = durable.state.revision, list[ReportedChange](), 0
    for _ in range(_MAX_SCANNED_REVISIONS // LOAD_BATCH_SIZE):
        if revision < 1 or scanned >= MAX_CHANGES:
            break
        batch = range(revision, max(0, revision - LOAD_BATCH_SIZE), -1)
        writes = [*filter(None, await asyncio.gather(*map(durable.past_write, batch)))]
        scanned += sum(write.by is not None for write in writes)
        found = (_reconstruct(durable, write) for write in filter(is_missing, writes))
        changes += filter(None, await asyncio.gather(*found))
        revision = min([batch[-1] - 1, *(write.revision - write.position for write in writes)])
    return changes


async def _reconstruct(durable: StateStore, write: PastWrite) -> ReportedChange | None:
    assert write.by is not None
    generation = write.revision + durable.state.generation_offset
    records = {}
    if write.position <= _MAX_READ_RECORDS:
        with contextlib.suppress(ChangeRefused):
            past = await past_change(durable, generation) or ()
            records = {item.key: (item.before, item.after) for item in past}
    if write.is_in_history and not records:
        return None  # not every write has an entry, but those that can be rolled back do
    if records and all(_is_check_result(*versions) for versions in records.values()):
        return None
    cluster, _, gateway = write.by.gateway.partition("/")
    suffix = f" and {write.position - 1} more" if write.position > 1 else ""
    fields: dict[str, Any] = {
        "action": "change.apply",
        "subject": describe_key(write.key)[:900] + suffix,
    }
    owners = ChangeOwners(write.by.owners.tenants, apps_of_keys((write.key, *records)))
    if undoes := _UNDOES.match(write.by.note):
        fields |= {"action": "change.rollback", "undoes": int(undoes[1])}
    if (rollout := _rollout_of(write)) is not None:
        fields |= {"action": _rollout_action(write, rollout), "subject": rollout.id}
        fields |= {"rollout": rollout.id, "after": {"wave": rollout.progress.wave}}
        owners = ChangeOwners({*(rollout.tenants or ())}, apps_of_keys(rollout.keys))
    elif completes := _COMPLETES.search(write.by.note):
        fields |= {"action": "rollout.complete", "rollout": completes[1]}
    elif keeps := _ROLLS_BACK.match(write.by.note):
        fields |= {"action": "rollout.rolled_back", "rollout": keeps[1]}
    change = ReportedChange(
        gateway=gateway[:256],
        cluster=cluster[:256],
        time=write.time,
        request_id=write.by.request_id[:256],
        author=write.by.author[:256],
        generation=generation,
        note=write.by.note[:256],
        cut=True,
        **fields,
    ).with_owners(owners, write.by.permissions)
    change = annotated(change, records, durable.state).model_copy(update={"after": None})
    if write.value is None and not records:
        return change.model_copy(update={"summary": f"Deleted {change.subject}"})
    return change


def _is_check_result(before: Content, after: Content) -> bool:
    """Return whether a write is the result of a domain's check, which names who asked for it."""
    if not (isinstance(before, DomainClaim) and isinstance(after, DomainClaim)):
        return False
    return declared(before) == declared(after) or after.state is ClaimState.EXPIRED or after.taken


def _rollout_of(write: PastWrite) -> Rollout | None:
    with contextlib.suppress(UnreadableRecord):
        piece = decode(write.key, write.value or b"")
        if isinstance(piece, RolloutPiece) and piece.number == HEAD_PIECE:
            return read_head(piece)
    return None


def _rollout_action(write: PastWrite, rollout: Rollout) -> str:
    """Return the action that left a rollout in this state."""
    progress = rollout.progress
    if not write.replaces:
        return "rollout.create"
    if progress.state.is_reverted:
        return "rollout.abort"
    if progress.state is RolloutState.WAITING:
        return "rollout.approve"
    return "rollout.start" if progress.step == 1 else "rollout.promote"
