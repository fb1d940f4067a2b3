"""The shared state interface that the API uses, and its errors.

`store.py` implements it.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Final, Protocol

from smartgw.base.hostnames import is_wildcard, split_hostname_key
from smartgw.base.permissions import UNRESTRICTED, Permissions
from smartgw.state.config_state import ConfigState, StateChange, Stored, digest_part_of
from smartgw.state.effects import Effect
from smartgw.state.kinds import Record, encode, key_of, kind_at
from smartgw.state.review import Review, is_visible

MAX_CHANGE: Final = 1_000
"""The maximum number of records that NATS can store in one atomic batch."""

ChangePlan = Callable[[ConfigState], StateChange]
type ChangeHook[T] = Callable[[ConfigState, StateChange, Intent], T]
"""A step in deciding on a change, which is given the state before it."""
type PreparationStep = Callable[[], Awaitable[None]]
"""Computes in a thread what the checks and the review of a change will need, and caches it."""
type RecordVersions = Mapping[str, tuple[Record | None, Record | None]]
"""The records of a change before and after it, by key."""


@dataclass(slots=True)
class ChangeOwners:
    """Whose resources a change concerns, before and after it. This decides who may see it.

    Attributes:
        tenants: None stands for the platform.
        apps: The apps that the resources belong to.
    """

    tenants: set[str | None] = field(default_factory=set)
    apps: set[str] = field(default_factory=set)

    @property
    def only_tenants(self) -> tuple[str, ...]:
        """The sorted tenants, or none if any resource belongs to the platform."""
        return () if None in self.tenants else tuple(sorted(filter(None, self.tenants)))


@dataclass(slots=True)
class Authorship:
    """The API call that is making changes. The bucket stores the author with each change.

    Attributes:
        gateway: The `cluster/gateway` that received the call.
        generation: The generation of the call's latest change, or 0 if it has made none.
        unchanged_generations: The generations of records that already had the requested value.
        tenants: The tenants whose records the call wrote. None stands for the platform.
        owners: Like `tenants`, but without bookkeeping records such as those of a rollout.
        permissions: The permissions of the call's token, which are not stored in the bucket.
        tokens: The IDs of the call's API token and its creators. Empty for another credential.
        dry_run: Whether the call stores nothing.
        review: Collects the effects of the call's changes.
        records: The records that the call has changed since its last entry in the history.
        undoes: The generation of the change that the call rolls back, or 0.
        rollout: The ID of the rollout that the call creates or acts on.
    """

    author: str
    request_id: str
    gateway: str
    note: str = ""
    generation: int = 0
    unchanged_generations: frozenset[int] = frozenset()
    tenants: set[str | None] = field(default_factory=set)
    permissions: Permissions = UNRESTRICTED
    tokens: tuple[str, ...] = ()
    dry_run: bool = False
    owners: ChangeOwners = field(default_factory=ChangeOwners)
    review: Review = field(default_factory=Review)
    records: dict[str, tuple[Record | None, Record | None]] = field(default_factory=dict)
    undoes: int = 0
    rollout: str = ""


@dataclass(frozen=True, slots=True)
class Intent:
    """Who makes a change, and why. An API operation passes on `ApiRequest.intent`.

    Attributes:
        author: The API call, or None if the gateway acts by itself.
        assigns_managers: Whether the caller sets the manager of the records that it creates.
            Otherwise they are unmanaged.
        moves_apps: Whether the change may alter the placement of existing apps.
        leaves_markers: False lets hosts register the apps that the change deletes again.
        keeps_access: Given the key of an app or a grant, returns whether it is exempt from the
            revocations that follow when an app is created again or changes its tenant.
        undone_at: For a rollback, the Unix time of the change that it undoes.
        rollout: The ID of the rollout that makes the change, or "" for one that is being created.
        purges_credentials: Whether the bucket forgets the credentials that a commit deletes. The
            change can then be rolled back only until their deletion markers expire.
        revokes: Whether the change only ends credentials, so that it need not wait for others.
            `write` and `delete` work this out by themselves.
    """

    author: Authorship | None
    _: KW_ONLY
    assigns_managers: bool = False
    moves_apps: bool = False
    leaves_markers: bool = True
    keeps_access: Callable[[str], bool] = lambda _: False
    undone_at: float = 0.0
    rollout: str | None = None
    purges_credentials: bool = False
    revokes: bool = False

    @property
    def permissions(self) -> Permissions:
        """The author's permissions. The gateway itself has all."""
        return UNRESTRICTED if self.author is None else self.author.permissions

    def note_unchanged(self, state: ConfigState, keys: Iterable[str]) -> None:
        """Tell the author that these records already have the requested value.

        A gateway may still have rejected the changes that wrote them.
        """
        if self.author is not None:
            entries = filter(None, map(state.stored, keys))
            self.author.unchanged_generations |= {
                stored.revision + state.generation_offset for stored in entries
            }

    def warn(self, state: ConfigState, effect: Effect) -> None:
        """Give the author a warning that does not follow from a changed record."""
        if self.author is not None and is_visible(effect, self.permissions, state):
            self.author.review.by_cause.setdefault("", []).append(effect)

    def review(self, state: ConfigState, change: StateChange) -> None:
        """Tell the author the effects of a change that is about to be stored.

        Raises:
            DryRunComplete: The author only asked for the effects.
            ChangeRefused: An effect needs a confirmation that the author has not given.
        """
        if (author := self.author) is None:
            return
        review = author.review
        change = state.effective_change(change)
        author.records.update((key, (state.record(key), new)) for key, new in change.items())
        review.add(author.permissions, state, change)
        if review.stops:
            raise DryRunComplete
        if review.forced or author.dry_run:
            return
        if unconfirmed := [effect for effect in review.effects if effect.needs_force]:
            message = f"nothing was stored; set force to confirm that {unconfirmed[0].message}"
            raise ChangeRefused("needs_force", message, {"warnings": review.warnings()})


BY_GATEWAY: Final = Intent(None)
"""A change that the gateway makes by itself. No token's limits apply to it."""


def for_any_intent[T](hook: Callable[[ConfigState, StateChange], T]) -> ChangeHook[T]:
    """Adapt a step that does not depend on who makes a change, or why."""
    return lambda state, change, _: hook(state, change)


@dataclass(frozen=True, slots=True, kw_only=True)
class ChangeRules:
    """The steps that every change goes through, in order.

    Attributes:
        preparations: Each returns the slow step that a change needs, if any. The store runs those
            outside its locks and its timeout.
        prerequisites: Each returns records that must be stored no later than the change. They are
            checked as part of it.
        checks: Each raises ChangeRefused or NameTaken, or tells the author what it has found.
    """

    preparations: Sequence[ChangeHook[PreparationStep | None]] = ()
    prerequisites: Sequence[ChangeHook[StateChange]] = ()
    checks: Sequence[ChangeHook[None]] = ()

    def prerequisites_of(
        self, state: ConfigState, change: StateChange, intent: Intent
    ) -> StateChange:
        """Return the prerequisites of a change that are not stored yet."""
        found = (hook(state, change, intent) for hook in self.prerequisites)
        return state.effective_change({key: each[key] for each in found for key in each})

    def check(self, state: ConfigState, change: StateChange, intent: Intent) -> None:
        """Run all checks. `change` must hold only records that differ from `state`."""
        for check in self.checks if change else ():
            check(state, change, intent)


class DryRunComplete(Exception):
    """Ends an API call with `?dry_run=true` once its change has passed all checks."""


@dataclass(frozen=True, slots=True)
class Committed:
    """A committed change. `change` holds only the records that differ from `before`."""

    generation: int
    before: ConfigState
    change: StateChange

    def entry_of(self, record: Record, latest: ConfigState, now: float) -> Stored:
        """Return the entry of the change's last record, which `latest` need not have."""
        key, revision = key_of(record), self.generation - self.before.generation_offset
        stored = (latest if self.change else self.before).stored(key)
        if stored is not None and (stored.revision == revision or not self.change):
            return stored
        # The record has already been overwritten, or has not been received yet.
        return Stored(record, revision, now, digest_part_of(key, revision, encode(record)))


@dataclass(frozen=True, slots=True)
class PastWrite:
    """A write in the bucket's history.

    Attributes:
        value: The stored bytes, or None for a deletion.
        time: The Unix time of the write.
        replaces: The record's previous revision, 0 if it was new, or None if not recorded.
        position: The 1-based position of the write within its change.
        last: Whether the write completes its change. Only such a write has an author.
        by: The API call that made the change, if known.
        is_in_history: Whether its gateway stores the history, which version 0.1.0 does not.
    """

    key: str
    value: bytes | None
    revision: int
    time: float
    replaces: int | None
    position: int
    last: bool
    by: Authorship | None
    is_in_history: bool = False


class ChangeRefused(Exception):
    """A change was rejected. The error response includes `status`, `reason` and `extra_fields`.

    Attributes:
        operator_message: If set, what the operator reads instead of the message.
    """

    status = 409
    operator_message = ""

    def __init__(
        self, reason: str, message: str, extra_fields: Mapping[str, object] | None = None
    ) -> None:
        super().__init__(message)
        self.reason = reason
        self.extra_fields = extra_fields or {}


class StateUnavailable(Exception):
    """The change was not stored, or its outcome is unknown. The API responds with 503.

    If `sent` is true, the change reached NATS and may still be stored. Retrying is safe.
    """

    def __init__(self, reason: str, *, sent: bool = False) -> None:
        super().__init__(reason)
        self.reason = reason
        self.sent = sent


class Conflict(Exception):
    """The record's revision differs from the one that the change expected.

    `revision` is the current revision, or 0 if the record does not exist.
    """

    def __init__(self, revision: int) -> None:
        super().__init__(f"the record is at revision {revision}")
        self.revision = revision


class NewerRecord(Conflict):
    """A newer version has written the record, so this version must not replace or delete it."""


class NameTaken(Exception):
    """A label or hostname is not available to an app.

    Attributes:
        holder: The app that holds the name, or None if the name is reserved or under a base domain.
        key: The key of the holder's record, which determines which tenants may see the holder.
    """

    def __init__(
        self, name: str, holder: str | None, *, base: str | None = None, key: str = ""
    ) -> None:
        pattern, listener = split_hostname_key(name)
        if base is not None and is_wildcard(pattern):
            reason = f"below the base domain {base}, which wildcards cannot match"
        elif base is not None:
            reason = f"below the base domain {base}: set its first part as the app's label instead"
        else:
            reason = "reserved for the gateway" if holder is None else "already used by another app"
        where = "" if listener is None else f" on listener {listener}"
        super().__init__(f"{pattern}{where} is {reason}")
        self.name = name
        self.holder = holder
        self.key = key

    @classmethod
    def claimed_by(cls, name: str, key: str) -> NameTaken:
        """Build the error for a name that is claimed by the record under `key`."""
        return cls(name, kind_at(key).claimant(key), key=key)


class StateStore(Protocol):
    """Access to the shared state. Reads come from memory, and writes go to the bucket.

    Every write, deletion and commit must pass `rules`, so any of them may raise ChangeRefused.
    """

    rules: ChangeRules

    @property
    def state(self) -> ConfigState:
        """The current state. Reads are cheap and work while NATS is unavailable."""

    @property
    def age(self) -> float | None:
        """The state's maximum age in seconds: 0 while it is live, None before the first read."""

    async def sync(self) -> None:
        """Wait until the local state includes all earlier writes. Raises StateUnavailable."""

    async def write(self, record: Record, expect: int | None = None, *, intent: Intent) -> Stored:
        """Store a record, and return it once this gateway has applied it.

        Other gateways apply it within 2 s.

        Args:
            record: The record to store.
            expect: The required current revision: 0 for a new record, or None for any.
            intent: Who makes the change, and why.

        Raises:
            Conflict: The revision does not match, or a newer gateway version wrote the record.
            NameTaken: The record's label or one of its hostnames is taken.
            StateUnavailable: The record was not stored, or the outcome is unknown.
        """

    async def delete(self, key: str, expect: int | None = None, *, intent: Intent) -> Stored | None:
        """Delete a record and return it, or None if there was no readable record.

        `expect` works as in `write`. Raises Conflict or StateUnavailable.
        """

    async def commit(self, plan: ChangePlan, intent: Intent, *, dry_run: bool = False) -> Committed:
        """Store up to `MAX_CHANGE` records atomically, and return once they are applied locally.

        `plan` computes the change from the current state or raises an error, and is called again
        after a concurrent write. A `dry_run` runs all checks but stores nothing. Raises the same
        errors as `write`.
        """

    async def past_write(self, revision: int, key: str | None = None) -> PastWrite | None:
        """Return the write at `revision`, or the first write to `key` at or after that revision.

        Returns None if the bucket no longer has the write. Raises StateUnavailable.
        """
