"""Decides whether a change may be stored, and what is stored with it. Does no I/O.

Writes, deletions, batches and previews all go through `decide`. `features/change_rules.py` lists
the checks of a gateway.
"""

from dataclasses import dataclass

from smartgw.base.reserved_names import Reserved
from smartgw.state.config_state import ConfigState, StateChange, is_newer, linked_kinds
from smartgw.state.credentials import credential_of
from smartgw.state.interface import (
    MAX_CHANGE,
    ChangeRefused,
    ChangeRules,
    Intent,
    NameTaken,
    NewerRecord,
    StateUnavailable,
)
from smartgw.state.kinds import Record, claims_of, kind_at


@dataclass(frozen=True, slots=True)
class Decision:
    """An accepted change.

    Attributes:
        change: All records to store, in order. They consist of the next three.
        requested: What the author asked for.
        prerequisites: See `ChangeRules`.
        implied: See `LinkedKind.implied`.
        is_exclusive: Whether the decision holds only as long as no other record changes.
    """

    change: StateChange = frozendict()
    requested: StateChange = frozendict()
    prerequisites: StateChange = frozendict()
    implied: StateChange = frozendict()
    is_exclusive: bool = False


def decide(
    state: ConfigState,
    requested: StateChange,
    intent: Intent,
    rules: ChangeRules,
    reserved: Reserved,
) -> Decision:
    """Accept the records that differ from `state`, and report their effects to the author.

    Raises:
        ChangeRefused, NameTaken: A check failed, or an effect is not confirmed.
        NewerRecord, StateUnavailable: A newer version's record is in the way.
        DryRunComplete: See `Intent.review`.
    """
    prerequisites = rules.prerequisites_of(state, requested, intent)
    change = {**prerequisites, **requested}
    if len(change) > MAX_CHANGE:
        raise ChangeRefused(
            "too_many_records",
            f"the change needs {len(change):,} records, but the limit is {MAX_CHANGE:,}; "
            "split it into smaller changes",
        )
    _check_not_newer(state, change)
    claims_new_names = _check_names(state, change, reserved)
    rules.check(state, change, intent)
    # These come after the checks, because the author may not have permission to write them.
    implied = implied_records(state, change, intent)
    _check_not_newer(state, implied)
    # They are stored first, because the history names a change after its last record.
    whole = {**dict.fromkeys(implied), **change, **implied}
    intent.review(state, whole)
    is_exclusive = claims_new_names or any(_races(key, change[key], intent) for key in change)
    return Decision(whole, requested, prerequisites, implied, is_exclusive)


def implied_records(state: ConfigState, change: StateChange, intent: Intent) -> StateChange:
    """Return the records that the kinds add to a change."""
    implied: dict[str, Record | None] = {}
    for hook in filter(None, (kind.implied for kind in linked_kinds())):
        records = hook(state, change, intent)
        if shared := {key: implied[key] for key in records if key in implied}:
            # Build on the earlier hook's version, or one revocation would undo the other.
            records = hook(state.with_change(shared)[0], change, intent)
        implied.update(records)
    return implied


def depends_on_others(state: ConfigState, change: StateChange) -> bool:
    """Return whether a plan may have made a change because of records that it leaves alone.

    For example, it deletes an app because nothing refers to it, or replaces parts because no record
    lists them.
    """
    for key, new in change.items():
        kind, old = kind_at(key), state.record(key)
        if kind.is_part or new is None or key not in state.records:
            return True
        if old is not None and kind.is_exclusive(old, new):
            return True
    return False


def _races(key: str, record: Record | None, intent: Intent) -> bool:
    """Return whether a concurrent change could get an author's write past its checks."""
    kind = kind_at(key)
    if intent.author is None or kind.is_part:
        return False
    # A revocation of the author's token must not miss a credential that the token is creating.
    if intent.author.tokens and credential_of(record) is not None:
        return True
    # Two writes of a tenant could together exceed a quota, or leave rules behind for the next app
    # with the same ID.
    return not intent.permissions.can_access(None) and not kind.frees_quota(record)


def _check_not_newer(state: ConfigState, change: StateChange) -> None:
    for entry in filter(None, map(state.records.get, change)):
        if is_newer(entry):
            raise NewerRecord(entry.revision)


def _check_names(state: ConfigState, change: StateChange, reserved: Reserved) -> bool:
    """Raise NameTaken unless each claimed name is free, and return whether any claim is new."""
    claimed: dict[str, str] = {}
    has_new_claims = False
    for key, record in change.items():
        if not (names := claims_of(record)):
            continue
        kind_at(key).check_names(record, reserved)
        for name in names:
            unchanged = (holder for holder in state.claimants(name) if holder not in change)
            if (holder := next(unchanged, None) or claimed.setdefault(name, key)) != key:
                raise NameTaken.claimed_by(name, holder)
        has_new_claims |= not {*names} <= {*claims_of(state.record(key))}
    if has_new_claims and state.newer:
        raise StateUnavailable(
            f"a newer gateway version has written app records ({state.newer}) whose names this "
            "version cannot check: upgrade this gateway"
        )
    return has_new_claims
