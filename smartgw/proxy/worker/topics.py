"""The typed interface between the control plane and the processes that serve traffic.

The control plane publishes to a `Topic`, and every data plane passes the value to its subscribers.
A worker that starts later is sent the current value of each topic. A `ChannelEvent` is not
retained and may go in either direction, and an `Rpc` has a response. A feature declares its own
topics in its `data` module. Values travel between processes, so they must be picklable.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum, auto
from typing import Any, Final, Protocol

from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.proxy.explain import ExplainRequest
from smartgw.proxy.worker.avoided_hosts import Avoidance
from smartgw.proxy.worker.change_queue import Update
from smartgw.routing.access_config import BudgetGroup
from smartgw.routing.clusters.placement import DrainedApp
from smartgw.routing.clusters.recent_changes import MissedChanges, RecentChanges
from smartgw.routing.clusters.recent_moves import MissedMoves, RecentMoves
from smartgw.routing.clusters.siblings import SiblingTable
from smartgw.routing.clusters.view import ClusterView
from smartgw.routing.host_candidate import HostResult
from smartgw.routing.table import AppUpdate, DomainUpdate, HostUpdate

PART_BYTES: Final = 16_384
_REMOVAL_BYTES: Final = 60


class Stage(IntEnum):
    """The order in which a worker is sent the topics that have changed.

    `IMMEDIATE` values overtake all others and ignore backpressure, so they must be small.
    """

    IMMEDIATE = auto()
    FIRST = auto()
    HOSTS = auto()
    API_KEYS = auto()
    APPS = auto()
    AFTER_APPS = auto()
    COMPLETE = auto()
    LAST = auto()


@dataclass(frozen=True, eq=False)
class ChannelEvent[T]:
    """A one-way message with a value of type `T`. The name must be unique."""

    name: str


@dataclass(frozen=True, eq=False)
class Rpc[T, R]:
    """A request with an argument of type `T` and a response of type `R`."""

    name: str


@dataclass(frozen=True, eq=False)
class Topic[T](ChannelEvent[T]):
    """A value that the control plane publishes. A worker that lags gets only the latest one.

    Attributes:
        acknowledged: Workers confirm each value. See `DataPlane.delivered`.
        in_control_process: The control process's own data plane gets the value too.
    """

    stage: Stage
    acknowledged: bool = False
    in_control_process: bool = False


class DeferredTopic[T](Topic[T]):
    """A topic whose async subscriber runs only once all previously published apps are active.

    Other topics do not wait for it, because they may carry suspensions or key revocations. Await
    `DataPlane.wait_applied` before and after publishing it.
    """


@dataclass(frozen=True, eq=False)
class KeyedTopic[T](Topic[Mapping[str, T | None]]):
    """A table that the control plane publishes. Subscribers get the changes; None removes a key.

    Attributes:
        size: Estimates the pickled size of a value in bytes.
        part_bytes: A message ends after this size, so that a worker can serve requests in between.
    """

    size: Callable[[T], int] = lambda value: 300
    part_bytes: int = PART_BYTES

    def split(
        self, keys: Iterable[str], lookup: Callable[[str], T | None]
    ) -> Iterator[dict[str, T | None]]:
        """Yield the values for these keys in parts, looking up each value only when it
        is needed.
        """
        part: dict[str, T | None] = {}
        total = 0
        for key in keys:
            value = part[key] = lookup(key)
            total += len(key) + (_REMOVAL_BYTES if value is None else self.size(value))
            if total >= self.part_bytes:
                yield part
                part, total = {}, 0
        if part:
            yield part


def merge_into[T](table: dict[str, T], changes: Mapping[str, T | None]) -> None:
    """Apply a keyed topic's changes to a copy of its table."""
    for key, value in changes.items():
        if value is None:
            table.pop(key, None)
        else:
            table[key] = value


def partition[T](changes: Mapping[str, T | None]) -> tuple[list[T], list[str]]:
    """Return the changed values and the removed keys of a keyed topic's changes."""
    changed = [value for value in changes.values() if value is not None]
    return changed, [key for key, value in changes.items() if value is None]


class ControlLink(Protocol):
    """A data plane's connection to the control plane, in this process or another."""

    def notify[T](self, event: ChannelEvent[T], value: T) -> None:
        """Send an event."""

    async def call[T, R](self, call: Rpc[T, R], argument: T) -> R:
        """Send a request and return the response."""


class Handlers:
    """The subscribers and request handlers of one side."""

    def __init__(self) -> None:
        self._by_name: dict[str, list[Callable[[Any], Any]]] = {}

    def subscribe[T](self, event: ChannelEvent[T], subscriber: Callable[[T], object]) -> None:
        """Pass every later value of an event or a topic to a subscriber."""
        self._by_name.setdefault(event.name, []).append(subscriber)

    def handle[T, R](self, call: Rpc[T, R], handler: Callable[[T], Awaitable[R]]) -> None:
        """Set the handler that responds to a call."""
        self._by_name[call.name] = [handler]

    def notify[T](self, event: ChannelEvent[T], value: T) -> None:
        """Pass a value to the subscribers, if there are any."""
        self.dispatch(event.name, value)

    async def call[T, R](self, call: Rpc[T, R], argument: T) -> R:
        """Return the response of a call's handler."""
        response: R = await self.dispatch_async(call.name, argument)
        return response

    def dispatch(self, name: str, value: object) -> None:
        """Pass a value from a channel to the subscribers."""
        for subscriber in self._by_name.get(name, ()):
            subscriber(value)

    async def dispatch_async(self, name: str, value: object) -> Any:
        """Pass a value to the coroutine that handles a call or a deferred topic."""
        (handler,) = self._by_name[name]
        return await handler(value)


def _host_bytes(host: HostUpdate) -> int:
    return 300 + sum(map(len, (*host.apps, *host.granted)))


def _app_bytes(update: Update) -> int:
    names = (*update.hostnames, *update.config.origins) if isinstance(update, AppUpdate) else ()
    rules = None if isinstance(update, DomainUpdate) else update.rules
    return 60 + sum(map(len, (*names, rules or b"")))


# ---- from the control plane ----

ACCESS_STALE: Final = Topic[MissedChanges | None]("access stale", Stage.IMMEDIATE)
"""What is known of the missed changes while the state is too stale to admit anyone by, or None."""
HAS_SIBLINGS: Final = Topic[bool]("has siblings", Stage.IMMEDIATE)
"""Whether the cluster has other gateways."""
IS_ALONE: Final = Topic[bool]("is alone", Stage.IMMEDIATE)
"""Whether no other gateway uses this gateway's Redis. See `CounterSelector.set_alone`."""
MEMORY_ADJUSTMENT: Final = Topic[int]("memory adjustment", Stage.IMMEDIATE, in_control_process=True)
"""See `MemoryLimit.adjustment`."""
CLUSTERS: Final = Topic[ClusterView]("clusters", Stage.FIRST, in_control_process=True)
"""The clusters for new requests."""
SIBLINGS: Final = Topic[SiblingTable]("siblings", Stage.FIRST)
MISSED_MOVES: Final = Topic[MissedMoves]("missed moves", Stage.FIRST)
"""The apps whose writes wait, because the routing table may name a former owner."""
RECENT_MOVES: Final = Topic[RecentMoves]("recent moves", Stage.FIRST)
"""What other gateways are told when they ask which moves they have missed."""
RECENT_CHANGES: Final = Topic[RecentChanges]("recent changes", Stage.FIRST)
"""What other gateways are told when they ask which changes they have missed."""
HOSTS: Final = KeyedTopic[HostUpdate]("hosts", Stage.HOSTS, size=_host_bytes, acknowledged=True)
BUDGET_GROUPS: Final = KeyedTopic[BudgetGroup]("budget groups", Stage.FIRST)
"""Budget groups by `BudgetGroup.id`. They are sent before the keys that name them."""
API_KEYS: Final = KeyedTopic[ApiKey]("api keys", Stage.API_KEYS)
"""API key changes. Open requests that a changed key no longer allows are terminated."""
API_TOKEN_DIGESTS: Final = KeyedTopic[str]("api token digests", Stage.API_KEYS)
"""The ID of each API token by the hex SHA-256 of its secret. Only rate limits use it."""
APPS: Final = KeyedTopic[Update]("apps", Stage.APPS, size=_app_bytes, part_bytes=4_096)
"""Registered apps, domains and the platform's plugins. See `DataPlane.register`."""
APPS_COMMITTED: Final = ChannelEvent[Sequence[Collection[str]]]("apps committed")
"""Sent after the last part of an `APPS` change, with the groups of ids that take
effect together.
"""
COMPLETE: Final = Topic[bool]("complete", Stage.COMPLETE)
"""Whether the control plane knows all apps."""
APPLIED_BARRIER: Final = Topic[None]("applied", Stage.LAST, acknowledged=True)
"""A barrier that a worker acknowledges once everything published earlier is applied."""
EXPLAIN: Final = Rpc[ExplainRequest, dict[str, Any] | None]("explain")
DRAINED_APPS: Final = Rpc[None, dict[str, DrainedApp]]("drained apps")
"""Ends the writes that have outlasted a move's drain, and returns the apps that have none left."""
FAILING_URLS: Final = Rpc[None, list[tuple[str, str]]]("failing URLs")
"""Returns the tenant and URL of each upstream that is ejected or recently refused to connect."""
LOST_HOSTS: Final = Rpc[None, tuple[str, list[str]]]("lost hosts")
"""Returns the replica ID, and the tunneled hosts that are silent or failed to reconnect."""
AVOIDED_HOSTS: Final = Rpc[None, list[Avoidance]]("avoided hosts")
"""Returns the hosts and upstream URLs that requests avoid because of their scores."""
BUSY_HOST_CAUSES: Final = Rpc[None, list[str]]("busy host causes")
"""Returns the client addresses that have recently filled a pool. See `RecentCauses`."""
MEMORY_HOLDERS: Final = Rpc[None, list[str]]("memory holders")
"""Returns the client addresses that have recently lost requests for holding the most memory."""
HOST_REQUESTS: Final = Rpc[str, tuple[int, int]]("host requests")
"""The argument and the result of `Pools.requests_at`."""
HOST_COUNT: Final = Rpc[str, int]("host count")
"""Returns the number of hosts that get an app's requests."""
type PlainBudget = tuple[tuple[str, ...], int, float | None, int]
"""The key, limit, window and units of a `Budget`."""
CHARGE_BUDGETS: Final = Rpc[list[list[PlainBudget]], list[tuple[int, Sequence[int]]]](
    "charge budgets"
)
"""Returns the result of `Meter.charge_raw` for each list of budgets."""

# ---- to the control plane ----

HOST_UNREACHABLE: Final = ChannelEvent[str]("host unreachable")
HOST_RESULT: Final = ChannelEvent[tuple[str, HostResult]]("host result")
"""Carries a worker's replica ID and a result, which the control plane passes on to all workers."""
API_KEY_USED: Final = ChannelEvent[str]("api key used")
"""Carries a key's ID at its first use in a process, and then about once a minute."""
WRITE_REFUSED: Final = ChannelEvent[str]("write refused")
"""Carries the ID of a host whose write guard has responded with 421."""
CLUSTERS_STALE: Final = ChannelEvent[None]("clusters stale")
"""Sent when a host reports a newer cluster list."""
WORKER_EXITED: Final = ChannelEvent[str]("worker exited")
"""Carries the worker's `ProcessConfig.replica_id`. It may be sent more than once."""
ISSUER_KEYS: Final = Rpc[tuple[str, str | None], tuple[bytes | None, bool]]("issuer keys")
"""The arguments and the result of `IssuerSource.issuer_keys`."""
