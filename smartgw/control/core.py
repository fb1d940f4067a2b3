"""Creates, starts and stops the services that features use."""

import asyncio
import logging
import os
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial

from smartgw.base.os import memory
from smartgw.base.secrets import SECRETS
from smartgw.control.api.access import Admission
from smartgw.control.api.application import Api
from smartgw.control.api.audit import Audit
from smartgw.control.api.authentication import Credentials, Operator
from smartgw.control.api.server import ApiListeners
from smartgw.control.context import Context
from smartgw.control.credential_use import CredentialUse
from smartgw.control.extensions import Extensions
from smartgw.control.feature import Feature
from smartgw.control.handover import Handover, IncomingHandover
from smartgw.control.health.changes import ChangeFeed
from smartgw.control.health.heartbeat_service import Heartbeat
from smartgw.control.health.nats_monitor import NatsMonitor
from smartgw.control.limit_table import open_limit_table
from smartgw.control.monitor import HealthMonitor
from smartgw.control.readiness import ReadinessTracker
from smartgw.control.recovery import MemoryRecovery
from smartgw.control.services import AppLookup, ClusterSource, HostSource
from smartgw.control.settings import SettingsResolver
from smartgw.control.staleness import StalenessWatcher
from smartgw.control.status import GatewayHealth
from smartgw.control.sync.acks import AckTracker
from smartgw.control.sync.applier import ChangeApplier
from smartgw.control.visits import Visits
from smartgw.control.workers.data_plane import DataPlane
from smartgw.control.workers.launcher import Launcher
from smartgw.proxy.auth.jwt import Caller, CredentialRefusal
from smartgw.proxy.worker import topics
from smartgw.proxy.worker.data_plane import ProcessConfig, own_endpoints
from smartgw.proxy.worker.drain import DrainController, DrainStep
from smartgw.settings.gateway import Settings
from smartgw.settings.keys import load_cluster_identity, load_gateway_identity
from smartgw.settings.values import split_host_port
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.interface import ChangeRules
from smartgw.state.quorum import LostQuorum
from smartgw.state.service import SharedState, reserved_names
from smartgw.state.settings import SETTINGS_KEY, stored_settings
from smartgw.telemetry.detect_runtime import detect_runtime
from smartgw.transport.listeners import Listeners, refuse_clients
from smartgw.transport.upstream.dialer import ChallengeFields
from smartgw_hosts.tasks import Tasks

_REFUSE_DELAY_SECONDS = 0.5
_log = logging.getLogger("smartgw.app")


@dataclass(frozen=True, slots=True, kw_only=True)
class Features:
    """The features of a gateway, and what `Core` needs from the core features among them."""

    in_order: Sequence[Feature]
    """All features, in the order in which their hooks are called."""
    apps: AppLookup
    clusters: ClusterSource
    hosts: HostSource
    challenge: ChallengeFields
    change_rules: ChangeRules
    admission: Admission
    verify_api_token: Callable[[str], Caller | CredentialRefusal]
    is_tenant_deleted: Callable[[str], bool]
    must_keep_accepting: Callable[[], bool]


class Core(Context):
    """The implementation of `Context`. `app.SmartGateway` drives its lifecycle.

    Args:
        listeners: The listening sockets, which `stop` closes.
        create_features: Called once the services that do not depend on features exist.
        launcher: Starts the workers.
    """

    features: Sequence[Feature]

    def __init__(
        self,
        settings: Settings,
        listeners: Listeners,
        create_features: Callable[[Context], Features],
        launcher: Launcher,
    ) -> None:
        self.settings = settings
        self.listeners = listeners
        self.started_at = time.time()
        self.tasks = Tasks()
        self._launcher = launcher
        self.changes = ChangeFeed()
        self._refuse_timer: asyncio.TimerHandle | None = None
        self._has_plane = False
        self.resolver = SettingsResolver(settings)
        self._settings_entry: object = None
        self._public_api: str | None = None
        self._reload_due = asyncio.Event()
        self.reloaded = asyncio.Event()
        self.reloaded.set()
        self._create_basic_services(settings)
        features = create_features(self)
        self.features = features.in_order
        self.extensions = Extensions(runtime=detect_runtime())
        for feature in self.features:
            feature.extend(self.extensions)
        self._create_dependent_services(settings, features)

    def _create_basic_services(self, settings: Settings) -> None:
        """Create the services that the constructors of features can use."""
        self.credential_use = CredentialUse(self)
        self.visits = Visits(self, installation=self)
        self.audit = Audit(
            settings.log.audit,
            settings.gateway,
            settings.cluster,
            folder=settings.state.file("audit"),
            on_change=self.changes.record,
        )
        self.applier = ChangeApplier(self, self._apply, self.audit.event)
        self.applier.rejected_settings = lambda: self.resolver.rejected
        self.staleness = StalenessWatcher(self)
        self.recovery = MemoryRecovery(settings.state.dir, self.applier.end_probation)
        self.readiness = ReadinessTracker(self, lambda: self.health.findings())
        self.nats = NatsMonitor(settings)
        self.nats_client = self.connect("discovery", self.readiness.on_nats_state)
        if not settings.state.sources:
            self.shared = SharedState(
                settings,
                create_nats=partial(self.connect, "state"),
                on_change=self.applier.apply,
                on_loaded=self.readiness.update,
                is_disk_full=lambda: self.extensions.is_disk_full(),
            )
            self.store = self.shared.store
        self.heartbeat = Heartbeat(
            settings,
            identity=load_cluster_identity(settings),
            make_client=None if self.store is None else partial(self.connect, "reports"),
            changes=self.changes,
            view=lambda: self.view,
            revision=lambda: self.state.revision,
        )
        self.acks = AckTracker(self.heartbeat, self.applier, self.store, settings.state.bucket)
        self.acks.registered = self._registered_gateways
        self.health = GatewayHealth(self, self.readiness, lambda: self.credentials.findings())
        self.monitor = HealthMonitor(
            self,
            self.health,
            runtime=lambda: self.extensions.runtime,
            is_expected=lambda problem_id: self.extensions.is_expected_problem(problem_id),
        )

    def _create_dependent_services(self, settings: Settings, features: Features) -> None:
        """Create the services that are built from what the features provide."""
        if self.store is not None:
            self.store.rules = features.change_rules
        self.apps = features.apps
        self.clusters = features.clusters
        self.hosts = features.hosts
        self._challenge = features.challenge
        remote_mode = self.extensions.remote_mode
        if remote_mode is not None:
            self.shared = remote_mode.state
        self.drain = DrainController(
            settings.processes,
            self._drain_step,
            self._connections,
            features.must_keep_accepting,
            self.heartbeat.has_substitute,
        )
        self.heartbeat.reporters.append(lambda: {"stopping": self.drain.final})
        self.credentials = Credentials(
            settings.auth,
            Operator(),
            partial(load_gateway_identity, settings),
            verify_api_token=features.verify_api_token,
            is_tenant_deleted=features.is_tenant_deleted,
            stale_since=lambda: self.staleness.stale_since,
        )
        self.api = Api(
            self,
            admission=features.admission,
            authenticate_gateway=self.extensions.remote_gateways.authenticate,
            is_served=None if remote_mode is None else remote_mode.is_served,
        )
        self.api_listeners = ApiListeners(
            self.api,
            self.credentials.operator,
            host=split_host_port(settings.listen.internal)[0],
            state=settings.state.dir,
            timeouts=settings.timeouts,
        )
        self.handover = Handover(self, self.api_listeners, self.features)
        self.api.collect_routes()

    def _registered_gateways(self) -> dict[str, Collection[str]]:
        return {
            **dict.fromkeys(self.machines(), ()),
            **self.extensions.remote_gateways.with_bundles(),
        }

    def lost_quorum(self) -> LostQuorum | None:
        return self.extensions.lost_quorum() or super().lost_quorum()

    async def load(self, incoming: IncomingHandover | None) -> None:
        """Create the data plane, without starting its workers.

        Args:
            incoming: The connection to the running gateway that this process will replace.
        """
        endpoints = own_endpoints(listener.socket for listener in self.listeners.all)
        self.credentials.start()
        api = self._public_api = await self._open_public_api()
        self.handover.limit_table = open_limit_table(self.settings, incoming)
        process = ProcessConfig(
            modules=tuple(feature.data for feature in self.features if feature.data),
            own=endpoints,
            limit_table=self.handover.limit_table,
        )
        plane = self.data_plane = DataPlane(
            self.settings,
            self.listeners.public,
            process,
            self._launcher,
            api,
            challenge=self._challenge,
        )
        self._has_plane = True
        plane.handlers.handle(topics.ISSUER_KEYS, lambda key: self.credentials.issuer_keys(*key))
        plane.local.start()
        # Both processes in a handover have the same name, so only the serving process reports.
        if incoming is not None:
            self.heartbeat.stop_reporting()

    async def restore_state(self) -> None:
        """Apply the shared state that is cached on disk."""
        restored = await self.shared.load()
        with memory.loading():
            self.applier.start(self.tasks, restored)

    async def start(self) -> None:
        """Connect to NATS in the background, and start the workers and the health monitor."""
        self.tasks.when(self._reload_due, self._reload_services, name="settings reload")
        await self.reloaded.wait()
        await self.nats_client.start()
        self.nats.start(self.nats_client, self.store)
        await self.heartbeat.start()
        await self.shared.start()
        await self.staleness.start(self.tasks)
        self.credential_use.start()
        self.visits.start()
        await self.data_plane.start()
        self.monitor.start()
        self.heartbeat.queries.start(self.api.relay.answer)

    async def reload(self, machine: Settings) -> None:
        """Apply the machine's reloaded file, and retry rejected changes."""
        resolver = self.resolver
        needs_restart = resolver.accept_file(machine)
        if resolver.shared is None:
            self._configure(resolver.machine)
        else:
            self._configure(resolver.resolve(self.applier.active_state))
        await self.reloaded.wait()
        self.applier.retry()
        _log.info("configuration reloaded")
        if needs_restart:
            _log.warning(
                "these settings take effect only after a restart: %s", ", ".join(needs_restart)
            )

    def _configure(self, settings: Settings) -> None:
        """Apply settings in one step, so that no request sees a state without its settings."""
        if self.store is not None:
            self.store.reserved = reserved_names(settings)
        self.settings = settings
        logging.getLogger().setLevel(settings.log.level.upper())
        self.drain.configure(settings.processes)
        self.credentials.configure(settings.auth)
        self.api_listeners.configure(settings.timeouts)
        self.readiness.configure()
        for feature in self.features:
            feature.configure()
        self._reload_planes()
        self.reloaded.clear()
        self._reload_due.set()

    def _reload_planes(self) -> None:
        self.data_plane.reload(self.settings, self._public_api)

    async def _reload_services(self) -> None:
        """Start and stop the services that depend on the settings, after each change."""
        # Not retried after an error, because later changes would have to wait for the backoff.
        with self.tasks.guard("settings reload"):
            if (api := await self._open_public_api()) != self._public_api:
                self._public_api = api
                self._reload_planes()
            for feature in self.features:
                await feature.reload()
        if not self._reload_due.is_set():
            self.reloaded.set()

    async def stop_serving(self) -> None:
        """Send the last report to the other gateways, and stop the workers."""
        await self.tasks.close()
        self.applier.release_files()
        await self.staleness.close()
        await self.recovery.close()
        self.readiness.stop()
        if self._refuse_timer is not None:
            self._refuse_timer.cancel()
        await self.heartbeat.stop()
        await self.handover.close()
        if self._has_plane:
            await self.data_plane.stop()
        await self.nats.stop()

    async def stop(self) -> None:
        """Stop the remaining services. The API stops last, so that the status stays available."""
        await self.credential_use.stop()
        await self.visits.stop()
        await self.shared.stop()
        await self.nats_client.stop()
        if self._has_plane:
            await self.data_plane.local.stop()
        if self.handover.limit_table is not None:
            os.close(self.handover.limit_table)
            self.handover.limit_table = None
        await self.api_listeners.close()
        await self.credentials.stop()
        self.audit.close()
        self.listeners.close()

    async def settle(self) -> None:
        """Wait until the latest state is applied in all processes and persisted to disk."""
        await self.reloaded.wait()
        await self.data_plane.wait_applied()
        for feature in self.features:
            await feature.wait_applied()
        await self.shared.wait_until_saved()

    def _apply(self, state: ConfigState, changed: StateDiff) -> None:
        if self.resolver.shared is None:
            self.readiness.on_first_state(len(state.records))
        entry = state.records.get(SETTINGS_KEY)
        secrets = changed.of(SECRETS)
        if (
            self.resolver.shared is None
            or entry != self._settings_entry
            or (secrets and secrets & stored_settings(state).secret_keys)
        ):
            self._configure(self.resolver.resolve(state))
            self._settings_entry = entry
        for feature in self.features:
            feature.apply(state, changed)

    async def _open_public_api(self) -> str | None:
        """Return the path of the API's Unix socket, or None if the gateway has no hostnames."""
        if not self.settings.hostnames:
            return None
        return await self.api_listeners.open_public(control=self.settings.auth.control_on_hostnames)

    async def _drain_step(self, step: DrainStep) -> None:
        if self._refuse_timer is not None:
            self._refuse_timer.cancel()
            self._refuse_timer = None
        _log.info("%s", step.description)
        if self.drain.final:
            self.applier.release_files()
        await self.data_plane.run_drain_step(step)
        if step is DrainStep.RETIRE:
            self.heartbeat.report_soon()  # gateways that stop together must not count on each other
        if step is DrainStep.STOP and not self.drain.final:
            # Refuse new connections once all workers have stopped accepting. The sockets stay open,
            # because another program could otherwise take the addresses before the drain is undone.
            loop = asyncio.get_running_loop()
            self._refuse_timer = loop.call_later(
                _REFUSE_DELAY_SECONDS, refuse_clients, self.listeners.public
            )
        elif step is DrainStep.RELEASE:
            for sock in self.listeners.public:
                sock.close()

    async def _connections(self) -> int:
        await self.data_plane.refresh()
        return self.data_plane.connections
