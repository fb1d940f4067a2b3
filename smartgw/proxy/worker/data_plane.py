"""The data path of one process: listeners, routes, pools and the access log.

The gateway controls it directly (`app.py`), or over a channel (`worker.py`).
"""

import asyncio
import socket
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from smartgw.base.identity import identity_of, own_identity
from smartgw.base.os import memory
from smartgw.base.os.executor import BackgroundExecutor
from smartgw.base.os.listeners import EDGE, HTTP, HTTPS, LINKS, TRUSTED, ListeningSocket
from smartgw.base.settings.load import Settings
from smartgw.base.telemetry.counters import Counters
from smartgw.base.telemetry.problem import PartFault
from smartgw.base.vault import make_vault
from smartgw.features.metering.data.response_keys import load_response_keys
from smartgw.features.probes.data.answer import answer_probe
from smartgw.features.probes.data.nonce import ProbedGateway
from smartgw.proxy.access_log import AccessLog
from smartgw.proxy.app_rules import platform_plugins
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.proxy.explain import Explanation, Question
from smartgw.proxy.limits.meter import Meter
from smartgw.proxy.limits.redis_discovery import store_places
from smartgw.proxy.limits.shared_counters import SharedCounters
from smartgw.proxy.proxy import Proxy
from smartgw.proxy.worker.change_queue import SLICE_SECONDS, ChangeQueue, Update
from smartgw.proxy.worker.drain import DrainStep
from smartgw.routing.canary import Trial
from smartgw.routing.clusters.forward_tokens import Keyring
from smartgw.routing.clusters.view import ClusterView
from smartgw.routing.policy import AppState
from smartgw.routing.rules.document import OtherUrls
from smartgw.routing.snapshot import HostEntry, Snapshot, VirtualHost
from smartgw.routing.table import (
    AppUpdate,
    DomainUpdate,
    HostUpdate,
    PlatformUpdate,
    RoutingTable,
)
from smartgw.routing.tunnels import HANDOVER_SECONDS, TUNNEL, TunnelPlace
from smartgw.state.desired import Desired
from smartgw.transport import peer_tls as certificate
from smartgw.transport.downstream.http1_server import Http1Downstream
from smartgw.transport.downstream.links import LinkServer
from smartgw.transport.downstream.listener import Listener
from smartgw.transport.downstream.proxy_protocol import Make, ProxyPreface
from smartgw.transport.timeouts import Deadlines
from smartgw.transport.upstream.dialler import UNIX
from smartgw.transport.upstream.peer_pool import PeerLinks
from smartgw.transport.upstream.peer_resolver import GatewayResolver
from smartgw.transport.upstream.pool import HostPool, Pools, probe_after
from smartgw_hosts.http.heads import Bounds

if TYPE_CHECKING:
    from smartgw.features.certificates.data.store import Https
    from smartgw.features.rollouts.data.split import TrialTable
    from smartgw.features.tunnels.data.accept import TunnelControl, Tunnels
    from smartgw.proxy.auth.token_cache import IssuerSource
    from smartgw.proxy.tracer import Tracer
    from smartgw.transport.upstream.url_checks import UrlChecks
    from smartgw.transport.upstream.url_pool import UrlPools
    from smartgw_certs.choice import Certificate
    from smartgw_certs.pending import PendingOrder

POLL_SECONDS = 0.005
"""Between two looks whether a change has come into force."""
Endpoints = frozenset[tuple[str, int]]

_FIRST_SLICE = 0.01
"""Seconds of work on the first state between two iterations of the event loop."""
_MANY_HOSTS = 8
"""While so many hosts wait, the garbage collector is kept off the table."""


@dataclass
class _Generation:
    """A state, and what has changed in it. See `LocalDataPlane.register`."""

    desired: Desired
    apps: set[str] = field(default_factory=set)
    linked: list[Collection[str]] = field(default_factory=list)


class LocalDataPlane:
    """The data path. Create it in its loop, `start` it, pass hosts and apps, then `accept`.

    Args:
        listeners: sockets for clients, closed in a final drain.
        own: addresses of gateways, which are never dialled as hosts (2.5).
        api: path of the API's Unix socket, or None.
        on_suspect: called with the id of a host that could not be reached.
        on_stale: called when a host knows a newer list of clusters (4.8).
        place_id: names this process to hosts that dial it.
        control: decides about their openings. Without it none can dial.
        issuers: knows the keys of issuers of tokens.
    """

    def __init__(
        self,
        settings: Settings,
        listeners: Sequence[ListeningSocket],
        own: Endpoints,
        api: str | None,
        on_suspect: Callable[[str], None],
        on_stale: Callable[[], None],
        place_id: str = "",
        control: "TunnelControl | None" = None,
        issuers: "IssuerSource | None" = None,
    ) -> None:
        loop = asyncio.get_running_loop()
        self.counters = Counters()
        self.log = AccessLog(settings.log.access)
        self._bounds = Bounds()
        self._watch = Deadlines(loop, _shortest(settings))
        self.pools = Pools(settings, loop, self._watch, self._bounds, on_suspect)
        self.pools.make_pool = _pool_of
        self.pools.link_url = lambda host: self._url_pools().link(host)
        self._urls: UrlPools | None = None
        self._checks: UrlChecks | None = None
        self._own = own
        self.pools.dialler.avoid(own, frozenset())
        self._proxy = Proxy(settings, self.pools, self.counters, self.log)
        if control is not None:
            self._proxy.open_tunnel = lambda exchange: self._own_tunnels(control).open(exchange)
        self._callers = self._proxy.filters.callers
        self._callers.source = issuers
        self._tunnels: Tunnels | None = None
        self._place_id = place_id
        self._places: Sequence[TunnelPlace] = ()
        self._router = self._proxy.router
        self._router.own_vhost = _own_vhost(api)
        self._router.ask_for_clusters = on_stale
        self.pools.handler = self._proxy
        self._listening = Listener(settings, self._proxy, loop, self._watch, self._bounds)
        self._settings = settings
        self._cluster = settings.cluster
        self._identity = identity_of(settings)
        self._proxy.filters.catalogues.identity = self._identity or own_identity(settings)
        self._proxy.filters.responses.keys = load_response_keys(settings)
        self._ring: Keyring | None = None
        self.links = self._router.peers = PeerLinks(self.pools)
        self._https = self._make_https(settings) if settings.listen.https else None
        self._tracer = self._make_tracer(settings) if settings.traces.url else None
        self._whereabouts = GatewayResolver(
            lambda endpoints: self.pools.dialler.avoid(self._own, endpoints),
            self.pools.dialler.peers,
        )
        self._table = RoutingTable(
            settings.base_domains,
            settings.hostnames,
            # Which of them are suspended is not known yet where there is a state to be read.
            announced=not settings.state.bucket,
        )
        self._vault = make_vault(settings)
        # A gateway apart cannot tell an unregistered app from a closed one of another tenant.
        self._announced = settings.apps == "announced" and not settings.state.sources
        self.changes = ChangeQueue(self, self._table, self._vault, loaded=not settings.state.bucket)
        self._trials: dict[str, TrialTable] = {}
        self._due: _Generation | None = None
        self._staging: _Generation | None = None
        self._settling = memory.Settling()
        self._registering: asyncio.TimerHandle | None = None
        self._stepping: asyncio.TimerHandle | None = None
        self._rebuilding = memory.Rebuilding(time.monotonic())
        self._aside = BackgroundExecutor()
        self._apps: Collection[str] = ()
        self._complete = False
        self._listeners = listeners
        self._platform = self._proxy.filters.platform
        self._bound(settings)
        self._publish(self._table.snapshot)

    def start(self) -> None:
        """Start the timeouts, the access log and the connection to the store.

        Raises OSError if the log or a file of the store cannot be opened.
        """
        self.log.start()
        self._watch.start()
        settings, places = self._settings, store_places(self._settings)
        store = None
        if places is not None:
            budget, term = settings.store.budget, settings.rates.window
            store = SharedCounters(
                places, settings.cluster, budget, term, self.counters, settings.store.tenant_keys
            )
        self._proxy.limits.start(store)
        if self._https is not None:
            self._https.start()
        if self._tracer is not None:
            self._tracer.start()
        memory.keep_for_traffic()

    @property
    def meter(self) -> Meter:
        """Charges budgets together with the data path (contract 6.6)."""
        return self._proxy.limits.meter

    async def accept(self) -> None:
        """Start to accept clients."""
        listening = self._listening
        if listening.accepting:
            return
        # So that nobody is counted apart for the milliseconds that it takes.
        await self._proxy.limits.store_tried()
        await listening.listen(self._sockets(HTTP), self._protocols(b"http", Http1Downstream))
        if self._https is not None:
            make = self._protocols(b"https", self._https.server.protocol)
            await listening.listen(self._sockets(HTTPS), make)
        await listening.listen(self._sockets(EDGE), self._from_edge)
        await listening.listen(self._sockets(TRUSTED), self._from_inside)
        links = self._sockets(LINKS)
        if links and self._identity is not None:
            context = certificate.receiving(self._identity, self._cluster)
            await listening.listen(links, LinkServer(listening, context).protocol)

    def _make_https(self, settings: Settings) -> "Https":
        # Late, for it takes memory that others need not spend.
        from smartgw.features.certificates.data.store import Https

        return Https(settings, self._listening, self._proxy)

    def _from_edge(self) -> asyncio.Protocol:
        """Return the protocol for a connection from an edge of the operator's own."""
        connection = Http1Downstream(self._listening, b"http")
        connection.client_address.edge = self._settings.listen.edge_networks
        return connection

    def _from_inside(self) -> asyncio.Protocol:
        """Return the protocol for a connection from a caller inside the platform."""
        connection = Http1Downstream(self._listening, b"http")
        connection.client_address.inside = True
        return connection

    def _make_tracer(self, settings: Settings) -> "Tracer":
        # Late, for most gateways have none.
        from smartgw.proxy.tracer import Tracer

        tracer = Tracer(settings)
        self._proxy.filters.trace_by(tracer)
        return tracer

    def _sockets(self, name: str) -> list[socket.socket]:
        return [one.socket for one in self._listeners if one.name == name]

    def _protocols(self, scheme: bytes, make: Make) -> Callable[[], asyncio.Protocol]:
        """Return the factory of protocols for client connections."""
        listening = self._listening
        if self._settings.listen.proxy_protocol:
            return lambda: ProxyPreface(listening, scheme, make)
        return lambda: make(listening, scheme, None, False)

    def certify(self, records: Path, changes: "Mapping[str, PendingOrder | None]") -> None:
        """Serve the gateways' own certificates. See `Https.serve`."""
        if self._https is not None:
            self._https.serve(records, changes)

    @property
    def brought(self) -> "Sequence[Certificate]":
        """The operator's certificates."""
        return () if self._https is None else self._https.brought

    def fingerprint(self, hostname: str) -> str | None:
        """See `Https.fingerprint`."""
        return None if self._https is None else self._https.fingerprint(hostname)

    def answer_probes(self, gateway: ProbedGateway) -> None:
        """Set which probes are answered, and with what (16.18)."""
        self._proxy.answer_probe = partial(answer_probe, gateway)

    def faults(self) -> "Iterable[PartFault]":
        """Return what is wrong now."""
        return () if self._https is None else self._https.faults()

    # ---- the table ----

    @property
    def snapshot(self) -> Snapshot:
        """The present routing table."""
        return self._router.snapshot

    @property
    def loaded(self) -> bool:
        """Whether the routing table has had a complete state. Later changes do not reset it."""
        return self.changes.loaded

    @property
    def settled(self) -> bool:
        """Whether all known registered apps are in the routing table."""
        return self.loaded and self._registering is None and self.changes.idle

    async def in_force(self) -> None:
        """Wait until requests go by all that was registered so far, but not for later changes."""
        unsubmitted = (self._staging is not None) + (self._due is not None)
        sequence = self.changes.next_sequence - 1 + unsubmitted
        while not (self.loaded and self.changes.has_published(sequence)):  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)

    @property
    def filling(self) -> bool:
        """Whether the routing table still lacks some apps of hosts that have joined."""
        return self._table.filling

    def write_out(self) -> None:
        """Flush all pending writes before other work."""
        self._proxy.flush_queue.end()

    def apply(self, updates: Sequence[HostUpdate], removed: Sequence[str]) -> None:
        """Apply changed and removed hosts. They lose requests at once, and gain them in steps."""
        self.write_out()
        self._publish(self._table.apply(updates, removed))
        for host_id in removed:
            # Nobody will hear of it any more, not even that it lost its enrolment (1.4).
            self.pools.follow(host_id, None, cut=True)
        for host in updates:
            self.pools.dialler.learn(host)
            self.pools.follow(host.host_id, self._table.entry(host.host_id), host.cut)
            self.pools.restrict(host.host_id, host.may_carry)
            if host.unresponsive:
                self.pools.move_reads(host.host_id)

    def declare(self, apps: Collection[str], complete: bool) -> None:
        """Set the apps that exist without an announcement."""
        self._apps = apps
        self._complete = complete
        # What is being taken in is not unknown.
        caught_up = self.snapshot.complete or (self._registering is None and self.changes.idle)
        self._publish(self._table.declare(apps, complete and caught_up))

    def register(
        self, desired: Desired, apps: Collection[str], linked: Sequence[Collection[str]] = ()
    ) -> None:
        """Apply changed and removed registered apps.

        Many are processed in steps, with requests between them. The apps of one tenant take effect
        together, and so does each group in `linked`. With a shared state, no app is served before
        the first call, even if `apps` is empty.
        """
        due = self._due = self._due or _Generation(desired)
        due.desired = desired
        due.apps.update(apps)
        due.linked += linked
        if self._registering is None:
            self._stage_slice()

    def _stage_slice(self) -> None:
        """Pass a part of the oldest generation to the queue. Later writes go into the next one."""
        self._registering = None
        self.write_out()
        if self._staging is None:
            self._staging = self._due
            self._due = None
        generation = self._staging
        assert generation is not None
        # Before anything is in force nobody can be held up.
        first = not self.loaded
        end = time.monotonic() + (_FIRST_SLICE if first else SLICE_SECONDS)
        while generation.apps and time.monotonic() < end:
            app_id = generation.apps.pop()
            self.changes.stage({app_id: generation.desired.update(app_id)})
        if not generation.apps:
            self._staging = None
            self.changes.submit(generation.linked)
        if self._staging is not None or self._due is not None:
            loop = asyncio.get_running_loop()
            self._registering = loop.call_later(0 if first else SLICE_SECONDS, self._stage_slice)

    def force_suspended(self, app_ids: Collection[str], *, forced: bool) -> None:
        """See `ChangeTarget`."""
        self._publish(self._table.force_suspended(app_ids, forced=forced))
        for app_id in app_ids:
            self._watch_app(app_id)

    def take_apps(self, updates: Sequence[Update], gone: Sequence[str]) -> None:
        """Process updates whose rules are compiled. They take effect with `publish_apps`."""
        self.write_out()
        known: list[AppUpdate | DomainUpdate] = []
        for update in updates:
            if isinstance(update, PlatformUpdate):
                self._platform = platform_plugins(update, self._vault)
            else:
                known.append(update)
        self._table.register(known, gone)
        for app_id in (*(one.app_id for one in known if isinstance(one, AppUpdate)), *gone):
            self._watch_app(app_id)
        self._settling.note(len(updates) + len(gone))

    async def follow_trials(self, trials: Sequence[Trial]) -> None:
        """Give the new rules of rollouts to their shares of callers. One call at a time."""
        # Late, for most gateways never see a rollout.
        from smartgw.features.rollouts.data.split import SideChooser, TrialTable

        before, table, filters = self._trials, self._table, self._proxy.filters
        made = [
            await self._aside.run(
                TrialTable, trial, table, before.get(trial.rollout_id), self._vault
            )
            for trial in trials
        ]
        self._trials = {one.trial.rollout_id: one for one in made}
        chooser = SideChooser(made, table, filters, self.log.count_side)
        filters.side_of = chooser.choose if made else None
        for rollout_id, one in (before | self._trials).items():
            for app_id, app in one.apps.items():
                running = rollout_id in self._trials
                self._watch_urls(_trial_watcher(app_id, rollout_id), app if running else None)

    def follow_keys(self, desired: Desired, key_ids: Iterable[str]) -> None:
        """Apply changed and removed API keys."""
        self.take_keys({key_id: desired.api_key(key_id) for key_id in key_ids})

    def take_keys(self, changes: Mapping[str, ApiKey | None]) -> None:
        """Apply changed and removed API keys. Requests that they no longer allow end (14.5)."""
        self._callers.take_keys(changes)

    def doubt_access(self, stale: bool) -> None:
        """Say whether it is too long ago that anyone knew who may call (14.21)."""
        self._callers.stale = stale

    def _watch_app(self, app_id: str) -> None:
        """Update the URL checks of an app's current rules, and of its rules in rollouts."""
        self._watch_urls(app_id, self._table.registration(app_id))
        for rollout_id, trial in self._trials.items():
            if app_id in trial.apps:
                self._watch_urls(_trial_watcher(app_id, rollout_id), trial.apps[app_id])

    def _watch_urls(self, watcher: str, app: AppUpdate | None) -> None:
        """Check the URLs that an app's rules ask for, unless the app is not served (15.10)."""
        if app is None or app.policy.rules is None or not self._is_served(app):
            if self._checks is not None:
                self._checks.unwatch(watcher)
            return
        upstreams = app.policy.rules.upstreams.values()
        checked = [one for one in upstreams if isinstance(one, OtherUrls) and one.check]
        if self._checks is None and checked:
            # Imported late, because few apps have URL checks.
            from smartgw.transport.upstream.url_checks import UrlChecks

            self._checks = UrlChecks(self.pools, self._url_pools())
        if self._checks is not None:
            self._checks.watch(watcher, app.tenant, app.policy.networks, checked)

    def _is_served(self, app: AppUpdate) -> bool:
        return app.policy.state is AppState.ACTIVE and not self._table.is_suspended(app.app_id)

    def _url_pools(self) -> "UrlPools":
        if self._urls is None:
            # Late, for few apps have rules with addresses.
            from smartgw.transport.upstream.url_pool import UrlPools

            self._urls = UrlPools(self.pools)
        return self._urls

    def _own_tunnels(self, control: "TunnelControl") -> "Tunnels":
        if self._tunnels is None:
            # Late, for most gateways have no host that dials them.
            from smartgw.features.tunnels.data.accept import Tunnels

            self._tunnels = Tunnels(
                self._settings,
                self._proxy,
                self.pools,
                self._bounds,
                self._place_id,
                self._places,
                control,
                self._listening.step_aside,
            )
            self._tunnels.follow_keys(self._router.view.own_keys)
        return self._tunnels

    def tell_places(self, places: Sequence[TunnelPlace]) -> None:
        """Tell the hosts that have tunnels which processes need some."""
        self._places = places
        if self._tunnels is not None:
            self._tunnels.follow(places)

    def expect_tunnels(self) -> None:
        """Let requests wait longer for each host's first tunnel, because a handover begins."""
        self.pools.tunnels_due = self.pools.loop.time() + HANDOVER_SECONDS

    def publish_apps(self) -> None:
        """Activate all updates from `take_apps`."""
        self._proxy.filters.platform = self._platform
        snapshot = self._table.publish()
        replaced, self._table.replaced = self._table.replaced, []
        memory.let_go(replaced)
        if self._announced:
            snapshot = self._table.admit()
        if self._complete and not snapshot.complete:
            snapshot = self._table.declare(self._apps, True)
        self._publish(snapshot)

    def follow_clusters(self, view: ClusterView) -> None:
        """Set the clusters for new requests (4.6)."""
        self._router.view = view
        self._whereabouts.follow(view)
        if self._tunnels is not None:
            self._tunnels.follow_keys(view.own_keys)
        if self._identity is not None:
            self._ring = Keyring(self._cluster, (self._identity,), view.keys, self._ring)
            self._listening.follow(self._ring)
            self.links.follow(view, self._ring)

    def _publish(self, snapshot: Snapshot) -> None:
        self._router.snapshot = snapshot
        if self._table.behind and self._stepping is None:
            pause = SLICE_SECONDS if self._listening.accepting else 0
            self._stepping = asyncio.get_running_loop().call_later(pause, self._step)

    def _step(self) -> None:
        self._stepping = None
        self.write_out()
        self._publish(self._table.step())
        much_left = self._table.waiting >= _MANY_HOSTS
        self._rebuilding.note(len(self.snapshot.apps), time.monotonic(), much_left=much_left)

    async def explain(self, question: Question) -> dict[str, Any] | None:
        """Explain how a request would be routed (contract 10.4)."""
        now = asyncio.get_running_loop().time()
        client = Http1Downstream(self._listening, b"http", question.client)
        patience = self._listening.deadlines.response_head
        made = Explanation(self._proxy, client, self._bounds, patience, question, now)
        found = made.make()
        if made.priced is not None:
            made.say_left(await self._proxy.filters.calls.look(*made.priced))
        return found

    # ---- settings and the end ----

    def reload(self, settings: Settings, api: str | None) -> None:
        """Apply settings to new requests."""
        self._settings = settings
        self._bound(settings)
        if self._tunnels is not None:
            self._tunnels.configure(settings)
        self._watch.configure(_shortest(settings))
        self.pools.configure(settings)
        self._proxy.configure(settings)
        self._router.own_vhost = _own_vhost(api)
        self._listening.configure(settings)
        if self._https is not None:
            self._https.configure(settings)
        self._publish(self._table.rename(settings.base_domains, settings.hostnames))
        self.log.reopen()

    async def order(self, step: DrainStep) -> None:
        """Run one step of a drain."""
        listening = self._listening
        match step:
            case DrainStep.RETIRE:
                listening.retiring = True
            case DrainStep.STOP:
                listening.unlisten()
            case DrainStep.RELEASE:
                for listener in self._listeners:
                    listener.close()
            case DrainStep.SEND_AWAY:
                listening.send_away()
            case DrainStep.CUT_SHORT:
                listening.cut_short()
            case DrainStep.CUT:
                listening.cut()
            case DrainStep.RESUME:
                listening.retiring = False
                await self.accept()

    async def stop(self) -> None:
        """Abort everything that is still in progress."""
        self.changes.stop()
        for work in (self._registering, self._stepping):
            if work is not None:
                work.cancel()
        self._listening.close()
        if self._https is not None:
            await self._https.stop()
        if self._tracer is not None:
            await self._tracer.stop()
        if self._tunnels is not None:
            await self._tunnels.stop()
        self.links.close()
        await self._whereabouts.stop()
        if self._checks is not None:
            self._checks.close()
        if self._urls is not None:
            self._urls.close()
        await self.pools.close()
        self._watch.stop()
        await self._proxy.filters.plugins.stop()
        await self._callers.stop()
        await self._proxy.limits.stop()
        await self.log.stop()

    def _bound(self, settings: Settings) -> None:
        # One object that all connections look at.
        limits, bounds = settings.limits, self._bounds
        bounds.head = limits.head_bytes
        bounds.fields = limits.fields
        bounds.field_line = limits.field_line_bytes
        bounds.target = limits.target_bytes


def _trial_watcher(app_id: str, rollout_id: str) -> str:
    return f"{app_id}\0{rollout_id}"


def _pool_of(pools: Pools, host: HostEntry) -> HostPool:
    """Return the connection pool for a host."""
    if host.address == TUNNEL:
        from smartgw.transport.upstream.tunnel_pool import TunnelPool

        return TunnelPool(pools, host)
    if not host.http2:
        return HostPool(pools, host)
    # Late, for most gateways have no such host.
    from smartgw.transport.upstream.http2_pool import Http2HostPool

    return Http2HostPool(pools, host)


def _own_vhost(api: str | None) -> VirtualHost | None:
    return (
        None
        if api is None
        else VirtualHost("", (HostEntry("api", UNIX + api, key=None, weight=1),))
    )


def _shortest(settings: Settings) -> float:
    deadlines = settings.deadlines
    return min(
        deadlines.head,
        deadlines.request_body,
        deadlines.keepalive,
        deadlines.response_head,
        deadlines.response_body,
        deadlines.websocket,
        deadlines.linger,
        settings.upstream.idle,
        probe_after(settings),
    )


def own_endpoints(sockets: Iterable[socket.socket]) -> Endpoints:
    """Return the IP addresses and ports of listening TCP sockets."""
    return frozenset(
        (sock.getsockname()[0], sock.getsockname()[1])
        for sock in sockets
        if sock.family in (socket.AF_INET, socket.AF_INET6)
    )
