"""The composition root: creates the gateway's features and manages their lifecycle.

This is the control process. The workers that it supervises serve the traffic.
"""

import logging
from collections.abc import Sequence

from smartgw.control.context import Context
from smartgw.control.core import Core, Features
from smartgw.control.feature import Feature
from smartgw.control.handover import IncomingHandover, open_listeners
from smartgw.control.workers.launcher import Launcher
from smartgw.features.apps.feature import AppsFeature
from smartgw.features.apps.moves.feature import MovesFeature
from smartgw.features.certificates.feature import CertificatesFeature
from smartgw.features.certificates.probes.feature import ProbesFeature
from smartgw.features.change_rules import change_rules
from smartgw.features.changes.api.deletions import Deletions
from smartgw.features.changes.feature import ChangesFeature
from smartgw.features.credentials.feature import CredentialsFeature
from smartgw.features.dashboard.feature import DashboardFeature
from smartgw.features.distribution.feature import DistributionFeature
from smartgw.features.dns.feature import DnsFeature
from smartgw.features.domains.feature import DomainsFeature
from smartgw.features.expiry.feature import ExpiryFeature
from smartgw.features.gateways.clusters.feature import ClustersFeature
from smartgw.features.gateways.feature import GatewaysFeature
from smartgw.features.gateways.listeners.feature import ListenersFeature
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.hosts.labels.feature import LabelsFeature
from smartgw.features.hosts.tunnels.feature import TunnelsFeature
from smartgw.features.kinds import load_kinds
from smartgw.features.models.feature import ModelsFeature
from smartgw.features.remote.feature import RemoteFeature
from smartgw.features.rollouts.feature import RolloutsFeature
from smartgw.features.rollouts.writes import count_rollouts, pending_changes
from smartgw.features.sign_in.feature import SignInFeature, end_link_session, end_sessions_of
from smartgw.features.sleep.feature import SleepFeature
from smartgw.features.status.feature import StatusFeature
from smartgw.features.status.outages.feature import OutagesFeature
from smartgw.features.tenants.feature import StoredTenancy, TenantsFeature
from smartgw.features.traffic.feature import TrafficFeature
from smartgw.features.usage.feature import UsageFeature
from smartgw.features.webhooks.feature import WebhooksFeature
from smartgw.proxy.worker.drain import DrainStep
from smartgw.settings.gateway import Settings
from smartgw.state import predecessor
from smartgw.state.disk.folder import check_format
from smartgw.transport.listeners import ListeningSocket
from smartgw.transport.upstream.dialer import ChallengeFields

FEATURES: Sequence[type[Feature]] = (
    ClustersFeature,
    DistributionFeature,
    # Keys come before the apps that require them, and apps before the hosts that serve them.
    CredentialsFeature,
    AppsFeature,
    HostsFeature,
    TunnelsFeature,
    LabelsFeature,
    DnsFeature,
    DomainsFeature,
    TenantsFeature,
    RemoteFeature,
    MovesFeature,
    CertificatesFeature,
    ListenersFeature,
    RolloutsFeature,
    ChangesFeature,
    ProbesFeature,
    ModelsFeature,
    UsageFeature,
    StatusFeature,
    OutagesFeature,
    SleepFeature,
    ExpiryFeature,
    GatewaysFeature,
    TrafficFeature,
    WebhooksFeature,
    SignInFeature,
    DashboardFeature,
)
"""All features, in the order in which their hooks are called."""

_log = logging.getLogger(__name__)


def create_features(context: Context) -> Features:
    """Create the features, and pass each one what it needs from the others."""
    # The core features, without which no gateway runs. They never receive an optional feature.
    deletions = Deletions()
    clusters = ClustersFeature(context)
    apps = AppsFeature(context, deletions)
    hosts = HostsFeature(
        context,
        deletions,
        tenancy_of=StoredTenancy,
        # A function, because hosts and tunnels need each other.
        has_tunnels=lambda: tunnels.can_serve(),
    )
    tunnels: TunnelsFeature = TunnelsFeature(context, hosts)
    distribution = DistributionFeature(context, tunnels)
    credentials = CredentialsFeature(
        context, hosts, tunnels, distribution, end_sessions_of, end_link_session
    )
    sign_in = SignInFeature(context, credentials)
    # A function, because the tenants feature is built on the zones that it counts.
    dns = DnsFeature(context, free_memory=lambda: tenants.memory.free())
    domains = DomainsFeature(context, dns)
    tenants: TenantsFeature = TenantsFeature(context, hosts, pending_changes, count_rollouts)
    rollouts = RolloutsFeature(context)
    changes = ChangesFeature(
        context, deletions, dns, domains, rollouts, sign_in.end_revived_sessions
    )
    usage = UsageFeature(context)
    core = (
        clusters,
        apps,
        hosts,
        tunnels,
        distribution,
        credentials,
        sign_in,
        dns,
        domains,
        tenants,
        rollouts,
        changes,
        ModelsFeature(context),
        usage,
    )

    # The optional features, which the core reaches only through hooks and `Extensions`.
    certificates = CertificatesFeature(context, dns)
    probes = ProbesFeature(context)
    sleep = SleepFeature(context, hosts, tunnels)
    expiry = ExpiryFeature(context, deletions, changes)
    optional = (
        certificates,
        probes,
        sleep,
        expiry,
        LabelsFeature(context, hosts, tunnels),
        RemoteFeature(context),
        MovesFeature(context),
        ListenersFeature(context),
        StatusFeature(context, hosts, domains, certificates, probes),
        OutagesFeature(context),
        GatewaysFeature(context, hosts, tunnels, certificates),
        TrafficFeature(context, hosts, domains),
        WebhooksFeature(context, sleep.events, expiry.events, usage.budget_events),
        DashboardFeature(context),
    )

    created: dict[type[Feature], Feature] = {
        type(feature): feature for feature in (*core, *optional)
    }
    assert created.keys() == set(FEATURES), "FEATURES and create_features list different features"
    return Features(
        in_order=[created[cls] for cls in FEATURES],
        apps=apps.registered,
        clusters=clusters,
        hosts=hosts.state,
        challenge=ChallengeFields(hosts.notice_for, tunnels.keys_to_pin),
        change_rules=change_rules(context, apps, hosts, tenants),
        admission=tenants.admission,
        verify_api_token=credentials.verify_api_token,
        is_tenant_deleted=tenants.is_deleted,
        must_keep_accepting=dns.must_keep_accepting,
    )


class SmartGateway:
    """A gateway instance. Create, `start` and `stop` it in the same event loop.

    Args:
        launcher: Starts the workers.
        activated: Sockets inherited from the service manager (socket activation).
        require_ready: Whether a handover fails if it would replace a ready gateway with one that
            is not ready.
    """

    def __init__(
        self,
        settings: Settings,
        launcher: Launcher,
        *,
        activated: Sequence[ListeningSocket] = (),
        require_ready: bool = False,
    ) -> None:
        load_kinds()
        self._settings = settings
        self._activated = activated
        self._launcher = launcher
        self._require_ready = require_ready
        self._core: Core | None = None

    @property
    def core(self) -> Core:
        """The core services and the features. Available after `start`."""
        assert self._core is not None, "not started"
        return self._core

    async def start(self) -> None:
        """Open the sockets and start serving, without waiting for NATS to connect.

        During a handover, the old gateway stops only after this gateway has discovered the hosts.

        Raises:
            OSError: An address, `state.dir` or the access log is unusable, or the handover failed.
        """
        if self._settings.state.dir is not None:
            check_format(self._settings.state.dir)
        addresses = [address for cls in FEATURES for address in cls.addresses(self._settings)]
        listeners, incoming = await open_listeners(self._settings, self._activated, addresses)
        try:
            core = self._core = Core(self._settings, listeners, create_features, self._launcher)
            if incoming is not None:
                with predecessor.running():
                    await self._start_components(incoming)
                    await core.handover.accept_handover(incoming, require_ready=self._require_ready)
            else:
                await self._start_components(incoming=None)
                await core.api_listeners.open_internal(listeners.internal.socket)
                if self._activated:
                    # Waiting in the service manager's queue is better for clients than a 503.
                    await core.readiness.wait_for(())
                await core.data_plane.run_drain_step(DrainStep.RESUME)
        finally:
            if incoming is not None:
                incoming.close()
            if self._core is None:  # `stop` closes the sockets only through the core
                listeners.close()
        core.handover.offer(needed=incoming is None)
        if incoming is not None:
            _log.info("took over from the previous gateway process")

    async def _start_components(self, incoming: IncomingHandover | None) -> None:
        core = self.core
        await core.load(incoming)
        for feature in core.features:
            await feature.load()
        # Restore the state before any host joins, because it holds enrollments and app suspensions.
        await core.restore_state()
        for feature in core.features:
            await feature.start()
        await core.start()
        for feature in core.features:
            feature.started()

    async def reload(self, new_settings: Settings) -> None:
        """Apply changed settings, and log the settings that require a restart."""
        await self.core.reload(new_settings)

    async def stop(self) -> None:
        """Shut down, even after a failed start. Drain first to avoid dropping requests."""
        core = self._core
        if core is None:
            return
        await core.drain.tasks.stop()
        await core.api_listeners.drained()
        await self._stop_features(first=True)
        await core.stop_serving()
        await self._stop_features(first=False)
        await core.stop()

    async def _stop_features(self, *, first: bool) -> None:
        for feature in reversed(self.core.features):
            if feature.stops_first is first:
                await feature.tasks.close()
                await feature.stop()
