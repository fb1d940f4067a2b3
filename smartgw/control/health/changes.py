"""Tells all gateways about each change, with its author and its old and new values.

Gateways publish changes on the same NATS subjects as their reports.
"""

from collections.abc import Callable, Sequence
from hashlib import sha256
from typing import Any, Final

from pydantic import ValidationError

from smartgw.base.permissions import Permissions
from smartgw.control.health.events import EventKind, EventLog
from smartgw.control.health.heartbeat import (
    MAX_BYTES,
    Line,
    Name,
    ReportModel,
    UnixTime,
    subject_of,
    verify_message,
)
from smartgw.state.interface import ChangeOwners, RecordVersions
from smartgw_hosts.protocol.identity import PublicKey

CONTEXT: Final = b"smartgw/change/v1"
PLATFORM_AUTHOR: Final = "operator"
"""What a tenant sees instead of the name of an author who does not belong to it."""
MAX_OWNERS: Final = 50


class ReportedChange(ReportModel):
    """A change made through the API.

    Attributes:
        time: Unix seconds.
        request_id: The id of the API request.
        subject: The ids of the changed resources.
        before, after: JSON values without secrets, as in the audit log.
        cut: `before` and `after` were omitted because they were too large.
        generation: None if the change did not write the shared state.
        tenants: The owners of all changed resources. Empty if only the platform may see the change.
        author_tenants: The tenants of the author's token, or None for the platform.
        apps: The first apps that the change concerns.
        policies: The keys of the first policies that it changed.
        summary: What changed, in words that its tenants may read.
        rollout: The ID of the rollout that it is a step of.
        undoes: The generation of the change that it rolls back.
        deleted_tenants: The tenants that it deleted.
        restores: The Unix time of the backup from which it restored the configuration.
    """

    gateway: Name
    cluster: Name
    time: UnixTime
    request_id: Name
    author: Name
    action: Name
    subject: Line
    before: Any = None
    after: Any = None
    cut: bool = False
    generation: int | None = None
    note: Name = ""
    tenants: tuple[str, ...] = ()
    author_tenants: tuple[str, ...] | None = None
    apps: tuple[str, ...] = ()
    policies: tuple[str, ...] = ()
    summary: Line = ""
    rollout: Name = ""
    undoes: int | None = None
    deleted_tenants: tuple[str, ...] = ()
    restores: float | None = None

    @property
    def id(self) -> str:
        """Identifies the change on every gateway. IDs sort by time."""
        digest = sha256(f"{self.request_id} {self.action} {self.subject}".encode())
        return f"{int(self.time * 1_000_000):019}-{digest.hexdigest()[:16]}"

    def with_owners(self, owners: ChangeOwners, author: Permissions) -> ReportedChange:
        """Return the change with the fields that decide who may see it."""
        tenants, scope = owners.only_tenants, author.tenants
        is_small_scope = scope is not None and len(scope) <= MAX_OWNERS
        return self.model_copy(
            update={
                "tenants": tenants if len(tenants) <= MAX_OWNERS else (),
                "author_tenants": tuple(sorted(scope or ())) if is_small_scope else None,
                "apps": tuple(sorted(owners.apps)[:MAX_OWNERS]),
            }
        )

    def seen_by(self, permissions: Permissions) -> ReportedChange | None:
        """Return the change as a caller may see it, or None if it concerns anyone else."""
        if permissions.can_access(None):
            return self
        if not self.tenants or not all(map(permissions.can_access, self.tenants)):
            return None
        if self.author_tenants and all(map(permissions.can_access, self.author_tenants)):
            return self
        return self.model_copy(update={"author": PLATFORM_AUTHOR, "note": ""})

    def encode(self) -> bytes:
        """Encode the change as JSON, omitting `before` and `after` if it is too large to send."""
        data = self.model_dump_json().encode()
        if len(data) <= MAX_BYTES:
            return data
        cut = {"before": None, "after": None, "cut": True}
        return self.model_copy(update=cut).model_dump_json().encode()


def decode(payload: bytes, subject: str, keys: Sequence[PublicKey]) -> ReportedChange | None:
    """Decode and verify a change message, or return None if it is invalid."""
    data = verify_message(CONTEXT, payload, keys)
    try:
        change = None if data is None else ReportedChange.model_validate_json(data)
    except ValidationError:
        return None
    if change is None or subject != subject_of(change.cluster, change.gateway):
        return None
    return change


class ChangeFeed:
    """Distributes the changes of all gateways. The changes feature keeps their history.

    Attributes:
        events: The event log, which also gets an entry for each change.
        annotate: Callbacks that complete a change made on this gateway, given its records.
        on_local_change: Callbacks that get each change made on this gateway.
        publish: Called with the JSON of each change made on this gateway.
        on_change: Callbacks that get each change of any gateway, and its size in bytes.
    """

    def __init__(self) -> None:
        self.events = EventLog()
        self.annotate: list[Callable[[ReportedChange, RecordVersions], ReportedChange]] = []
        self.on_local_change: list[Callable[[ReportedChange], None]] = []
        self.publish: Callable[[bytes], None] = lambda data: None
        self.on_change: list[Callable[[ReportedChange, int], None]] = []

    def record(self, change: ReportedChange, records: RecordVersions | None = None) -> None:
        """Record and publish a change made on this gateway."""
        for annotate in self.annotate:
            change = annotate(change, records or {})
        data = change.encode()
        change = ReportedChange.model_validate_json(data)
        self._notify(change, len(data))
        for callback in self.on_local_change:
            callback(change)
        description = f"{change.action} by {change.author}"
        self.events.record(EventKind.CHANGE, change.subject, description, change.apps)
        self.publish(data)

    def record_remote(self, change: ReportedChange, size: int) -> None:
        """Record a change made on another gateway. `size` is the message size in bytes."""
        self._notify(change, size)
        description = f"{change.action} by {change.author} at {change.gateway}"
        self.events.record(EventKind.REPLICATED_CHANGE, change.subject, description, change.apps)

    def _notify(self, change: ReportedChange, size: int) -> None:
        for callback in self.on_change:
            callback(change, size)
