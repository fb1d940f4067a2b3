"""The basic services of a gateway, on which readiness, health checks and the API are built.

`ApiServices` extends them for the API, and `Context` for features. A service depends only on the
level below its own, and sees features only through a protocol with the hooks that it calls.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Protocol

from smartgw.telemetry.metrics import Family
from smartgw.telemetry.problem import Finding
lazy from smartgw.routing.clusters.view import ClusterView
lazy from smartgw.state.config_state import ConfigState
lazy from smartgw.state.quorum import LostQuorum

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Iterable, Sequence

    from smartgw.control.health.changes import ChangeFeed
    from smartgw.control.health.heartbeat_service import Heartbeat
    from smartgw.control.health.nats_monitor import NatsMonitor
    from smartgw.control.recovery import MemoryRecovery
    from smartgw.control.settings import SettingsResolver
    from smartgw.control.sync.applier import ChangeApplier
    from smartgw.control.workers.data_plane import DataPlane
    from smartgw.proxy.worker.drain import DrainController
    from smartgw.settings.gateway import Settings
    from smartgw.state.service import SyncedState
    from smartgw.state.store import JetStreamStore
    from smartgw.transport.listeners import Listeners
    from smartgw_hosts.nats_client.client import NatsClient
    from smartgw_hosts.tasks import Tasks


class AppLookup(Protocol):
    """Read-only app queries for features that cannot import the apps feature."""

    def ids(self) -> Iterable[str]:
        """Return the ids of all registered apps."""

    def tenant(self, app_id: str) -> str | None:
        """Return the tenant of an app, or None if it is not registered."""

    def uses_foreign_hosts(self, app_id: str) -> bool:
        """Return whether an app's catalog sends requests to another tenant's app."""

    def is_active(self, app_id: str) -> bool:
        """Return whether an app is registered, and neither suspended nor retired."""

    def avoids_bad_hosts(self, app_id: str) -> bool:
        """Return whether an app is registered, and has `avoid_bad_hosts` turned on."""

    def changed_at(self, app_id: str) -> float | None:
        """Return the Unix time of an app's last change, or None if it is not registered."""

    def depends_on_visits(self, app_id: str) -> bool:
        """Return whether an app sleeps or expires when nobody visits it."""

    def may_sleep(self, app_id: str) -> bool:
        """Return whether an app has an idle time, so that its hosts come and go."""

    def expects_hosts(self, app_id: str) -> bool:
        """Return whether an app is active, not temporary, and more than a host's default record."""

    def is_temporary(self, app_id: str) -> bool:
        """Return whether an app was shared from a terminal, so that losing its host is normal."""

    def is_catalog_only(self, app_id: str) -> bool:
        """Return whether an app is reached only as a deployment of a catalog."""

    def owner(self, app_id: str) -> str | None:
        """Return an app's effective owner: a cluster id, "any", or None if it is unknown."""

    def tenant_of(self, app_id: str) -> str:
        """Return the tenant of an app, or "" if the app is not registered."""

    def holder(self, name: str) -> str | None:
        """Return the id of the app that owns a label or hostname, or None."""


class HostSource(Protocol):
    """Supplies the hosts of the routing table."""

    def routed(self) -> Sequence[str]:
        """Return the ids of the announced hosts that the routing table knows to be healthy."""

    def can_serve(self) -> bool:
        """Return whether hosts cached before the restart can serve traffic without NATS."""

    def missing(self) -> Sequence[str]:
        """Return the reasons why no cached hosts can serve traffic."""


class ClusterSource(Protocol):
    """Supplies the list of clusters."""

    @property
    def view(self) -> ClusterView: ...

    def directory_age(self) -> float | None:
        """Return the seconds since the list was confirmed at its origin, or None without a list."""


class StalenessHealth(Protocol):
    """What a stale state means for health and readiness. See `StalenessWatcher`."""

    def missing(self) -> Sequence[str]: ...
    def findings(self) -> Iterable[Finding]: ...
    def with_deadline(self, findings: Iterable[Finding]) -> Iterable[Finding]: ...


class HealthHooks(Protocol):
    """How a `Feature` reports its health and readiness."""

    def findings(self) -> Iterable[Finding]: ...
    async def check(self, now: float) -> Sequence[Finding]: ...
    async def status(self) -> Mapping[str, Any]: ...
    def metrics(self) -> Iterable[Family]: ...
    def missing(self) -> Sequence[str]: ...
    def is_ready_for_handover(self) -> bool: ...


class Services:
    """The settings, the shared state, the connections and the data plane."""

    features: Sequence[HealthHooks] = ()
    settings: Settings
    """The current settings. A change replaces the object, so do not keep a reference."""
    resolver: SettingsResolver
    reloaded: asyncio.Event
    """Set once all services have been started or stopped to match the settings."""
    started_at: float
    tasks: Tasks
    """The background jobs that end before the workers stop. A feature has its own `tasks`."""
    listeners: Listeners
    nats: NatsMonitor
    nats_client: NatsClient
    """The NATS connection on which hosts announce themselves. See `connect` for others."""
    store: JetStreamStore | None = None
    """The store for writing the shared state, or None on a remote gateway."""
    applier: ChangeApplier
    """Applies the shared state and acknowledges changes."""
    staleness: StalenessHealth
    """Decides when the shared state is too stale to admit anyone by."""
    heartbeat: Heartbeat
    """Exchanges reports and queries with the other gateways."""
    recovery: MemoryRecovery
    """Replaces processes whose memory stays full."""
    changes: ChangeFeed
    """The changes of all gateways, and the events of this gateway."""

    # Available once all features have been created.
    shared: SyncedState
    """The source of the shared state."""
    apps: AppLookup
    clusters: ClusterSource
    hosts: HostSource
    drain: DrainController

    # Available once `Feature.load` is called.
    data_plane: DataPlane
    """Serves the traffic, in this process or in workers."""

    def connect(self, purpose: str, on_state: Callable[[bool], None]) -> NatsClient:
        """Return a new NATS connection, which the caller starts and stops.

        Args:
            purpose: appears in the connection's name.
            on_state: called with True after a connect and with False after a disconnect.
        """
        return self.nats.connection(purpose, on_state)

    def lost_quorum(self) -> LostQuorum | None:
        """Return the explanation for operators, if changes are blocked for lack of a quorum."""
        return None if self.store is None else self.store.lost_quorum

    @property
    def is_replaced(self) -> bool:
        """Whether the next process has taken over, so that this one only finishes its requests."""
        return self.drain.final and not self.heartbeat.reporting

    @property
    def view(self) -> ClusterView:
        """The current list of clusters."""
        return self.clusters.view

    @property
    def state(self) -> ConfigState:
        """The latest shared state, including changes that this gateway has rejected."""
        return self.shared.source.state
