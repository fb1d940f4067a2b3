"""The composition root: lists the features of a gateway, and runs their lifecycle.

With one worker, this process carries the traffic itself. With several, it controls them (contract
11.1).
"""

import logging
import pkgutil
import time
from collections.abc import Sequence

from smartgw.base.os.listeners import ListeningSocket
from smartgw.base.settings.core import Settings
from smartgw.control.core import Core
from smartgw.control.feature import Feature
from smartgw.control.handover import open_listeners
from smartgw.control.workers.reload import merge
from smartgw.proxy.worker.drain import DrainStep
from smartgw.state import predecessor
from smartgw.state.kinds import register_kinds

FEATURES = (
    "smartgw.features.clusters.feature.ClustersFeature",
    # Keys come before the apps that require them, and apps before the hosts that serve them.
    "smartgw.features.keys.feature.KeysFeature",
    "smartgw.features.apps.feature.AppsFeature",
    "smartgw.features.hosts.feature.HostsFeature",
    "smartgw.features.tunnels.feature.TunnelsFeature",
    "smartgw.features.dns.feature.DnsFeature",
    "smartgw.features.domains.feature.DomainsFeature",
    "smartgw.features.tenants.feature.TenantsFeature",
    "smartgw.features.remote.feature.RemoteFeature",
    "smartgw.features.certificates.feature.CertificatesFeature",
    "smartgw.features.rollouts.feature.RolloutsFeature",
    "smartgw.features.changes.feature.ChangesFeature",
    "smartgw.features.probes.feature.ProbesFeature",
    "smartgw.features.metering.feature.MeteringFeature",
    "smartgw.features.dashboard.feature.DashboardFeature",
)
"""The features, in the order in which their hooks are called."""

_log = logging.getLogger(__name__)


def feature_classes() -> list[type[Feature]]:
    """Import the classes of all features. Nothing is created or started."""
    return [pkgutil.resolve_name(name) for name in FEATURES]


def load_kinds() -> None:
    """Register the record kinds of all features. Call it before reading or writing any record."""
    register_kinds(kind for feature in feature_classes() for kind in feature.kinds)


class SmartGateway:
    """One gateway. Create, `start` and `stop` it in the same event loop.

    Args:
        activated: sockets from the service manager.
        as_json: workers log in JSON.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        activated: Sequence[ListeningSocket] = (),
        as_json: bool = False,
    ) -> None:
        load_kinds()
        self._settings = settings
        self._activated = activated
        self._as_json = as_json
        self._core: Core | None = None

    @property
    def core(self) -> Core:
        """The core services and the features. Available after `start`."""
        assert self._core is not None, "not started"
        return self._core

    async def start(self) -> None:
        """Open the sockets and start serving. NATS may connect later.

        A running gateway that hands over stops after this one knows its hosts.

        Raises:
            OSError: an address or the access log cannot be opened, or the running gateway does not
                hand over.
            EnrollmentError: the enrollment file is invalid.
        """
        classes = feature_classes()
        addresses = [address for cls in classes for address in cls.addresses(self._settings)]
        listeners, taking = await open_listeners(self._settings, self._activated, addresses)
        try:
            core = self._core = Core(self._settings, listeners, classes, as_json=self._as_json)
            if taking is not None:
                with predecessor.running():
                    await self._start_parts(reporting=False)
                    await core.handover.take_over(taking)
            else:
                await self._start_parts(reporting=True)
                await core.api_listeners.open_internal(listeners.internal.socket)
                if self._activated:
                    # Waiting in the service manager's queue is better for clients than a 503.
                    await core.readiness.wait_for(())
                await core.data_plane.order(DrainStep.RESUME)
        finally:
            if taking is not None:
                taking.close()
            if self._core is None:  # `stop` closes the sockets only through the core
                listeners.close()
        core.handover.offer(needed=taking is None)
        if taking is not None:
            _log.info("took over from the generation before")

    async def _start_parts(self, *, reporting: bool) -> None:
        core = self.core
        await core.load(reporting=reporting)
        for feature in core.features:
            await feature.load()
        # The state comes before any host, because it has enrollments and suspends apps.
        await core.restore_state()
        for feature in core.features:
            await feature.start()
        await core.start()
        for feature in core.features:
            feature.started()

    async def reload(self, wanted: Settings) -> None:
        """Apply changed settings, and log the names of those that need a restart.

        Raises:
            EnrollmentError: the enrollment file is invalid, and nothing has changed.
        """
        core = self.core
        settings, kept = merge(core.settings, wanted)
        for feature in core.features:
            feature.prepare_reload(settings)
        await core.configure(settings)
        for feature in core.features:
            await feature.reload()
        await core.reload_planes()
        core.reloads.accept(kept, time.time())
        _log.info("the configuration was read again and is in force")
        if kept:
            _log.warning("in force only after the next start: %s", ", ".join(kept))

    async def stop(self) -> None:
        """Close everything, even after a failed start. Drain first, or requests are lost."""
        core = self._core
        if core is None:
            return
        await core.leaving.stop()
        await core.api_listeners.drained()
        await self._stop_features(first=True)
        await core.stop_serving()
        await self._stop_features(first=False)
        await core.stop()

    async def _stop_features(self, *, first: bool) -> None:
        for feature in reversed(self.core.features):
            if feature.stops_first is first:
                await feature.stop()
