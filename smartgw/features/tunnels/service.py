"""Admits tunneled hosts and adds them to the routing table (contract 13).

With several workers, the service runs in the control process. It also tracks the cluster's other
gateways (13.6), and which hosts have the cluster's next key (13.4). Hosts report their keys in each
handshake. These reports are kept in memory, so a host that has not connected since the gateway
started is `unknown`, never wrongly `ready`.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from ipaddress import ip_address
from typing import Final, NamedTuple, cast

from smartgw.base.client_ip import caller_of
from smartgw.base.fair_share import may_have_more
from smartgw.base.identity import identity_of
from smartgw.base.readiness import Phase
from smartgw.base.rights import DEFAULT_TENANT
from smartgw.base.settings.values import split_host_port
from smartgw.base.telemetry.labels import TunnelEnd
from smartgw.base.telemetry.problem import PartFault
from smartgw.control.context import Context
from smartgw.control.health.events import named
from smartgw.control.health.heartbeat import MAX_IDLE, REPORT_SECONDS, GatewayReport
from smartgw.features.apps.queries import get_app
from smartgw.features.hosts.cache import DiscoveryState
from smartgw.features.hosts.dialed import TunneledHosts
from smartgw.features.hosts.records import token_key
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.features.tunnels.admission import (
    TunnelTrust,
    allowed_apps,
    check_boot,
    judge,
    not_enrolled,
)
from smartgw.features.tunnels.anonymous_limit import StrangerLimit
from smartgw.features.tunnels.data.extension import ADMIT, ENDED, PLACES, ROUND_TRIPS
from smartgw.features.tunnels.joining import (
    HostClaim,
    HostVerifier,
    JoinRequest,
    JoinWriter,
    app_url,
)
from smartgw.features.tunnels.problems import CLUSTER_KEY_PENDING, TUNNELS_MISSING
from smartgw.features.tunnels.settings import TunnelsConfig
from smartgw.proxy.worker.topics import WORKER_EXITED, Handlers
from smartgw.routing.tunnels import (
    HANDOVER_SECONDS,
    AdmittedTunnel,
    AskedOpening,
    EndedTunnel,
    RefusedTunnel,
    TunnelPlace,
)
from smartgw.state.desired import Desired, Stored
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw_hosts.protocol.addresses import authority_of
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.messages import (
    MessageFault,
    description_members,
    read_description,
)
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.registry.grants import Grant
from smartgw_hosts.registry.records import HostRecord, KnownHost
from smartgw_hosts.tasks import end
from smartgw_hosts.tunnel.opening import OpeningFault, OpeningRefused, TunnelOpening


class Siblings:
    """The other gateways to which the hosts of this cluster open tunnels."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._book = context.heartbeat.book
        self._cluster = context.settings.cluster

    def reports(self) -> Sequence[GatewayReport]:
        """Return the last reports of the gateways that still need tunnels."""
        return list(self._book.dialed(self._cluster, time.monotonic()))

    @property
    def all_reporting(self) -> bool:
        """Whether all known gateways of the cluster have reported recently."""
        return len(self.reports()) == len([*self._book.gateways(self._cluster)])

    def unknown_places(self) -> Sequence[TunnelPlace]:
        """Return where hosts should search for gateways whose reports do not arrive (13.13)."""
        heartbeat = self._context.heartbeat
        # A NATS server that is cut off from the others accepts connections, but has no live state.
        live = heartbeat.connected and self._context.health.mode != "last_good"
        if heartbeat.bus is None or (live and self.all_reporting):
            return ()
        reports = (report for report, _ in self._book.last(time.monotonic()))
        siblings = (one for one in reports if one.cluster == self._cluster and not one.tenants)
        urls = {url for report in siblings for _, url in report.places}
        return [TunnelPlace(place_id="", url=url) for url in sorted({"", *urls})]


class PinState(StrEnum):
    """How a host's stored keys compare with the cluster's keys."""

    READY = "ready"
    """The host has stored exactly the cluster's keys, or it verifies certificates instead."""
    MISSING_KEY = "missing_key"
    RETIRED_KEY = "retired_key"
    """The host has all current keys, but also accepts a key that the cluster no longer lists."""
    UNKNOWN = "unknown"
    """The host has not connected since this gateway started, or does not report its keys."""


@dataclass(frozen=True, slots=True)
class HostPins:
    """The cluster keys that a host has stored. `pins` is None if they are unknown."""

    host_id: str
    connected: bool
    state: PinState
    pins: tuple[PublicKey, ...] | None


def pin_state(pins: Collection[PublicKey] | None, keys: Sequence[PublicKey]) -> PinState:
    """Compare the keys that a host has reported with the cluster's keys."""
    if pins is None:
        return PinState.UNKNOWN
    if not pins or set(pins) == set(keys):
        return PinState.READY
    return PinState.RETIRED_KEY if set(pins).issuperset(keys) else PinState.MISSING_KEY


START_SECONDS: Final = 15.0
"""How long a new gateway waits for hosts to connect before it reports them as missing."""
LOOK_SECONDS: Final = 0.5
"""Polling interval for enrollments and replicas, so that changes apply within a second."""
EPHEMERAL_SECONDS: Final = 300.0
"""Time without a tunnel after which an ephemeral enrollment is removed."""
_MAX_APPS: Final = 30_000
"""Maximum total apps in the host list sent to the next generation, to bound its size."""
_MAX_OF_HOST: Final = 64
"""Maximum tunnels from one host to one process. A host needs two, plus any that are draining."""
_MAX_OPENED: Final = 120
"""Tunnels that one host may open to one process in 60 s. Each one updates every routing table."""
_MAX_REMEMBERED: Final = 50_000
"""Maximum number of hosts whose cluster keys are remembered after they disconnect."""
_LOCAL_NAMES: Final = frozenset(("localhost", "127.0.0.1", "::1"))
_UNLISTED: Final = (MessageFault.NOT_ENROLLED, MessageFault.WRONG_CLUSTER)

_log = logging.getLogger(__name__)


class _ReportedPins(NamedTuple):
    """The cluster keys from a host's last handshake, and whether the host was enrolled then."""

    host_key: PublicKey
    pins: tuple[PublicKey, ...] | None
    enrolled: bool


class _TunnelShares:
    """Counts the tunnels of one process by holder. See `HostTunnels._holder`."""

    def __init__(self) -> None:
        self._holders: dict[int, str] = {}
        self._counts = Counter[str]()

    def add(self, number: int, holder: str, capacity: int) -> bool:
        """Count a tunnel, or return False if its holder has reached its fair share."""
        if not may_have_more(capacity, len(self._holders), self._counts[holder]):
            return False
        self._holders[number] = holder
        self._counts[holder] += 1
        return True

    def remove(self, number: int) -> None:
        holder = self._holders.pop(number, None)
        if holder is not None:
            self._counts[holder] -= 1
            if not self._counts[holder]:
                del self._counts[holder]


class HostTunnels:
    """Manages the tunnels of all processes of this gateway.

    Args:
        state: the discovery state, whose pool holds the enrollments.
        hosts: the table of tunneled hosts, which this object maintains.
        on_hosts: called with the changed hosts and the IDs of removed hosts.
    """

    def __init__(
        self,
        gateway: Context,
        state: DiscoveryState,
        hosts: TunneledHosts,
        on_hosts: Callable[[Sequence[HostRecord], Sequence[str]], None],
    ) -> None:
        settings = gateway.settings
        self._gateway = gateway
        self._state = state
        self._pool = state.pool
        self.hosts = hosts
        self.siblings = Siblings(gateway)
        self._on_hosts = on_hosts
        self._strangers = StrangerLimit(
            settings.section(TunnelsConfig).max_handshakes,
            settings.section(TunnelsConfig).max_handshake_failures,
        )
        self._opened = StrangerLimit(openings=_MAX_OPENED, failures=0)
        self._shares: dict[str, _TunnelShares] = {}
        self._verifier = HostVerifier(lambda: gateway.settings)
        self._tokens: Mapping[str, EnrollmentToken] = {}
        self._joins = JoinWriter(lambda: gateway.settings, lambda: self._pool.enrollments)
        self._idle: dict[str, float] = {}
        identity = identity_of(settings)
        self.own_key = None if identity is None else identity.public_key
        self._pins: dict[str, _ReportedPins] = {}
        self._places: tuple[TunnelPlace, ...] = ()
        self._run: asyncio.Task[None] | None = None
        self._began = self._complete_at = math.inf
        self._succeeds = False
        self._successors: Sequence[TunnelPlace] = ()
        self._successors_until = 0.0
        self._inherited: dict[str, Enrollment] = {}
        self._note = RateLimitedLogger(REPORT_SECONDS, _log)

    def subscribe(self, handlers: Handlers) -> None:
        """Handle the data planes' requests and events about tunnels."""
        handlers.handle(ADMIT, self.judge)
        handlers.subscribe(ENDED, self.ended)
        handlers.subscribe(ROUND_TRIPS, lambda measured: self.hosts.measured(*measured))
        handlers.subscribe(WORKER_EXITED, self.left)

    def start(self) -> None:
        """Start the period in which the gateway waits for hosts to connect."""
        self._began = self._complete_at = time.monotonic()

    async def stop(self) -> None:
        """Stop polling enrollments and cancel pending verifier requests."""
        await end(self._run)
        await self._verifier.stop()

    @property
    def own_places(self) -> list[TunnelPlace]:
        """The replicas of this gateway that need tunnels. Empty while the gateway is draining."""
        gateway = self._gateway
        if gateway.leaving.phase is not Phase.SERVING:
            return []
        url = gateway.settings.section(TunnelsConfig).url or ""
        return [TunnelPlace(place_id, url) for place_id in gateway.data_plane.places]

    # ---- expected host count (13.6) ----

    def _before(self) -> int:
        """Return how many hosts had tunnels before a restart, or 0 after `unhealthy_ttl`."""
        lasts = self._began + self._gateway.settings.discovery.unhealthy_ttl
        return 0 if self._succeeds or time.monotonic() >= lasts else self._state.tunneled_before

    def _expected(self) -> int:
        """Return the expected host count, based on the last run and on sibling gateways."""
        elsewhere = (report.tunneled for report in self.siblings.reports())
        return max(self._before(), *elsewhere, 0)

    def _counts(self) -> Mapping[str, int]:
        """Return how many hosts have tunnels to each process."""
        return self.hosts.by_place(place.place_id for place in self.own_places)

    def waits(self) -> Sequence[str]:
        """Return the reasons why a newly started gateway is still waiting for hosts."""
        # After a handover, requests are held until hosts reconnect, so the gateway stays ready.
        if self._succeeds or time.monotonic() >= self._began + START_SECONDS:
            return ()
        here, wanted = min(self._counts().values(), default=0), self._expected()
        if here >= wanted:
            return ()
        return (f"tunnels: {here} of {wanted} hosts have connected",)

    def faults(self) -> Iterator[PartFault]:
        """Yield findings for missing tunnels and for hosts that lack a cluster key."""
        now, counts = time.monotonic(), self._counts()
        wanted = max(self.hosts.served, self._expected())
        place = min(counts, key=counts.__getitem__, default="")
        if not place or counts[place] >= wanted:
            self._complete_at = now
        elif now >= self._complete_at + START_SECONDS:
            facts = {"there": counts[place], "all": wanted, "place": place}
            yield PartFault(TUNNELS_MISSING, facts)
        if len(self.cluster_keys) > 1 and now >= self._began + START_SECONDS:
            at_risk = (PinState.MISSING_KEY, PinState.UNKNOWN)
            hosts = [host.host_id for host in self.host_pins() if host.state in at_risk]
            if hosts:
                yield PartFault(CLUSTER_KEY_PENDING, {"hosts": named(hosts)})

    # ---- key rotation (13.4) ----

    @property
    def listed_keys(self) -> tuple[PublicKey, ...]:
        """The cluster's keys in the directory."""
        return self._gateway.view.own_keys

    @property
    def cluster_keys(self) -> tuple[PublicKey, ...]:
        """The keys that a host should pin, beginning with the key that this gateway uses."""
        if self.own_key is None:
            return ()
        return tuple(dict.fromkeys((self.own_key, *self.listed_keys)))

    def host_pins(self) -> list[HostPins]:
        """Return the stored cluster keys of every host that may use tunnels, sorted by id.

        An enrollment does not say how its host connects, so this includes all enrolled hosts that
        are not known from NATS.
        """
        cluster = self._gateway.settings.cluster
        keys = self.cluster_keys
        wall = time.time()
        found = {host_id: one.pins for host_id, one in self._pins.items() if not one.enrolled}
        for host_id, enrollment in self._pool.enrollments.items():
            expired = enrollment.expires is not None and enrollment.expires <= wall
            if enrollment.cluster == cluster and not expired:
                reported = self._pins.get(host_id)
                if reported is not None and reported.host_key == enrollment.key:
                    found[host_id] = reported.pins
                elif self._pool.record(host_id) is None:
                    found[host_id] = None
        return [
            HostPins(
                host_id=host_id,
                connected=host_id in self.hosts.boots,
                state=pin_state(found[host_id], keys),
                pins=found[host_id],
            )
            for host_id in sorted(found)
        ]

    def open_tokens(self) -> list[str]:
        """Return the ids of the tokens whose join strings may still be used by new hosts."""
        wall = time.time()
        return sorted(
            token.token_id
            for token in self._tokens.values()
            # An ephemeral token regains a use whenever an enrollment is removed.
            if token.expires > wall and (token.ephemeral or not token.is_over(wall))
        )

    def _remember_pins(self, host_id: str, host_key: PublicKey) -> None:
        self._pins.pop(host_id, None)
        if len(self._pins) >= _MAX_REMEMBERED:
            del self._pins[next(iter(self._pins))]
        self._pins[host_id] = _ReportedPins(
            host_key=host_key,
            pins=self.hosts.pins(host_id),
            enrolled=host_id in self._pool.enrollments,
        )

    # ---- the next generation of this gateway ----

    def known(self) -> list[object]:
        """Return the hosts that have tunnels as JSON: id, boot and description."""
        told: list[object] = []
        left = _MAX_APPS
        for one in self.hosts.known():
            record = self.hosts.record(one.host_id)
            # Only the apps that the host was granted: the next generation may rely on this list.
            if record is None or not record.apps:
                continue
            description = replace(one.description, apps=record.apps)
            left -= len(description.apps)
            if left < 0:
                break
            told.append([one.host_id, one.boot, description_members(description)])
        return told

    def expect(self, known: Sequence[object]) -> None:
        """Hold requests for the previous generation's hosts while they reconnect."""
        now, self._succeeds = time.monotonic(), True
        for host_id, boot, members in cast("Sequence[tuple[str, int, dict[str, object]]]", known):
            host = KnownHost(host_id, boot, read_description(members))
            key = host.description.key
            grant = self._grant_of(host_id, key)
            if grant in _UNLISTED and self._verifier.is_set:
                # The verifier is queried when the host connects. Until then, its requests are only
                # queued.
                cluster = self._gateway.settings.cluster
                grant = Enrollment(host_id, key, cluster, host.description.apps)
                self._inherited[host_id] = grant
            self.hosts.expect(host, grant, now, HANDOVER_SECONDS)
        if known:
            self._look()

    def hand_over(self, successors: Sequence[TunnelPlace]) -> None:
        """Tell the hosts to dial the processes of the next generation.

        A host dials a newly named process at once, even while it backs off from another one.
        """
        self._successors = successors
        self._successors_until = time.monotonic() + HANDOVER_SECONDS
        self._tell()

    def _look(self) -> None:
        """Publish pending changes and start the polling task."""
        self._tell()
        self._start()

    def _start(self) -> None:
        if self._run is None:
            self._run = asyncio.create_task(self._look_on(), name="tunnels")

    # ---- handshakes ----

    async def judge(self, asked: AskedOpening) -> AdmittedTunnel | RefusedTunnel:
        """Accept or reject a tunnel handshake."""
        try:
            return await self._judge(asked)
        except Exception:  # the host must get a response even after an internal error
            _log.exception("failed to process a tunnel handshake")
            self.hosts.ended((asked.place_id, asked.number), TunnelEnd.LOST, time.monotonic())
            self._release(asked.place_id, asked.number)
            return RefusedTunnel(OpeningFault.NOT_READY, "internal gateway error; try again")

    async def _judge(self, asked: AskedOpening) -> AdmittedTunnel | RefusedTunnel:
        opening, caller = asked.opening, caller_of(asked.client)
        claims, described = opening.claims, opening.description
        trust, now, wall = self._trust(asked), time.monotonic(), time.time()
        verified = self._verifier.enrollment(claims.host_id)
        known = trust.knows(opening) or (verified is not None and verified.key == described.key)
        # The token's use limit applies instead, because many hosts may share one address.
        invited = not known and trust.invites(opening, wall)
        if wait := self._strangers.wait(caller, now, known=known or invited):
            detail = "too many attempts from this address"
            return RefusedTunnel(OpeningFault.TOO_MANY, detail, wait)
        try:
            admission = judge(opening, asked.nonce, trust, now, wall)
            if admission.token is not None:
                if verified is not None and verified.key != described.key:
                    raise not_enrolled()  # the ID belongs to a host confirmed by the verifier
                durable = self._gateway.durable
                assert durable is not None, "tokens require a state store"
                request = JoinRequest(
                    token=admission.token,
                    host_id=claims.host_id,
                    key=described.key,
                    apps=admission.apps,
                )
                await self._joins.join(durable, request)
            elif admission.unconfirmed:
                claim = HostClaim(claims.host_id, described.key, opening.token)
                allowed_apps(await self._verifier.verify(claim), described.apps)
            check_boot(opening, trust.boots)
        except OpeningRefused as refused:
            if not (invited and refused.fault is OpeningFault.STATE_UNAVAILABLE):
                self._strangers.judged(caller, now, good=False)
            _log.info("rejected a tunnel from %s: %s", claims.host_id, refused)
            return RefusedTunnel(refused.fault, refused.detail)
        self._strangers.judged(caller, now, good=True)
        places = [place for place, _ in self.hosts.tunnels(claims.host_id)]
        if places.count(asked.place_id) >= _MAX_OF_HOST:
            return RefusedTunnel(
                OpeningFault.OVERLOADED, "this host has too many tunnels to this gateway"
            )
        # Counted after the signature check, so that nobody else can use up a host's allowance.
        if wait := self._opened.wait(f"{claims.host_id} {asked.place_id}", now, known=False):
            detail = f"this host has opened {_MAX_OPENED} tunnels to this gateway within 60 s"
            return RefusedTunnel(OpeningFault.TOO_MANY, detail, wait)
        grant = self._grant_of(claims.host_id, described.key)
        holder = self._holder(grant.apps if isinstance(grant, Enrollment) else admission.apps)
        shares = self._shares.setdefault(asked.place_id, _TunnelShares())
        if not shares.add(asked.number, holder, asked.capacity):
            detail = (
                "the hosts of this tenant or these apps have reached their share of connections"
            )
            text = f"rejected a tunnel from {claims.host_id}: {detail}; raise the open file limit"
            self._note(logging.WARNING, "share", text)
            return RefusedTunnel(OpeningFault.OVERLOADED, detail)
        self.hosts.opened((asked.place_id, asked.number), opening, grant, time.monotonic())
        self._remember_pins(claims.host_id, described.key)
        self._look()
        return AdmittedTunnel(
            claims.host_id,
            described.key,
            claims.boot,
            described.weight,
            opening.resets,
            described.http2,
            holder=holder,
            app_url=self._app_url(grant, described.apps),
        )

    def _app_url(self, grant: Grant, announced: tuple[str, ...]) -> str:
        """Return the URL of the first app that a host may serve, or "" if there is none."""
        apps = grant.allowed(announced) if isinstance(grant, Enrollment) else ()
        if not apps:
            return ""
        durable = self._gateway.durable
        desired = None if durable is None else durable.desired
        return app_url(apps[0], desired, self._gateway.settings)

    def _holder(self, granted: Sequence[str]) -> str:
        """Return the key of a host's connection share: its tenant, or else its granted apps.

        Granted apps are used because a host can choose which apps it announces.
        """
        durable = self._gateway.durable
        for app_id in granted:
            app = None if durable is None else get_app(durable.desired, app_id)
            if app is not None and app.belongs_to != DEFAULT_TENANT:
                return f"tenant {app.tenant}"
        return f"apps {','.join(sorted(granted))}"

    def _release(self, place_id: str, number: int) -> None:
        if (shares := self._shares.get(place_id)) is not None:
            shares.remove(number)

    def follow(self, desired: Desired) -> list[Enrollment]:
        """Load the current tokens and return all enrollments, token-based enrollments first."""
        own, tokens = self._gateway.settings.cluster, desired.all_of(EnrollmentToken)
        self._tokens = {token.token_id: token for token in tokens if token.cluster == own}
        if any(token.ephemeral for token in self._tokens.values()):
            self._start()
        by_token = (
            enrollment for token in self._tokens.values() for enrollment in token.enrollments
        )
        return [*by_token, *desired.all_of(Enrollment)]

    def address_of(self, cluster_id: str) -> tuple[str | None, tuple[str, ...]]:
        """Return the URL at which hosts reach a cluster, and the keys to pin there.

        The URL is None if this gateway does not know it. There are no keys if no pin is needed.
        """
        if cluster_id == self._gateway.settings.cluster:
            return self._own_address()
        peer = self._gateway.view.peers.get(cluster_id)
        if peer is None or not peer.gateways:
            return None, ()
        first = peer.gateways[0]
        if peer.plain:
            # Gateways accept tunnels without TLS only from their own machine.
            local = ip_address(first.host).is_loopback if first.by_address else False
            return (first.url if local or first.host == "localhost" else None), ()
        return first.url, tuple(key.text for key in peer.keys)

    def _own_address(self) -> tuple[str, tuple[str, ...]]:
        settings = self._gateway.settings
        listen, own = settings.listen, settings.section(TunnelsConfig)
        if listen.peers is not None:
            bound, port = split_host_port(listen.peers)
            listed = sorted(self._gateway.view.gateway_names)
            names = (*own.server_names, *listed, *settings.hostnames, bound)
            url = f"https://{authority_of(names[0], port)}"
            return url, tuple(key.text for key in self.cluster_keys)
        if listen.https and settings.hostnames:
            return f"https://{settings.hostnames[0]}:{split_host_port(listen.https[0])[1]}", ()
        return f"http://{authority_of(*split_host_port(listen.http[0]))}", ()

    async def _replace(self, token: EnrollmentToken, changed: EnrollmentToken) -> None:
        """Store a changed token. Raises Conflict, StateUnavailable."""
        durable = self._gateway.durable
        assert durable is not None, "tokens require a state store"
        stored = durable.desired.records.get(token_key(token.cluster, token.token_id))
        if not isinstance(stored, Stored) or stored.record != token:
            raise Conflict(0)
        await durable.write(changed, stored.revision)

    # ---- ephemeral enrollments ----

    def idle(self) -> list[str]:
        """Return the hosts of ephemeral tokens that have had no tunnel here for five minutes."""
        now, tokens = time.monotonic(), self._tokens.values()
        enrolled = (host_id for one in tokens if one.ephemeral for host_id, _ in one.hosts)
        away = (host_id for host_id in enrolled if host_id not in self.hosts.boots)
        self._idle = {host_id: self._idle.get(host_id, now) for host_id in away}
        ended = [one for one, since in self._idle.items() if now >= since + EPHEMERAL_SECONDS]
        # Sorted, so that all gateways report the same hosts.
        return sorted(ended)[:MAX_IDLE]

    async def _end_enrollments(self) -> None:
        """Remove the enrollments of ephemeral hosts that have no tunnel to any gateway."""
        if not self.siblings.all_reporting:
            return  # they may be connected to a silent gateway, and removal is permanent
        reports = self.siblings.reports()
        gone = {one for one in self.idle() if all(one in report.idle for report in reports)}
        for token in list(self._tokens.values()) if gone else ():
            left = token.end(gone)
            if token.ephemeral and left != token:
                with contextlib.suppress(Conflict, StateUnavailable):  # retried in ten seconds
                    await self._replace(token, left)
                    ended = (host_id for host_id, _ in token.hosts if host_id in gone)
                    _log.info(
                        "removed ephemeral enrollments of token %s: %s",
                        token.token_id,
                        named(ended),
                    )

    def _trust(self, asked: AskedOpening) -> TunnelTrust:
        gateway = self._gateway
        settings = gateway.settings
        known = gateway.shared is None or gateway.shared.known
        names = gateway.view.gateway_names.union(
            settings.hostnames, settings.section(TunnelsConfig).server_names
        )
        return TunnelTrust(
            cluster=settings.cluster,
            names=names | _LOCAL_NAMES if asked.local else names,
            enrollments=self._enrollments(asked.opening) if known else None,
            boots=self.hosts.boots,
            tokens=self._tokens,
            can_store=gateway.durable is not None,
            verifier=self._verifier.is_set,
        )

    def _enrollments(self, opening: TunnelOpening) -> Mapping[str, Enrollment]:
        """Return the enrollments. With trust on first use, return only this host's enrollment."""
        if self._gateway.settings.enrollment.mode == "required":
            return self._pool.enrollments
        host_id = opening.claims.host_id
        before = self.hosts.record(host_id) or self._pool.record(host_id)
        grant = self._grant_of(host_id, opening.description.key if before is None else before.key)
        return {host_id: grant} if isinstance(grant, Enrollment) else {}

    def _grant_of(self, host_id: str, key: PublicKey) -> Grant:
        grant = self._pool.grant(host_id, key, time.monotonic(), time.time())
        if grant in _UNLISTED:
            inherited = self._inherited.get(host_id) if self.hosts.is_expected(host_id) else None
            return self._verifier.enrollment(host_id) or inherited or grant
        return grant

    # ---- tunnel and process events ----

    def ended(self, ended: EndedTunnel) -> None:
        """Record that a tunnel has closed."""
        now, why = time.monotonic(), ended.end
        self._release(ended.place_id, ended.number)
        tunnel = self.hosts.ended((ended.place_id, ended.number), why, now)
        if tunnel is not None:
            text = f"tunnel from {tunnel.host_id} to replica {ended.place_id}"
            self._note(logging.INFO, why, f"{text} closed after {now - tunnel.since:.0f} s: {why}")
        self._tell()

    def left(self, place_id: str) -> None:
        """Remove the tunnels of a process that has exited."""
        self._shares.pop(place_id, None)
        self.hosts.left(place_id, time.monotonic())
        self._tell()

    def _tell(self) -> None:
        gateway, own = self._gateway, self.own_places
        others = (TunnelPlace(*one) for report in self.siblings.reports() for one in report.places)
        # Successors are advertised only briefly, or hosts would keep dialing them after they exit.
        successors = self._successors if time.monotonic() < self._successors_until else ()
        places = (*own, *successors, *others, *self.siblings.unknown_places())
        if places != self._places:
            self._places = places
            gateway.data_plane.publish(PLACES, places)
        if own:  # the count drops during a drain, so it is not saved then
            self._state.keep_tunneled(max(self.hosts.served, self._before()))
        updates, removed = self.hosts.changes()
        if updates or removed:
            self._on_hosts(updates, removed)

    async def _look_on(self) -> None:
        due = 0.0
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            try:
                now = time.monotonic()
                self._verifier.renew(self.hosts.boots)
                self.hosts.look(self._grant_of, now)
                self._tell()
                if now >= due:
                    due = now + REPORT_SECONDS
                    await self._end_enrollments()
            except Exception:  # keep polling, or a revoked enrollment would go unnoticed
                _log.exception("failed to check tunnels; retrying shortly")
