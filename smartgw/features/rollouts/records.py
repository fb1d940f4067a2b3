"""Stores a rollout's head, progress and pinned records in the shared state.

Pinned records are stored alongside the active ones until the rollout completes. Both they and the
head are compressed, so that the head for a thousand gateways fits in one record.
"""

import re
import zlib
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from itertools import count
from typing import Annotated, Final, Self

from pydantic import (
    Field,
    model_validator,
)

from smartgw.base.codec import Base64
from smartgw.base.permissions import Permissions
from smartgw.base.persistent_map import PersistentMap
from smartgw.control.tenants.records import TENANTS, DeletedTenant, is_tenant_deleted
from smartgw.features.apps.facts import with_facts
from smartgw.features.apps.queries import apps_with_policies, referenced_apps
from smartgw.features.apps.records import app_of_key, app_of_rules_key
from smartgw.features.rollouts.strategy import ALL, MAX_WAVES, RolloutValue, Strategy
from smartgw.state.config_state import ConfigState, LinkedKind, StateChange
from smartgw.state.kinds import Record, claims_of, decode, encode, key_of, kind_of
from smartgw.state.parts import split_content

UnixTime = Annotated[float, Field(ge=0, lt=2**36)]
ABORTED_BY: Final = "aborted by "
GUARDS_DROPPED: Final = "staged guards dropped: "
REVOCATIONS: Final = "removed users and changed passwords "
"""These clauses are stored in `RolloutProgress.why`, which gateways of every version can read."""
_GATEWAY: Final = re.compile(r"^\S+/\S+")


class RolloutState(StrEnum):
    """The states of a rollout."""

    WAITING = "waiting"
    RUNNING = "running"
    PAUSED = "paused"
    STOPPED = "stopped"
    COMPLETE = "complete"
    ROLLING_BACK = "rolling_back"
    ROLLED_BACK = "rolled_back"

    @property
    def is_terminal(self) -> bool:
        """Whether the state is terminal."""
        return self in (RolloutState.COMPLETE, RolloutState.ROLLED_BACK)

    @property
    def is_reverted(self) -> bool:
        """Whether gateways should revert to the old rules."""
        return self in (RolloutState.ROLLING_BACK, RolloutState.ROLLED_BACK)


class WaveStatus(StrEnum):
    """A gateway's response to the most recent rollout step."""

    NOT_STARTED = "not_started"
    PENDING = "pending"
    ACKED = "acked"
    REFUSED = "refused"
    SILENT = "silent"

    @property
    def failed(self) -> bool:
        """Whether the response counts as a failure for the wave."""
        return self in (WaveStatus.REFUSED, WaveStatus.SILENT)


class WaveMember(RolloutValue):
    """A gateway in a rollout.

    Attributes:
        shares: The percentage of the gateway's callers that get the change, indexed by wave. Index
            0 applies before the rollout starts.
        joined: When the gateway joined, or 0 if it was a member from the start.
    """

    shares: tuple[Annotated[int, Field(ge=0, le=ALL)], ...]
    answer: WaveStatus = WaveStatus.NOT_STARTED
    joined: UnixTime = 0

    def is_in(self, wave: int) -> bool:
        """Return whether a wave (numbered from 1) increases this gateway's share of callers."""
        return self.shares[wave] > self.shares[wave - 1]


class RolloutProgress(RolloutValue):
    """The mutable part of a rollout.

    Attributes:
        wave: The current wave, numbered from 1.
        waves: The total number of waves.
        step: Incremented whenever gateways get new instructions. Their reports refer to it.
        generation: The generation of the start or the rollback.
        since: When the current state or step began.
        members: The participating gateways by `cluster/gateway`.
        why: The reason that the rollout was stopped or rolled back.
    """

    state: RolloutState = RolloutState.WAITING
    wave: int = Field(default=0, ge=0)
    waves: int = Field(ge=1, le=MAX_WAVES + 1)
    step: int = 0
    generation: int
    since: UnixTime
    members: dict[str, WaveMember]
    approved_by: tuple[str, ...] = ()
    why: str = ""

    @model_validator(mode="after")
    def _check_shares(self) -> Self:
        lengths = {len(member.shares) - 1 for member in self.members.values()}
        if self.wave > self.waves or lengths - {self.waves}:
            raise ValueError("must have a share for each wave")
        return self

    @property
    def has_no_canaries(self) -> bool:
        """Whether the rollout is paused but every gateway with the change has left or failed."""
        answers = (member.answer for member in self.members.values())
        return self.state is RolloutState.PAUSED and WaveStatus.ACKED not in answers

    @property
    def has_failed(self) -> bool:
        """Whether a failure preceded the rollback, as opposed to an abort of a healthy rollout."""
        is_abort = self.why.startswith((ABORTED_BY, GUARDS_DROPPED, REVOCATIONS))
        return self.state.is_reverted and not is_abort

    @property
    def public_why(self) -> str:
        """`why` without the name of a gateway, which tenants may not see."""
        return _GATEWAY.sub("a gateway", self.why)

    def with_remarks(self, *remarks: str) -> Self:
        """Add clauses to `why`. The actor stays last, because it is hidden from tenants."""
        failure, separator, actor = self.why.partition(ABORTED_BY)
        clauses = (failure.removesuffix("; "), *remarks, separator + actor)
        return self.model_copy(update={"why": "; ".join(filter(None, clauses))})

    def share(self, gateway: str) -> int:
        """Return the percentage of a gateway's callers that should get the change now."""
        if self.state.is_reverted:
            return 0
        member = self.members.get(gateway)
        if member is None:
            return ALL if self.wave == self.waves else 0
        return member.shares[self.wave]


ROLLOUTS: Final = "rollouts"
HEAD_PIECE: Final = 0
"""Index of the piece that holds the strategy and progress."""
FIRST_PINNED_PIECE: Final = 1
"""Index of the first piece with pinned records. These pieces are deleted when the rollout ends."""
EDIT_PIECE: Final = -1
"""Index of the piece that keeps the edit of a rollout that was rolled back."""


@dataclass(frozen=True, slots=True)
class RolloutPiece:
    """A piece of a rollout that fits into one record."""

    rollout_id: Annotated[str, Field(pattern="^r-[0-9]{1,20}$")]
    number: int
    content: Base64


def piece_key(rollout_id: str, number: int) -> str:
    """Return the key of a piece."""
    return f"{ROLLOUTS}.{rollout_id}.{number}"


KINDS: Final = (
    LinkedKind(
        prefix=ROLLOUTS,
        model=RolloutPiece,
        key=lambda piece: piece_key(piece.rollout_id, piece.number),
        listed=lambda _: True,
        versioned=False,
        remote_keys=lambda state, tenants: keys_for(state, tenants),
        implied=lambda state, change, _: _rollouts_of_deleted_tenants(state, change),
    ),
)


MAX_ACTIVE: Final = 20
MAX_STORED_ROLLOUTS: Final = 100
"""Maximum number of stored rollouts, including those in progress."""
_MAX_BYTES: Final = 32 << 20
"""Decompression limit, large enough for the stored form of an 8 MiB change."""


class Rollout(RolloutValue):
    """The head record of a rollout.

    Attributes:
        author: The caller who created the rollout.
        request_id: The ID of the API request that created it.
        author_tenants: The tenants that the author's token was limited to, or None for the
            platform.
        tenants: The tenants whose records it changes, or None if any belong to the platform.
        by_operator: Whether the operator created it. If so, remote gateways are members only if a
            wave names them. The others get the change with the last wave and cannot fail it.
        keys: The keys of the first few changed records.
        records: The total number of changed records.
        stored_as: The generation of the change that completed the rollout, or that kept its
            revocations after a rollback. Otherwise 0.
    """

    id: str
    created: UnixTime
    strategy: Strategy
    progress: RolloutProgress
    author: str = ""
    author_tenants: tuple[str, ...] | None = None
    request_id: str = ""
    note: str = ""
    tenants: tuple[str, ...] | None = None
    by_operator: bool = False
    keys: tuple[str, ...] = ()
    records: int = 0
    stored_as: int = 0

    @property
    def permissions(self) -> Permissions:
        """The author's permissions, against which the rollout's records are checked
        until stored.
        """
        tenants = self.author_tenants
        return Permissions(None if tenants is None else frozenset(tenants))

    def piece(self, **changed: object) -> RolloutPiece:
        """Serialize the head record, optionally overriding some attributes."""
        text = self.model_copy(update=changed).model_dump_json(exclude_defaults=True)
        return RolloutPiece(self.id, HEAD_PIECE, zlib.compress(text.encode()))


class Pinned:
    """The records that a rollout writes or deletes.

    Attributes:
        apps: The IDs of the apps whose record or rules change, or `PLATFORM`.
        required_apps: `apps`, plus the apps that the new rules and catalogs send requests to.
        names: The key of the record that claims each label and hostname.
    """

    def __init__(self, change: StateChange) -> None:
        self.change = change
        ids = (app_of_key(key) or app_of_rules_key(key) for key in change)
        self.apps = frozenset(app_id for app_id in ids if app_id is not None)
        isolated_state, _ = ConfigState().with_change(change)
        self.required_apps = self.apps.union(
            *(referenced_apps(isolated_state, key) for key in change)
        )
        self.names = {name: key for key, record in change.items() for name in claims_of(record)}

    def affected_apps(self, desired: ConfigState) -> frozenset[str]:
        """Return `apps`, plus the apps that currently use a policy that changes."""
        return self.apps | apps_with_policies(desired, self.change)

    def merged_with(self, desired: ConfigState) -> StateChange:
        """Return the change merged with each app's current state and access settings."""
        return {
            key: record and with_facts(record, desired.record(key))
            for key, record in self.change.items()
        }


def participates(served: Collection[str], changed: Collection[str] | None) -> bool:
    """Return whether a gateway that serves the given tenants participates in a rollout.

    A remote gateway participates only if every changed record belongs to its tenants. Otherwise, it
    cannot see the rollout or cause it to fail, and it receives the changes when the rollout
    completes.
    """
    return not served or (changed is not None and {*changed} <= {*served})


def keys_for(desired: ConfigState, tenants: Collection[str]) -> Iterator[str]:
    """Yield the record keys of the rollouts that a remote gateway participates in."""
    for rollout, _ in active_rollouts(desired):
        if participates(tenants, rollout.tenants):
            yield piece_key(rollout.id, HEAD_PIECE)
            yield from map(key_of, stored_pieces(desired, rollout.id))


def _rollouts_of_deleted_tenants(desired: ConfigState, change: StateChange) -> StateChange:
    """Delete a tenant's ended rollouts with it, so that a namesake cannot read them.

    Those that have ended since are deleted when the namesake is created.
    """
    deleted = {name for key in change if (name := _former_tenant(desired, key, change[key]))}
    return {
        key: None
        for rollout in (rollouts_in(desired) if deleted else ())
        if not deleted.isdisjoint(rollout.tenants or ())
        and piece_key(rollout.id, FIRST_PINNED_PIECE) not in desired.records
        for number in (HEAD_PIECE, EDIT_PIECE)
        if (key := piece_key(rollout.id, number)) in desired.records and key not in change
    }


def _former_tenant(desired: ConfigState, key: str, record: Record | None) -> str | None:
    """Return the tenant that a write deletes, or whose name it uses again."""
    name = key.partition(".")[2]
    if kind_of(key) == TENANTS and (record is None or is_tenant_deleted(desired, name)):
        return name
    # A tenant needs no record, and then only the marker shows its deletion.
    return name if isinstance(record, DeletedTenant) else None


def pieces_of(rollout_id: str, change: StateChange) -> list[RolloutPiece]:
    """Return the records that pin a change."""
    lines = (
        b"%b %b\n" % (key.encode(), encode(record) if record else b"")
        for key, record in change.items()
    )
    contents = split_content(zlib.compress(b"".join(lines), 1))
    return [
        RolloutPiece(rollout_id, *numbered) for numbered in enumerate(contents, FIRST_PINNED_PIECE)
    ]


def stored_pieces(desired: ConfigState, rollout_id: str) -> Iterator[RolloutPiece]:
    """Yield the pieces that hold a rollout's pinned records. A finished rollout has none."""
    for number in count(FIRST_PINNED_PIECE):
        if not isinstance(piece := desired.record(piece_key(rollout_id, number)), RolloutPiece):
            return
        yield piece


def generation_of(desired: ConfigState, rollout_id: str, number: int = HEAD_PIECE) -> int:
    """Return the generation at which a piece was written, or 0 if it does not exist."""
    stored = desired.stored(piece_key(rollout_id, number))
    return 0 if stored is None else stored.revision + desired.generation_offset


def read_head(piece: RolloutPiece) -> Rollout | None:
    """Return the rollout in a head record, or None if this version cannot read it."""
    return _head(piece)


def rollout_in(desired: ConfigState, rollout_id: str) -> Rollout | None:
    """Return a rollout, or None if it does not exist or this version cannot read it."""
    piece = desired.record(piece_key(rollout_id, HEAD_PIECE))
    return _head(piece) if isinstance(piece, RolloutPiece) else None


def rollouts_in(desired: ConfigState) -> list[Rollout]:
    """Return all rollouts, newest first."""
    rollouts = (
        rollout_in(desired, rollout_id) for rollout_id in _ids(desired.listed(ROLLOUTS), HEAD_PIECE)
    )
    return [rollout for rollout in rollouts if rollout is not None]


def active_rollouts(desired: ConfigState) -> Iterator[tuple[Rollout, Pinned]]:
    """Yield the rollouts that still pin records."""
    ids = _ids(desired.listed(ROLLOUTS), FIRST_PINNED_PIECE)
    for finished in set(_PINNED).difference(ids):
        _PINNED.pop(finished, None)
    for rollout_id in ids:
        rollout = rollout_in(desired, rollout_id)
        pinned = _pinned(rollout_id, tuple(stored_pieces(desired, rollout_id)))
        if rollout is not None and pinned is not None:
            yield rollout, pinned


@lru_cache(4)
def _ids(keys: PersistentMap[str, None], number: int) -> list[str]:
    ids = (key.split(".")[1] for key in keys if key.endswith(f".{number}"))
    return sorted(ids, key=lambda rollout_id: (len(rollout_id), rollout_id), reverse=True)


@lru_cache(MAX_STORED_ROLLOUTS + MAX_ACTIVE)
def _head(piece: RolloutPiece) -> Rollout | None:
    try:
        rollout = Rollout.model_validate_json(decompress(piece.content))
    except ValueError, zlib.error:
        return None
    return rollout if rollout.id == piece.rollout_id else None


_PINNED: dict[str, tuple[tuple[RolloutPiece, ...], Pinned | None]] = {}
"""The decoded records of each active rollout. They can take megabytes, so no others are kept."""


def _pinned(rollout_id: str, pieces: tuple[RolloutPiece, ...]) -> Pinned | None:
    cached = _PINNED.get(rollout_id)
    if cached is None or cached[0] != pieces:
        cached = _PINNED[rollout_id] = pieces, _decode_pinned(pieces)
    return cached[1]


def _decode_pinned(pieces: tuple[RolloutPiece, ...]) -> Pinned | None:
    try:
        lines = decompress(b"".join(piece.content for piece in pieces)).splitlines()
        values = {key.decode(): value for key, value in (line.split(b" ", 1) for line in lines)}
        return Pinned({key: decode(key, value) if value else None for key, value in values.items()})
    except ValueError, zlib.error:
        return None


def decompress(content: bytes) -> bytes:
    """Return the content of pieces. Raises ValueError or zlib.error."""
    inflater = zlib.decompressobj()
    data = inflater.decompress(content, _MAX_BYTES)
    if not inflater.eof:
        raise ValueError("the data is truncated or too large")
    return data
