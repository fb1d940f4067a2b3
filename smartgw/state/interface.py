"""The interface of the shared state for the API, and its errors (contract 7.5, 10.3).

`store.py` implements it.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final, Protocol

from smartgw.base.rights import UNBOUNDED, ServiceRights
from smartgw.state.desired import Desired, StateChange, Stored
from smartgw.state.kinds import Record, kind_at

MAX_CHANGE: Final = 1_000
"""Records that NATS stores as one."""

ChangePlan = Callable[[Desired], StateChange]
ChangeCheck = Callable[[Desired, StateChange], None]
"""Gets the state and a change of it. Raises ChangeRefused to prevent the change."""
Prerequisite = Callable[[Desired, StateChange], StateChange]
"""Gets the state and a change of it. Returns records to store with the change, or before it."""


@dataclass(slots=True)
class Authorship:
    """A call of the API that writes. The bucket keeps this with each of its changes.

    Attributes:
        gateway: where it was made, as `cluster/gateway`.
        generation: that of its last change so far, 0 before any.
        standing: the generations of the records that were already as it wants them.
        tenants: whose records it has written. None among them stands for the platform.
        ended: the call is over. Tasks that it has started write in nobody's name.
        rights: those of its token. The bucket does not keep them.
        assigns_managers: it decides who manages the records that it creates. Otherwise nobody does.
    """

    author: str
    request_id: str
    gateway: str
    note: str = ""
    generation: int = 0
    standing: frozenset[int] = frozenset()
    ended: bool = False
    tenants: set[str | None] = field(default_factory=set)
    rights: ServiceRights = UNBOUNDED
    assigns_managers: bool = False


AUTHORSHIP: Final[ContextVar[Authorship | None]] = ContextVar("authorship", default=None)


def authorship() -> Authorship | None:
    """Return the call of the API that is being answered, or None in the background."""
    found = AUTHORSHIP.get()
    return None if found is None or found.ended else found


@contextmanager
def without_authorship() -> Iterator[None]:
    """Keep writes, and tasks that are started here, from being attributed to the current call."""
    token = AUTHORSHIP.set(None)
    try:
        yield
    finally:
        AUTHORSHIP.reset(token)


def note_standing(desired: Desired, keys: Iterable[str]) -> None:
    """Tell the present call that records need no write. A gateway may still refuse them."""
    if (by := authorship()) is not None:
        found = filter(None, map(desired.stored, keys))
        by.standing |= {stored.revision + desired.lift for stored in found}


@dataclass(frozen=True, slots=True)
class Committed:
    """A stored change. `change` has only the records that were otherwise `before`."""

    generation: int
    before: Desired
    change: StateChange


@dataclass(frozen=True, slots=True)
class PastWrite:
    """A write in the history of the bucket.

    Attributes:
        value: None for a deletion.
        time: Unix seconds.
        replaces: the revision of the record before, 0 without one. None: the writer did not tell.
        place: its number within its change, from 1.
        last: it completes its change. Only such a write tells `by` whom that is.
    """

    key: str
    value: bytes | None
    revision: int
    time: float
    replaces: int | None
    place: int
    last: bool
    by: Authorship | None


class ChangeRefused(Exception):
    """A change is not allowed now. The response has `status`, `reason` and the members `more`."""

    status = 409

    def __init__(self, reason: str, message: str, more: Mapping[str, object] | None = None) -> None:
        super().__init__(message)
        self.reason = reason
        self.more = more or {}


class StateUnavailable(Exception):
    """The change was not stored, or may not have been. The response is 503, with this message.

    `sent`: the change was sent and may still be stored. It is safe to repeat it.
    """

    def __init__(self, reason: str, *, sent: bool = False) -> None:
        super().__init__(reason)
        self.reason = reason
        self.sent = sent


class Conflict(Exception):
    """The record has another revision than the change expected.

    `revision` is its present one, 0 if it does not exist.
    """

    def __init__(self, revision: int) -> None:
        super().__init__(f"the record is at revision {revision}")
        self.revision = revision


class NameTaken(Exception):
    """Another app has a name, which is a label or a hostname (contract 3.3).

    `holder` is that app, or None if the name is reserved or lies below the base domain `base`.
    `key` is that of a record of the holder. It decides which tenants may learn who the holder is.
    """

    def __init__(
        self, name: str, holder: str | None, *, base: str | None = None, key: str = ""
    ) -> None:
        if base is not None:
            why = f"below the base domain {base}: give what stands before that as label"
        else:
            why = "reserved for the gateway" if holder is None else "another app's"
        super().__init__(f"{name} is {why}")
        self.name = name
        self.holder = holder
        self.key = key

    @classmethod
    def by(cls, name: str, key: str) -> "NameTaken":
        """Return the error for a name that the record under a key claims."""
        return cls(name, kind_at(key).claimant(key), key=key)


class DurableState(Protocol):
    """The shared state: reads from memory, writes to the store.

    Each write, deletion and commit must pass the `checks`, so each may raise ChangeRefused.
    """

    checks: list[ChangeCheck]

    @property
    def desired(self) -> Desired:
        """The present state. Reads are cheap, and work without the bus."""
        ...

    @property
    def age(self) -> float | None:
        """The maximum age of `desired` in seconds: 0 while the store is followed, None before the
        first read.
        """
        ...

    def lift(self, lift: int) -> None:
        """Count generations as another gateway does. See `Desired.generation`."""
        ...

    @property
    def bus_time(self) -> float | None:
        """Unix seconds by the clock of the bus, None if that is unknown."""
        ...

    async def changed(self, seconds: float) -> None:
        """Wait until `desired` is another one, at most so long."""
        ...

    async def look(self) -> None:
        """Wait until `desired` includes all earlier writes. Raises StateUnavailable."""
        ...

    async def write(self, record: Record, expect: int | None = None) -> Stored:
        """Store a record, and return it once it is in force here.

        Other gateways have it within 2 s.

        `expect` is the required revision: 0 for a new record, None for any.

        Raises:
            Conflict: the record has another revision, or a newer version of the gateway wrote it.
            NameTaken: its label or one of its hostnames is not free.
            StateUnavailable: it was not stored, or may not have been.
        """
        ...

    async def delete(self, key: str, expect: int | None = None) -> Stored | None:
        """Delete a record. Return the old one, or None.

        `expect` is as in `write`. Raises Conflict, StateUnavailable.
        """
        ...

    async def commit(self, plan: ChangePlan, *, dry_run: bool = False) -> Committed:
        """Store up to `MAX_CHANGE` records as one, and return once this gateway has them.

        `plan` returns the change for a state, or raises an error. It is called again if others
        write first. A `dry_run` makes all checks and stores nothing. Raises the errors of `write`.
        """
        ...

    async def past(self, revision: int, key: str | None = None) -> PastWrite | None:
        """Return the write with a revision, or the first write of `key` from there on.

        Return None if the bucket does not have it any more. Raises StateUnavailable.
        """
        ...
