"""Drives a `Router` with scripted events, without a proxy, sockets or an event loop."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property, partial
from types import SimpleNamespace
from typing import Any

from smartgw.base.errors import Reason
from smartgw.base.persistent_map import PersistentMap
from smartgw.proxy.targets import Targets
from smartgw.proxy.worker.table_updater import TableUpdater
from smartgw.proxy.worker.topics import MISSED_MOVES, Handlers
from smartgw.routing.app_config import AppConfig, Sticky, StickyBy
from smartgw.routing.clusters.forward_tokens import ForwardToken
from smartgw.routing.clusters.recent_moves import MissedMoves
from smartgw.routing.clusters.siblings import SiblingTable
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.routing.snapshot import HostEntry, Snapshot, VirtualHost
from smartgw.routing.table import AppUpdate
from smartgw.settings.gateway import Settings
from smartgw.telemetry.counters import Counters
from smartgw.telemetry.labels import TokenKind
from smartgw.transport import headers
from smartgw.transport.exchange import (
    PENDING_LIMIT,
    ConnectionPool,
    Exchange,
    ResponseState,
    Sent,
    placeholder_request,
)
from smartgw_hosts.http.heads import ResponseHead
from smartgw_hosts.ownership.clusters import parse
from tests.support.clients.raw_peer import entry, list_text

TIMEOUT = 30.0
_CLUSTERS = parse(list_text(*(entry(f"c{n}", f"http://127.0.0.1:{n}") for n in (1, 2, 3))))
_STREAM: Any = SimpleNamespace(send_request=lambda *_: None, reset=lambda: None)
_SETTINGS = Settings.model_validate(
    {"cluster": "c1", "base_domains": ["apps.test"], "host_networks": ["127.0.0.0/8"]}
)


def _ignore(*arguments: object, **keywords: object) -> None: ...


@dataclass(frozen=True)
class Scenario:
    """A request for the app `shop` at a gateway of c1, whose peers are c2 and c3.

    Attributes:
        hosts: the number of local hosts.
        siblings: the number of other gateways in c1 that have a tunnel to a host.
        forwarded: the request comes from c2.
        sender_epoch: the ownership epoch in the forward token.
        uploading: the request body is incomplete until the event `body_end`.
        moves: the steps of a move are among the events.
    """

    method: bytes
    owner: str | None = "c1"
    hosts: int = 2
    tunneled: bool = False
    siblings: int = 0
    sticky: bool = False
    forwarded: bool = False
    sender_epoch: int | None = None
    uploading: bool = False
    restart_timeout: float = 0.0
    moves: bool = False
    sleep_after: int | None = None


@dataclass
class SeenAttempt:
    """An attempt as the network sees it.

    Attributes:
        name: the ID of the host, or else of the cluster.
        may_have_run: an app may have processed the request.
    """

    destination: str
    name: str
    started: float
    may_have_run: bool = False


class ScriptedPool(ConnectionPool):
    """A host or a peer with two gateways, which queues each request until the script continues."""

    weight = 1
    last_response = float("inf")

    def __init__(self, script: Script, host_id: str = "", cluster_id: str = "") -> None:
        super().__init__(host_id, cluster_id)
        self.is_sibling = cluster_id == "c1"
        self.tunneled = bool(host_id) and script.scenario.tunneled
        self._script = script
        self._siblings = [self]
        self.ejected = False
        self.reconnecting = False

    def acquire(self, exchange: Exchange) -> None:
        destination = "peer" if self.cluster_id else "host"
        if self.is_sibling:
            destination = "sibling"
            exchange.track_attempts().peer_url = f"gateway {len(self._script.attempts)}"
        elif self.host_id:
            assert self.host_id in self._script.enrolled, "a request went to a revoked host"
        name = self.host_id or self.cluster_id
        self._script.attempts.append(SeenAttempt(destination, name, self._script.now))

    def withdraw(self, exchange: Exchange) -> None: ...

    def done(self, exchange: Exchange) -> None:
        self.outstanding -= 1

    def is_ejected(self) -> bool:
        return self.ejected

    def is_busy(self) -> bool:
        return False

    def is_cut_off(self) -> bool:
        return self.tunneled

    def is_silent(self) -> bool:
        return False

    def is_reconnecting(self) -> bool:
        return self.reconnecting

    def for_app(self, app_id: str, request: object) -> ScriptedPool:
        return self

    def had_no_host(self, exchange: Exchange) -> ScriptedPool | None:
        return self._siblings.pop() if self._siblings else None


def view_owned_by(owner: str) -> ClusterView:
    """Return c1's view of a directory in which this cluster owns `shop`."""
    entries = [entry(name, f"http://127.0.0.1:{name[1:]}") for name in dict.fromkeys(("c1", owner))]
    clusters = parse(list_text(*entries))
    assert clusters.owner("shop") == owner
    return ClusterView(Mode.FRESH, "c1", clusters)


class Script:
    """Routes one request, and stands in for the router's handler, clock and network.

    Attributes:
        enrolled: the IDs of the local hosts that may still serve the app.
        relays: the upgraded connections.
        result: the status or the error that the client got, or None while it is waiting.
    """

    def __init__(self, scenario: Scenario, view: ClusterView | None = None) -> None:
        self.scenario = scenario
        self.now = 0.0
        self.last_delay = 0.0
        self.counters = Counters()
        self.attempts: list[SeenAttempt] = []
        self.result: int | Reason | None = None
        self._handlers = Handlers()
        self.relays: list[Any] = []
        self._timers: list[Callable[[], None]] = []
        self._hosts = {
            HostEntry(f"h{n}", "", key=None, weight=1): ScriptedPool(self, host_id=f"h{n}")
            for n in range(scenario.hosts)
        }
        self.enrolled = [host.host_id for host in self._hosts]
        self._owner = scenario.owner
        self._epoch = 0
        clusters = {name: ScriptedPool(self, cluster_id=name) for name in ("c1", "c2", "c3")}
        peers: Any = SimpleNamespace(
            get=clusters.get,
            siblings=SiblingTable({str(number): () for number in range(scenario.siblings)}),
            sibling_pool=lambda _target, _deployment, tried: (
                clusters["c1"] if len(tried) < scenario.siblings else None
            ),
        )
        loop = SimpleNamespace(time=lambda: self.now, call_later=self._call_later)
        pools: Any = SimpleNamespace(
            loop=loop, pool_for=self._hosts.get, recent_cutoff=lambda now: now - 5
        )
        handler: Any = self
        self.targets = Targets(handler, pools, peers, "c1", None)
        # The scripts have no routes and no callers, so no guard applies.
        self.targets.guards = SimpleNamespace(
            refusal=lambda *_: None, forwarded_refusal=lambda *_: None
        )
        self.targets.waiter.restarts.timeout = scenario.restart_timeout
        self.router = self.targets.router
        self.targets.view = view or ClusterView(Mode.FRESH, "c1", _CLUSTERS)
        self.add_request()

    @property
    def hosts(self) -> list[ScriptedPool]:
        """The pools of the local hosts."""
        return list(self._hosts.values())

    def add_request(self, tenant: str = "") -> None:
        """Route a new request, to which the following events apply."""
        self.exchange = _exchange(self.scenario)
        self.exchange.tenant = tenant
        self.exchange.vhost = self.publish(self.scenario.owner)
        self.targets.route(self.exchange)

    def _call_later(self, delay: float, callback: Callable[..., None], *arguments: object) -> None:
        self.last_delay = delay
        self._timers.append(partial(callback, *arguments))

    def publish(self, owner: str | None, epoch: int = 0, tenant: str = "") -> VirtualHost:
        """Replace the routing table."""
        sticky = Sticky(StickyBy.ADDRESS) if self.scenario.sticky else None
        config = AppConfig(
            owner=owner, owner_epoch=epoch, sticky=sticky, sleep_after=self.scenario.sleep_after
        )
        hosts = tuple(host for host in self._hosts if host.host_id in self.enrolled)
        vhost = VirtualHost("shop", hosts, config=config, tenant=tenant)
        self._owner = owner
        apps = PersistentMap[str, VirtualHost]().edit()
        apps.put("shop", vhost)
        self.targets.snapshot = Snapshot(apps=apps.done())
        return vhost

    @cached_property
    def _updater(self) -> TableUpdater:
        """The real updater, which controls the write fence. Its own routing table is not used."""
        waiter = SimpleNamespace(set_host_lookup=_ignore)
        proxy: Any = SimpleNamespace(
            targets=SimpleNamespace(
                pools=None, waiter=waiter, fence=self.targets.fence, view=self.targets.view
            ),
            filters=SimpleNamespace(platform=()),
            flush_queue=SimpleNamespace(flush_all=_ignore),
            set_snapshot=_ignore,
            set_platform_plugins=_ignore,
        )
        server: Any = SimpleNamespace(
            exchanges=lambda: [self.exchange],
            relays=self.relays,
            overload=SimpleNamespace(table_changed=_ignore),
            token_verifier=SimpleNamespace(set_recent_moves=_ignore, set_recent_changes=_ignore),
        )
        updater = TableUpdater(_SETTINGS, proxy, server, self._handlers)
        config = AppConfig(owner=self.scenario.owner)
        updater.stage_update("shop", AppUpdate("shop", None, (), config))
        updater.publish_apps()
        return updater

    def place(self, owner: str | None, epoch: int, moving_to: str | None = None) -> None:
        """Apply a change of the app's placement."""
        self._epoch = epoch
        self.publish(owner, epoch)
        config = AppConfig(owner=owner, owner_epoch=epoch, moving_to=moving_to)
        self._updater.stage_update("shop", AppUpdate("shop", None, (), config))
        self._updater.publish_apps()

    def miss(self, missed: MissedMoves) -> None:
        """Report moves that the routing table lacks."""
        self._updater._proxy.targets.snapshot = self.targets.snapshot
        self._handlers.notify(MISSED_MOVES, missed)

    def _begin_move(self) -> None:
        self.place(self._owner, self._epoch + 1, moving_to="c3")

    def _end_move(self, owner: str) -> None:
        self.place(owner, self._epoch + 1)
        self.now += 0.001

    def _move_events(self) -> dict[str, Callable[[], object]]:
        events: dict[str, Callable[[], object]] = {}
        if self.targets.fence.is_paused("shop"):
            for owner in ("c1", "c2", "c3"):
                events[f"resume_at_{owner}"] = partial(self._end_move, owner)
        else:
            events["pause"] = self._begin_move
        if self.exchange.upstream is not None and self.exchange.to_peer is None:
            events["moving"] = partial(self._misdirected, b"c1; epoch=%d" % (self._epoch | 1))
        elif self.exchange.upstream is not None:
            events["moving"] = partial(self._report, 503, b"app_moving", b"none")
            events["moving_but_ran"] = partial(self._report, 503, b"app_moving", b"full")
        return events

    def play(self, names: str) -> None:
        """Play events, separated by spaces. Raises KeyError if an event is impossible."""
        for name in names.split():
            self.events()[name]()

    def events(self) -> dict[str, Callable[[], object]]:
        """Return the events that can happen next."""
        router, exchange = self.router, self.exchange
        if exchange.ended:
            return {}
        events: dict[str, Callable[[], object]] = {}
        if exchange.upstream is not None:
            events["reset"] = partial(router.failed, exchange, Reason.UPSTREAM_RESET)
            events["stuck"] = partial(router.on_stuck, exchange, loses_data=True)
            events["silent"] = partial(router.on_unresponsive, exchange)
            events["app_refused"] = partial(self._report, 502, b"upstream_refused", b"none")
            events["app_reset"] = partial(self._report, 502, b"upstream_reset", b"full")
            if exchange.to_peer is None:
                events["unprocessed"] = self._unprocessed
                events["421"] = self._misdirected
            else:
                events["no_host"] = partial(self._report, 503, b"no_upstream", b"none")
                events["restarting"] = partial(
                    self._report, 503, b"no_upstream", b"none; restarting"
                )
                events["reset_restarting"] = partial(
                    self._report, 502, b"upstream_reset", b"full; restarting"
                )
                events["no_host_but_ran"] = partial(self._report, 503, b"no_upstream", b"full")
                events["refused_but_ran"] = partial(self._report, 502, b"upstream_refused", b"full")
            events["103"] = partial(setattr, exchange, "response_state", ResponseState.INTERIM)
            events["500"] = partial(self._respond, 500, {})
            events["200"] = partial(self._respond, 200, {})
        elif exchange.pool is not None:
            events["send"] = self._send
            events["refuse"] = partial(router.on_connect_failed, exchange, Reason.UPSTREAM_REFUSED)
        if not exchange.request_done:
            events["body_end"] = self._end_body
            events["large_body"] = self._overflow
        if self._timers:
            events["poll"] = lambda: self._timers.pop(0)()
        # The deadline's timer never fires, as on an event loop that is too busy to run it.
        events["wait_15s"] = partial(setattr, self, "now", self.now + 15)
        if self.scenario.moves:
            events |= self._move_events()
        else:
            events["new_owner"] = partial(self.publish, "c2")
        if self.enrolled:
            events["revoke"] = self._revoke
        return events

    def _revoke(self) -> None:
        """Revoke the host that has the request, which ends the attempt, or else the first host."""
        exchange = self.exchange
        host_id = "" if exchange.pool is None else exchange.pool.host_id
        self.enrolled.remove(host_id or self.enrolled[0])
        self.publish(self._owner, self._epoch)
        if host_id and exchange.upstream is None:
            self.router.on_connect_failed(exchange, Reason.NO_UPSTREAM)
        elif host_id:
            self.router.failed(exchange, Reason.UPSTREAM_RESET)

    def _send(self) -> None:
        self.router.send_on_stream(self.exchange, _STREAM)
        self.attempts[-1].may_have_run = True

    def _end_body(self) -> None:
        self.exchange.end_request()
        if self.exchange.upstream is not None:
            self.exchange.sent = Sent.FULL

    def _overflow(self) -> None:
        self.exchange.received = PENDING_LIMIT + 1
        if self.exchange.upstream is not None:
            self.exchange.buffer_for_retry(b"x")

    def _unprocessed(self) -> None:
        self.attempts[-1].may_have_run = False
        self.router.on_unprocessed(self.exchange)

    def _misdirected(self, guard: bytes = b"c2; directory=0123456789012345") -> None:
        self.attempts[-1].may_have_run = False
        self._respond(421, {headers.GUARD: guard})

    def _report(self, status: int, reason: bytes, sent: bytes) -> None:
        self.attempts[-1].may_have_run = not sent.startswith(b"none")
        self._respond(status, {headers.ANSWER: b"failed=%b; sent=%b" % (reason, sent)})

    def _respond(self, status: int, captured: dict[Any, bytes]) -> None:
        head = ResponseHead()
        head.status = status
        head.length = 0
        head.lines = []
        head.captured = captured
        if self.router.accept_response(self.exchange, head):
            self._finish(status)

    def _finish(self, result: int | Reason) -> None:
        assert self.result is None, "the client got two responses"
        self.result = result
        self.exchange.end()

    # ---- the router's handler ----

    def fail(self, exchange: Exchange, reason: Reason, detail: str = "") -> None:
        self._finish(reason)

    def readmit(self, exchange: Exchange) -> None: ...

    def timed_out(self, exchange: Exchange, by_client: bool) -> None:
        self._finish(Reason.UPSTREAM_TIMEOUT)

    def run(self, exchange: Exchange, callback: Callable[..., None], *arguments: object) -> None:
        callback(exchange, *arguments)

    def crashed(self, exchange: Exchange, error: Exception) -> None:
        raise error


def _exchange(scenario: Scenario) -> Exchange:
    request = placeholder_request()
    request.method = scenario.method
    client: Any = SimpleNamespace(
        client_address=SimpleNamespace(peer="192.0.2.1", listener=None),
        await_head=lambda: None,
        resume_reading=lambda: None,
    )
    exchange = Exchange(client, request, 0.0, TIMEOUT)
    if not scenario.uploading:
        exchange.end_request()
    if scenario.forwarded:
        exchange.forward_token = ForwardToken(
            sender="c2",
            audience="c1",
            kind=TokenKind.AFFINITY,
            client="192.0.2.1",
            scheme=b"http",
            app_id="shop",
            directory_hash="0" * 16,
            time_ms=0,
            remaining_ms=int(TIMEOUT * 1000),
            counter=1,
            owner_epoch=scenario.sender_epoch,
        )
    return exchange
