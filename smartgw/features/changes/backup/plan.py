"""Decides what `smartgw backup restore` writes, and why it needs `--force`. Does no I/O."""

from collections.abc import Set
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import IntEnum, auto
from typing import NamedTuple

from smartgw.control.health.changes import MAX_OWNERS
from smartgw.features.apps.queries import apps_of_keys
from smartgw.features.changes.backup.archive import Backup, BackupError, BucketSnapshot, Records
from smartgw.features.changes.backup.client import DamagedBucket, without_deletions
from smartgw.features.changes.backup.kept import with_access_kept_closed
from smartgw.features.changes.backup.namesakes import namesake_effects, with_namesake_warning
from smartgw.features.changes.backup.restore import (
    RecordChanges,
    check_keeps_newer_records,
    is_confirmed,
    needs_force,
    newer_changes,
    plan_restore,
    review_restore,
    with_lasting_changes,
    with_membership_of,
)
from smartgw.features.changes.backup.revived import Revived, revived_credentials
from smartgw.features.changes.backup.sources import data_of, is_incomplete
from smartgw.state.buckets import BucketKind
from smartgw.state.config_state import Kept
from smartgw.state.review import Review


@dataclass(frozen=True, slots=True)
class Target:
    """A bucket as it was found, and the source that was chosen for it.

    Attributes:
        live: The bucket's contents, or None if it does not exist. A damaged bucket has no data.
        source: What the bucket should contain, or None to leave it unchanged. Its `streamed_keys`
            are only those that the bucket lacks.
        is_repair: Whether to write every key again, because a replica may have lost any of them.
    """

    kind: BucketKind
    live: BucketSnapshot | None
    damage: DamagedBucket | None = None
    source: BucketSnapshot | None = None
    is_repair: bool = False

    @property
    def data(self) -> BucketSnapshot:
        """The live contents without the markers."""
        return data_of(self.kind, self.live)

    @property
    def is_incomplete(self) -> bool:
        """Whether the bucket is marked as lost or as being restored."""
        return is_incomplete(self.live)

    @property
    def needs_restore(self) -> bool:
        """Whether the bucket is missing, has no data, or is marked as incomplete."""
        live = self.live or BucketSnapshot({})
        has_data = live.streamed_keys or any(map(self.kind.is_data, live.records))
        return self.is_incomplete or not has_data


@dataclass(frozen=True, slots=True)
class Sources:
    """Everything that a plan is made from.

    Attributes:
        backup: The bucket as it is in the backup file, if one is restored.
        from_gateway: Whether the sources are this gateway's copies.
        served: The state that this gateway serves, which is its own copy if the bucket is lost.
        remnants: The readable entries of a damaged or incomplete state, including deletions, or
            the error that reading them raised. Empty if the operator has agreed to lose them.
        may_reopen: Whether the source is used as it is, even if it reopens access. That is so in a
            rebuild, which cannot know what was closed, and if the operator has asked for it.
        reused_names: The tenants that were deleted after the backup, and whose names are in use.
    """

    target: Target
    backup: Backup | None
    from_gateway: bool
    served: BucketSnapshot
    remnants: Records | BackupError
    may_reopen: bool = False
    reused_names: Set[str] = frozenset()


class ForceReason(IntEnum):
    """What a restore would destroy or expose, starting with the most specific reason."""

    CHANGES_ONLY_ON_GATEWAY = auto()
    CHANGES_ONLY_IN_BUCKET = auto()
    NAMESAKE = auto()
    LIVE_DATA = auto()


@dataclass(frozen=True, slots=True)
class BucketWrite:
    """How a bucket is restored.

    Attributes:
        keep_later: Whether a repair keeps the bucket's writes after the source's revision.
        live_replicas: The replica count of the bucket, or None if it does not exist.
    """

    source: BucketSnapshot
    is_repair: bool
    keep_later: bool
    live_replicas: int | None


class Counts(NamedTuple):
    """The number of records that a restore changes."""

    add: int
    overwrite: int
    delete: int


@dataclass(frozen=True, slots=True)
class Plan:
    """What a restore writes to a bucket, and what the operator must know beforehand.

    Attributes:
        write: The only part of a plan that holds records, so it is dropped while it is not needed.
        counts: None if the bucket has no source or is up to date.
        apps: Some of the apps whose records change.
        only_on_gateway: The number of changes since the backup that only the gateways have.
        only_in_bucket: The number of changes that this gateway lacks and the restore discards.
        has_namesakes: Whether a tenant receives apps or credentials of a deleted one.
        kept: What has been closed since the backup, and stays closed.
        error: Why the restore is impossible even with `--force`. The plan is then incomplete.
    """

    has_source: bool
    write: BucketWrite | None = None
    counts: Counts | None = None
    changes_live_data: bool = False
    apps: tuple[str, ...] = ()
    only_on_gateway: int = 0
    only_in_bucket: int = 0
    has_namesakes: bool = False
    kept: list[Kept] = field(default_factory=list)
    revived: list[Revived] = field(default_factory=list)
    review: Review = field(default_factory=lambda: Review(by_cause={}))
    error: BackupError | None = None

    @property
    def force_reasons(self) -> list[ForceReason]:
        """The reasons why the restore needs `--force`, starting with the most specific one."""
        applies = {
            ForceReason.CHANGES_ONLY_ON_GATEWAY: self.only_on_gateway > 0,
            ForceReason.CHANGES_ONLY_IN_BUCKET: self.only_in_bucket > 0,
            ForceReason.NAMESAKE: self.has_namesakes,
            ForceReason.LIVE_DATA: self.changes_live_data,
        }
        return [reason for reason in ForceReason if applies[reason]]


def make_plan(sources: Sources, now: float) -> Plan:
    """Plan the restore of a bucket at the Unix time `now`."""
    target, source = sources.target, sources.target.source
    if source is None:
        return Plan(has_source=False)
    is_state = target.kind is BucketKind.STATE
    kept: list[Kept] = []
    if is_state and sources.backup is not None and not sources.may_reopen:
        source, kept = with_access_kept_closed(source, _newest_state(sources), now)
        earlier = sources.backup.state
        kept = [with_namesake_warning(item, earlier, sources.reused_names) for item in kept]
    if target.is_repair:
        changes = RecordChanges(add=[*source.records.values()], overwrite=[], delete=[])
    else:
        changes = plan_restore(target.kind, source.records, target.data.records)
    if changes.is_empty and not source.streamed_keys and not target.needs_restore:
        return Plan(has_source=True, kept=kept)
    write = BucketWrite(
        source,
        is_repair=target.is_repair,
        keep_later=sources.from_gateway and _can_keep_later(target),
        live_replicas=None if target.live is None else target.live.replicas,
    )
    additions = len(changes.add) + len(source.streamed_keys)
    plan = Plan(
        has_source=True,
        write=write,
        counts=Counts(additions, len(changes.overwrite), len(changes.delete)),
        changes_live_data=not target.is_repair and needs_force(target.kind, changes, target.live),
        kept=kept,
    )
    if not is_state:
        return plan
    plan = replace(plan, apps=_apps_of(changes), only_on_gateway=_changes_only_on_gateway(sources))
    try:
        return _with_state_reviewed(plan, write, changes, sources, now)
    except BackupError as error:
        return replace(plan, error=error)


def _apps_of(changes: RecordChanges) -> tuple[str, ...]:
    entries = (*changes.overwrite, *changes.delete, *changes.add)
    with suppress(ValueError):  # a damaged bucket can have any key
        return tuple(sorted(apps_of_keys(entry.key for entry in entries))[:MAX_OWNERS])
    return ()


def _newest_state(sources: Sources) -> BucketSnapshot:
    """Return the served state, with the later changes that remain in a damaged bucket."""
    served = sources.served
    live = sources.target.live
    # What an interrupted restore has written is later, but not newer.
    if isinstance(sources.remnants, BackupError) or not served.records or is_confirmed(live):
        return served
    last_write = max(entry.time for entry in served.records.values())
    later = {
        key: entry
        for key, entry in sources.remnants.items()
        if BucketKind.STATE.is_data(key) and entry.time > last_write
    }
    return replace(served, records=without_deletions({**served.records, **later}))


def _can_keep_later(target: Target) -> bool:
    """Return whether a bucket's writes after this gateway's copy are changes that build on it.

    Other gateways may have stored such changes before they noticed the damage.
    """
    is_forked = target.damage is not None and target.damage.is_forked
    return not is_forked and not target.is_incomplete


def _changes_only_on_gateway(sources: Sources) -> int:
    """Count the changes made since a backup that exist only in this gateway's state copy."""
    state = sources.target
    if sources.backup is None or is_confirmed(state.live) or not state.needs_restore:
        return 0
    return newer_changes(sources.backup.buckets[BucketKind.STATE], sources.served)


def _with_state_reviewed(
    plan: Plan, write: BucketWrite, changes: RecordChanges, sources: Sources, now: float
) -> Plan:
    """Add what restoring the state discards, revives and exposes. Raises BackupError."""
    source = write.source
    served = sources.served.records
    live = sources.target.data
    check_keeps_newer_records(source.records, live.records)
    if isinstance(sources.remnants, BackupError):
        raise sources.remnants
    discarded = _discarded_changes(sources.remnants, served, write)
    if discarded:
        check_keeps_newer_records(source.records, without_deletions(discarded))
        served = without_deletions({**served, **discarded})
        source = with_lasting_changes(source, served)
        source = with_membership_of(source, without_deletions({**source.records, **discarded}))
    review = review_restore(source.records, served)
    written = (*changes.add, *changes.overwrite)
    namesakes = [*namesake_effects(written, sources.reused_names)]
    for effect in namesakes:
        review.by_cause.setdefault(effect.key, []).append(effect)
    return replace(
        plan,
        has_namesakes=bool(namesakes),
        write=replace(write, source=source),
        only_in_bucket=len(discarded),
        revived=revived_credentials(source.records, served, now),
        review=review,
    )


def _discarded_changes(remnants: Records, copy: Records, write: BucketWrite) -> Records:
    """Return the changes to the state that a repair drops, and that this gateway's copy lacks."""
    last_write = max((entry.time for entry in copy.values()), default=0.0)
    return {
        key: entry
        for key, entry in remnants.items()
        if BucketKind.STATE.is_data(key) and entry.time > last_write
        if entry.value != (copy[key].value if key in copy else None)
        # A change that has reused one of the copy's revisions is discarded in any case.
        if not write.keep_later or entry.revision <= write.source.revision
    }
