"""Admits tunneled hosts and adds them to the routing table.

With several workers, the service runs in the control process. It also tracks the cluster's other
gateways, and which hosts have the cluster's next key. Hosts report their keys in each handshake.
These reports are kept in memory, so a host that has not connected since the gateway started is
`unknown`, never wrongly `ready`.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from enum import StrEnum
from ipaddress import ip_address
from typing import Final, NamedTuple, cast

from smartgw.base.client_ip import client_ip_key
from smartgw.base.fair_share import can_acquire_share
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.control.context import Context
from smartgw.control.health.events import summarize_names
from smartgw.control.health.heartbeat import MAX_IDLE, REPORT_SECONDS, GatewayReport
from smartgw.features.apps.queries import get_app
from smartgw.features.hosts.cache import DiscoveryState
from smartgw.features.hosts.data.extension import (
    ADMIT,
    CHECK_IN,
    ENDED,
    NOTICE,
    POLL,
    POLLED,
    REPLICAS,
    ROUND_TRIPS,
)
from smartgw.features.hosts.dialed import TunneledHosts
from smartgw.features.hosts.notices import hosts_of, notice_for
from smartgw.features.hosts.policies import RequiredPolicy
from smartgw.features.hosts.records import token_key
from smartgw.features.hosts.registration import Registrar
from smartgw.features.hosts.registry.grants import Grant
from smartgw.features.hosts.registry.records import HostRecord, HostState, KnownHost
from smartgw.features.hosts.settings import TunnelsConfig
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.features.hosts.tunnels.admission import (
    Admission,
    TunnelTrust,
    allowed_apps,
    authorize_handshake,
    check_boot,
    not_enrolled,
)
from smartgw.features.hosts.tunnels.anonymous_limit import HandshakeLimiter
from smartgw.features.hosts.tunnels.inventories import InventoryPoller
from smartgw.features.hosts.tunnels.joining import (
    HostClaim,
    HostVerifier,
    JoinRequest,
    JoinWriter,
    app_url,
)
from smartgw.features.hosts.tunnels.problems import CLUSTER_KEY_PENDING, TUNNELS_MISSING
from smartgw.proxy.worker.topics import WORKER_EXITED, Handlers
from smartgw.routing.grants import host_grant
from smartgw.routing.tunnels import (
    HANDOVER_SECONDS,
    AdmittedTunnel,
    EndedTunnel,
    HandshakeRequest,
    PollResult,
    RefusedTunnel,
    TunnelReplica,
)
from smartgw.settings.keys import load_cluster_identity
from smartgw.settings.values import split_host_port
from smartgw.state.config_state import ConfigState, StateChange, Stored
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw.telemetry.labels import TunnelEnd
from smartgw.telemetry.problem import Finding
from smartgw.telemetry.readiness import Phase
from smartgw_hosts.joining.messages import CheckInResponse
from smartgw_hosts.joining.token import MAX_URLS
from smartgw_hosts.protocol.addresses import format_authority
from smartgw_hosts.protocol.enrollment import Enrollment, split_pattern
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.messages import (
    RejectionReason,
    description_to_json,
    read_description,
)
from smartgw_hosts.protocol.placement import MAX_TUNNEL_NOTICE_BYTES
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import cancel_and_wait
from smartgw_hosts.ticks import next_tick
from smartgw_hosts.tunnel.handshake import HandshakeReason, HandshakeRefused, TunnelHandshake
from smartgw_hosts.tunnel.inventory import (
    InventoryMessage,
    encode_inventory,
    read_inventory,
    split_host_id,
)


class Siblings:
    """The other gateways to which the hosts of this cluster open tunnels."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._book = context.heartbeat.reports
        self._cluster = context.settings.cluster

    def reports(self) -> Sequence[GatewayReport]:
        """Return the last reports of the gateways that still need tunnels."""
        return list(self._book.tunnel_targets(self._cluster, time.monotonic()))

    @property
    def all_reporting(self) -> bool:
        """Whether all known gateways of the cluster have reported recently."""
        return len(self.reports()) == len([*self._book.gateways(self._cluster)])

    def unknown_replicas(self) -> Sequence[TunnelReplica]:
        """Return the addresses at which hosts should try gateways that are not
        reporting.
        """
        heartbeat = self._context.heartbeat
        # A NATS server that is cut off from the others accepts connections, but has no live state.
        live = heartbeat.connected and self._context.health.mode != "last_good"
        if heartbeat.nats is None or (live and self.all_reporting):
            return ()
        reports = (report for report, _ in self._book.last(time.monotonic()))
        siblings = (
            entry for entry in reports if entry.cluster == self._cluster and not entry.tenants
        )
        urls = {url for report in siblings for _, url in report.replicas}
        return [TunnelReplica(replica_id="", url=url) for url in sorted({"", *urls})]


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
POLL_INTERVAL: Final = 0.5
"""Polling interval for enrollments and replicas, so that changes apply within a second."""
EPHEMERAL_SECONDS: Final = 300.0
"""Time without a tunnel after which an ephemeral enrollment is removed."""
_MAX_HANDOVER_APPS: Final = 30_000
"""Maximum total apps in the host list sent to the next generation, to bound its size."""
_MAX_HANDOVER_INVENTORY_BYTES: Final = 4 << 20
"""Maximum total size of the agents' inventories that are sent to the next generation."""
_MAX_TUNNELS_PER_HOST: Final = 64
"""Maximum tunnels from one host to one process. A host needs two, plus any that are draining."""
_MAX_OPENS_PER_MINUTE: Final = 120
"""Maximum tunnels that a host may open to one process per minute. The rate is limited because each
new tunnel updates every routing table.
"""
_MAX_REMEMBERED: Final = 50_000
"""Maximum number of hosts whose cluster keys are remembered after they disconnect."""
_CHECK_IN_SECONDS: Final = 15.0
"""Time without a check-in after which a host on NATS must be checking in with another gateway."""
_LOCAL_NAMES: Final = frozenset(("localhost", "127.0.0.1", "::1"))
_UNLISTED: Final = (RejectionReason.NOT_ENROLLED, RejectionReason.WRONG_CLUSTER)

_log = logging.getLogger(__name__)


class _ReportedPins(NamedTuple):
    """The cluster keys from a host's last handshake, and whether the host was enrolled then."""

    host_key: PublicKey
    pins: tuple[PublicKey, ...] | None
    enrolled: bool
    checked_in_at: float = math.inf


class _TunnelShares:
    """Counts one process's tunnels per tenant or set of apps. See `HostTunnels._holder`."""

    def __init__(self) -> None:
        self._holders: dict[int, str] = {}
        self._counts = Counter[str]()

    def add(self, number: int, holder: str, capacity: int) -> bool:
        """Count a tunnel, or return False if its holder has reached its fair share."""
        if not can_acquire_share(capacity, len(self._holders), self._counts[holder]):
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
        registrar: knows why an app is not served.
        on_hosts: called with the changed hosts and the IDs of removed hosts.
    """

    def __init__(
        self,
        gateway: Context,
        state: DiscoveryState,
        hosts: TunneledHosts,
        registrar: Registrar,
        on_hosts: Callable[[Sequence[HostRecord], Sequence[str]], None],
    ) -> None:
        settings = gateway.settings
        self._gateway = gateway
        self._state = state
        gateway.has_tunnels = self._can_serve
        self._pool = state.pool
        self.hosts = hosts
        self.siblings = Siblings(gateway)
        self._on_hosts = on_hosts
        self._registrar = registrar
        self._anonymous_limit = HandshakeLimiter()
        self.configure()
        self._open_rate_limit = HandshakeLimiter(handshakes=_MAX_OPENS_PER_MINUTE, failures=0)
        self._shares: dict[str, _TunnelShares] = {}
        self._verifier = HostVerifier(lambda: gateway.settings, lambda: gateway.state)
        self._tokens: Mapping[str, EnrollmentToken] = {}
        self._token_of: Mapping[str, EnrollmentToken] = {}
        self._joins = JoinWriter(lambda: self._pool.enrollments)
        self._inventories = InventoryPoller(
            hosts,
            send=lambda command: gateway.data_plane.broadcast(POLL, command),
            app_url=lambda agent_id, app_id: self._app_url(agent_id, [app_id]),
        )
        self._idle: dict[str, float] = {}
        identity = load_cluster_identity(settings)
        self.own_key = None if identity is None else identity.public_key
        self._pins: dict[str, _ReportedPins] = {}
        self._replicas: tuple[TunnelReplica, ...] = ()
        self._poll_task: asyncio.Task[None] | None = None
        self._started_at = self._complete_at = math.inf
        self.is_successor = False
        self._has_taken_over = False
        self._successors: Sequence[TunnelReplica] = ()
        self._successors_until = 0.0
        self._inherited: dict[str, Enrollment] = {}
        self._rate_limited_log = RateLimitedLogger(REPORT_SECONDS, _log)

    def configure(self) -> None:
        """Apply the current limits on handshakes."""
        config = self._gateway.settings.section(TunnelsConfig)
        self._anonymous_limit.configure(config.max_handshakes, config.max_handshake_failures)

    def subscribe(self, handlers: Handlers) -> None:
        """Handle the data planes' requests and events about tunnels."""
        handlers.handle(ADMIT, self._admit_with_notice)
        handlers.handle(CHECK_IN, self.check_in)
        handlers.handle(POLLED, self._on_polled)
        handlers.subscribe(ENDED, self.on_tunnel_closed)
        handlers.subscribe(ROUND_TRIPS, lambda measured: self.hosts.record_round_trips(*measured))
        handlers.subscribe(WORKER_EXITED, self.on_worker_exited)

    async def _admit_with_notice(self, request: HandshakeRequest) -> AdmittedTunnel | RefusedTunnel:
        answer = await self.authorize(request)
        if isinstance(answer, RefusedTunnel):
            return answer
        return replace(answer, notice=self._notice(answer.host_id))

    def send_notices(self, app_ids: Set[str]) -> None:
        """Tell the hosts of these apps that their placement has changed."""
        affected = hosts_of(app_ids, self.hosts.records())
        for host_id in {split_host_id(host.host_id)[0] for host in affected}:
            self._send_notice(host_id)

    def _send_notice(self, host_id: str) -> None:
        self._gateway.data_plane.broadcast(NOTICE, (host_id, self._notice(host_id)))

    def _send_agent_notices(self, agent_ids: Iterable[str]) -> None:
        """Send a notice to those of these agents that have restarted or have new apps."""
        for agent_id in agent_ids:
            agent = self.hosts.agents.get(agent_id)
            if agent is not None and agent.needs_notice:
                agent.needs_notice = False
                self._send_notice(agent_id)

    def _notice(self, host_id: str) -> str:
        """Return the notice for a host. An agent's notice covers the apps of all its containers."""
        host, agent = self.hosts.record(host_id), self.hosts.agents.get(host_id)
        if host is not None and agent is not None:
            if agent.boot != host.boot:
                return ""  # a notice without the apps would erase what other gateways have sent
            host = replace(host, apps=tuple(sorted(agent.apps)))
        return notice_for(self._gateway, host, MAX_TUNNEL_NOTICE_BYTES)

    async def _on_polled(self, result: PollResult) -> None:
        try:
            with self._inventories.processing(result):
                self._send_agent_notices([result.host_id])
                self._publish()
        except Exception:  # the worker must get a response, or it would report no more inventories
            _log.exception("failed to process the containers of agent %s", result.host_id)

    def start(self) -> None:
        """Start the period in which the gateway waits for hosts to connect."""
        self._started_at = self._complete_at = time.monotonic()

    async def stop(self) -> None:
        """Stop polling enrollments and cancel pending verifier requests."""
        self._inventories.stop()
        await cancel_and_wait(self._poll_task)
        await self._verifier.stop()

    @property
    def own_replicas(self) -> list[TunnelReplica]:
        """The replicas of this gateway that need tunnels. Empty while the gateway is draining."""
        gateway = self._gateway
        if gateway.drain.phase is not Phase.SERVING:
            return []
        url = gateway.settings.section(TunnelsConfig).url or ""
        return [TunnelReplica(replica_id, url) for replica_id in gateway.data_plane.replica_ids]

    # ---- expected host count ----

    def _count_before_restart(self) -> int:
        """Return how many hosts had tunnels before a restart, or 0 after `unhealthy_ttl`."""
        expires_at = self._started_at + self._gateway.settings.discovery.unhealthy_ttl
        return (
            0
            if self.is_successor or time.monotonic() >= expires_at
            else self._state.tunneled_before
        )

    def _expected_count(self) -> int:
        """Return the expected host count, based on the last run and on sibling gateways."""
        sibling_counts = (report.tunneled for report in self.siblings.reports())
        return max(self._count_before_restart(), *sibling_counts, 0)

    def _counts(self) -> Mapping[str, int]:
        """Return how many hosts have tunnels to each process."""
        return self.hosts.count_by_replica(replica.replica_id for replica in self.own_replicas)

    def _can_serve(self) -> bool:
        """Return whether tunneled hosts give the gateway something to serve without NATS."""
        if self.is_successor and not self._has_taken_over:
            # Hosts reconnect only after the takeover. With NATS, it waits for discovery instead.
            return self._state.tunneled_before > 0 and not self._gateway.nats_client.connected
        return any(record.state is HostState.HEALTHY for record in self.hosts.records())

    def wait_reasons(self) -> Sequence[str]:
        """Return the reasons why a newly started gateway is still waiting for hosts."""
        # After a handover, requests are held until hosts reconnect, so the gateway stays ready.
        if self.is_successor or time.monotonic() >= self._started_at + START_SECONDS:
            return ()
        connected, expected = min(self._counts().values(), default=0), self._expected_count()
        if connected < expected:
            return (f"tunnels: {connected} of {expected} hosts have connected",)
        # An expected agent counts only once it has listed its containers.
        unlisted = [agent_id for agent_id, agent in self.hosts.agents.items() if not agent.boot]
        if unlisted and connected - len(unlisted) < expected:
            return (f"tunnels: waiting for the containers of {summarize_names(unlisted)}",)
        return ()

    def faults(self) -> Iterator[Finding]:
        """Yield findings for missing tunnels and for hosts that lack a cluster key."""
        now, counts = time.monotonic(), self._counts()
        expected = max(self.hosts.connected_count, self._expected_count())
        replica = min(counts, key=counts.__getitem__, default="")
        if not replica or counts[replica] >= expected:
            self._complete_at = now
        elif now >= self._complete_at + START_SECONDS:
            facts = {"there": counts[replica], "all": expected, "replica": replica}
            yield Finding(TUNNELS_MISSING, facts)
        if len(self.cluster_keys) > 1 and now >= self._started_at + START_SECONDS:
            at_risk = (PinState.MISSING_KEY, PinState.UNKNOWN)
            hosts = [host.host_id for host in self.host_pins() if host.state in at_risk]
            if hosts:
                yield Finding(CLUSTER_KEY_PENDING, {"hosts": summarize_names(hosts)})

    # ---- key rotation ----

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
        are not known from NATS, and the hosts on NATS that check in with this gateway.
        """
        cluster = self._gateway.settings.cluster
        keys = self.cluster_keys
        wall = time.time()
        found = {host_id: entry.pins for host_id, entry in self._pins.items() if not entry.enrolled}
        for host_id, enrollment in self._pool.enrollments.items():
            expired = enrollment.expires is not None and enrollment.expires <= wall
            if enrollment.cluster == cluster and not expired:
                reported = self._pins.get(host_id)
                on_nats = self._pool.record(host_id) is not None
                if reported is not None and reported.host_key == enrollment.key:
                    if not on_nats or time.monotonic() < reported.checked_in_at + _CHECK_IN_SECONDS:
                        found[host_id] = reported.pins
                elif not on_nats:
                    found[host_id] = None
        return [
            HostPins(
                host_id=host_id,
                connected=host_id in self.hosts.boots or self._pool.record(host_id) is not None,
                state=pin_state(found[host_id], keys),
                pins=found[host_id],
            )
            for host_id in sorted(found)
        ]

    def open_tokens(self) -> list[str]:
        """Return the IDs of the tokens that can still enroll new hosts."""
        wall = time.time()
        return sorted(
            token.token_id
            for token in self._tokens.values()
            # An ephemeral token regains a use whenever an enrollment is removed.
            if token.expires > wall and (token.ephemeral or not token.is_exhausted(wall))
        )

    def _remember_pins(self, host_id: str, reported: _ReportedPins) -> None:
        self._pins.pop(host_id, None)
        if len(self._pins) >= _MAX_REMEMBERED:
            del self._pins[next(iter(self._pins))]
        self._pins[host_id] = reported

    # ---- the next generation of this gateway ----

    def known(self) -> list[object]:
        """Return the hosts that have tunnels as JSON: id, boot and description."""
        entries: list[object] = []
        remaining = _MAX_HANDOVER_APPS
        for entry in self.hosts.known():
            record = self.hosts.record(entry.host_id)
            # Include only the apps that the host may serve, because the next generation may trust
            # this list.
            if record is None or not record.apps:
                continue
            description = replace(entry.description, apps=record.apps)
            remaining -= len(description.apps)
            if remaining < 0:
                break
            entries.append([entry.host_id, entry.boot, description_to_json(description)])
        return entries

    def known_agents(self) -> list[object]:
        """Return the agents like `known`, each followed by its accepted containers."""
        entries: list[object] = []
        remaining = _MAX_HANDOVER_INVENTORY_BYTES
        for entry in self.hosts.known():
            containers = tuple(self.hosts.containers(entry.host_id).values())
            listed = encode_inventory(InventoryMessage(1, containers)) if containers else b""
            if 0 < len(listed) <= remaining:
                remaining -= len(listed)
                description = description_to_json(entry.description)
                entries.append([entry.host_id, entry.boot, description, listed.decode()])
        return entries

    def expect(self, known: Sequence[object], agents: Sequence[object] = ()) -> None:
        """Hold requests for the previous generation's hosts and containers while they reconnect."""
        self._has_taken_over = True
        for host_id, boot, fields in cast("Sequence[tuple[str, int, dict[str, object]]]", known):
            description = read_description(fields)
            self._expect(KnownHost(host_id, boot, description), description.apps)
        for host_id, boot, fields, listed in cast(
            "Sequence[tuple[str, int, dict[str, object], str]]", agents
        ):
            inventory, _ = read_inventory(listed.encode())
            apps = tuple({container.app for container in inventory.containers})
            self._expect(KnownHost(host_id, boot, read_description(fields)), apps)
            if (agent := self.hosts.agents.get(host_id)) is not None and not agent.boot:
                # Version 0 makes the agent send its full inventory when it reconnects.
                agent.set_inventory(boot, replace(inventory, version=0), invalid=())
                self.hosts.update_containers(host_id, time.monotonic())
        if known or agents:
            self._publish_and_poll()

    def _expect(self, host: KnownHost, apps: tuple[str, ...]) -> None:
        key = host.description.key
        grant = self._grant_of(host.host_id)
        if grant in _UNLISTED and self._verifier.is_configured:
            # The verifier is queried when the host connects. Until then, its requests are only
            # queued.
            grant = Enrollment(host.host_id, key, self._gateway.settings.cluster, apps)
            self._inherited[host.host_id] = grant
        self.hosts.expect(host, grant, time.monotonic(), HANDOVER_SECONDS)

    def hand_over(self, successors: Sequence[TunnelReplica]) -> None:
        """Tell the hosts to dial the next generation's processes.

        A host dials a newly announced process immediately, even while it is backing off from
        another process.
        """
        self._successors = successors
        self._successors_until = time.monotonic() + HANDOVER_SECONDS
        self._publish()

    def _publish_and_poll(self) -> None:
        """Publish pending changes and start the polling task."""
        self._publish()
        self._start()

    def _start(self) -> None:
        if self._poll_task is None:
            self._poll_task = asyncio.create_task(self._poll_loop(), name="tunnels")

    # ---- handshakes ----

    async def authorize(self, pending: HandshakeRequest) -> AdmittedTunnel | RefusedTunnel:
        """Accept or reject a tunnel handshake."""
        try:
            return await self._authorize(pending)
        except Exception:  # the host must get a response even after an internal error
            _log.exception("failed to process a tunnel handshake")
            self.hosts.remove_tunnel(
                (pending.replica_id, pending.number), TunnelEnd.LOST, time.monotonic()
            )
            self._release(pending.replica_id, pending.number)
            return RefusedTunnel(HandshakeReason.NOT_READY, "internal gateway error; try again")

    async def _authenticate(
        self, pending: HandshakeRequest, trust: TunnelTrust
    ) -> Admission | RefusedTunnel:
        """Verify a host's handshake, and enroll the host if it has a valid token."""
        handshake, caller = pending.opening, client_ip_key(pending.client)
        claims, description = handshake.claims, handshake.description
        now, wall = time.monotonic(), time.time()
        verified = self._verifier.enrollment(claims.host_id)
        known = trust.is_enrolled(handshake) or (
            verified is not None and verified.key == description.key
        )
        # The token's use limit applies instead, because many hosts may share one address.
        has_valid_token = not known and trust.has_valid_token(handshake, wall)
        if wait := self._anonymous_limit.wait(caller, now, known=known or has_valid_token):
            detail = "too many attempts from this address"
            return RefusedTunnel(HandshakeReason.TOO_MANY, detail, wait)
        try:
            admission = authorize_handshake(handshake, pending.nonce, trust, now, wall)
            if admission.token is not None:
                if verified is not None and verified.key != description.key:
                    raise not_enrolled()  # the ID belongs to a host confirmed by the verifier
                durable = self._gateway.store
                assert durable is not None, "tokens require a state store"
                request = JoinRequest(
                    token=admission.token,
                    host_id=claims.host_id,
                    key=description.key,
                )
                await self._joins.join(durable, request)
            elif admission.unconfirmed:
                claim = HostClaim(claims.host_id, description.key, handshake.token)
                allowed_apps(await self._verifier.verify(claim), description)
            check_boot(handshake, trust.boots)
        except HandshakeRefused as rejection:
            if not (has_valid_token and rejection.reason is HandshakeReason.STATE_UNAVAILABLE):
                self._anonymous_limit.record_result(caller, now, succeeded=False)
            _log.info("rejected a handshake from %s: %s", claims.host_id, rejection)
            return RefusedTunnel(rejection.reason, rejection.detail)
        self._anonymous_limit.record_result(caller, now, succeeded=True)
        return admission

    async def _authorize(self, pending: HandshakeRequest) -> AdmittedTunnel | RefusedTunnel:
        admission = await self._authenticate(pending, self._trust(pending))
        if isinstance(admission, RefusedTunnel):
            return admission
        handshake = pending.opening
        claims, description = handshake.claims, handshake.description
        replicas = [replica for replica, _ in self.hosts.tunnels(claims.host_id)]
        if replicas.count(pending.replica_id) >= _MAX_TUNNELS_PER_HOST:
            return RefusedTunnel(
                HandshakeReason.OVERLOADED, "this host has too many tunnels to this gateway"
            )
        # Counted after the signature check, so that nobody else can use up a host's allowance.
        if wait := self._open_rate_limit.wait(
            f"{claims.host_id} {pending.replica_id}", time.monotonic(), known=False
        ):
            detail = (
                f"this host has opened {_MAX_OPENS_PER_MINUTE} tunnels to this gateway within 60 s"
            )
            return RefusedTunnel(HandshakeReason.TOO_MANY, detail, wait)
        grant = self._grant_of(claims.host_id)
        if not isinstance(grant, Enrollment) or grant.key != description.key:
            # The state can change while authentication waits, as when a restore undoes a join.
            # Tunnels are closed only when an enrollment ends, so this one would stay open for good.
            detail = "the host's enrollment changed during the handshake; try again"
            return RefusedTunnel(HandshakeReason.STATE_UNAVAILABLE, detail)
        holder = self._holder(grant.apps)
        shares = self._shares.setdefault(pending.replica_id, _TunnelShares())
        if not shares.add(pending.number, holder, pending.capacity):
            detail = (
                "the hosts of this tenant or these apps have reached their share of connections"
            )
            text = f"rejected a tunnel from {claims.host_id}: {detail}; raise the open file limit"
            self._rate_limited_log(logging.WARNING, "share", text)
            return RefusedTunnel(HandshakeReason.OVERLOADED, detail)
        self.hosts.add_tunnel(
            (pending.replica_id, pending.number), handshake, grant, time.monotonic()
        )
        reported = _ReportedPins(
            host_key=description.key,
            pins=self.hosts.pins(claims.host_id),
            enrolled=claims.host_id in self._pool.enrollments,
        )
        self._remember_pins(claims.host_id, reported)
        self._publish_and_poll()
        apps = grant.allowed(description.apps)
        return AdmittedTunnel(
            claims.host_id,
            description.key,
            claims.boot,
            description.weight,
            handshake.resets,
            description.http2,
            holder=holder,
            agent=description.agent,
            app_url=self._app_url(claims.host_id, apps),
            app_refusal=self._app_refusal(claims.host_id, apps),
        )

    async def check_in(self, pending: HandshakeRequest) -> bytes | RefusedTunnel:
        """Return the response to a host's check-in."""
        try:
            return await self._check_in(pending)
        except HandshakeRefused as rejection:
            return RefusedTunnel(rejection.reason, rejection.detail)
        except Exception:  # the host must get a response even after an internal error
            _log.exception("failed to process a host's check-in")
            return RefusedTunnel(HandshakeReason.NOT_READY, "internal gateway error; try again")

    async def _check_in(self, pending: HandshakeRequest) -> bytes | RefusedTunnel:
        handshake, access = pending.opening, self._gateway.host_access
        host_id, nats_user = handshake.claims.host_id, handshake.nats_user
        # Checked first, so that the attempt does not use up the token.
        if nats_user is not None and not (access and access.issues_credentials):
            detail = "this gateway was not set up by smartgw init, so it has no NATS signing key"
            return RefusedTunnel(HandshakeReason.NO_CREDENTIALS, detail)
        if nats_user is not None and self._has_app_token(handshake):
            # On NATS, a tenant's host could make the gateways connect to any address.
            detail = "an app's join token allows only tunnels; run the host without --listen"
            return RefusedTunnel(HandshakeReason.NO_CREDENTIALS, detail)
        trust = self._trust(pending)
        # Neither first use nor the verifier's approval may give a host access to NATS.
        enrollments = None if trust.enrollments is None else self._pool.enrollments
        trust = replace(trust, enrollments=enrollments, verifier=False, boots={})
        admission = await self._authenticate(pending, trust)
        if isinstance(admission, RefusedTunnel):
            return admission
        now = time.monotonic()
        if wait := self._open_rate_limit.wait(host_id, now, known=False):
            return RefusedTunnel(HandshakeReason.TOO_MANY, "this host checks in too often", wait)
        nats = None
        if handshake.leave:
            await self._revoke(host_id, handshake.description.key)
        elif access and nats_user:
            nats = await access.issue_credentials(host_id, handshake.description.key, nats_user)
        self._idle.pop(host_id, None)
        if host_id not in self.hosts.boots:
            reported = _ReportedPins(
                handshake.description.key, handshake.pins, enrolled=True, checked_in_at=now
            )
            self._remember_pins(host_id, reported)
        clusters = self._gateway.view.clusters
        age = self._gateway.directory_age()
        response = CheckInResponse(
            app_url=self._app_url(host_id, admission.apps),
            app_refusal=self._app_refusal(host_id, admission.apps),
            gateways=self.address_of(self._gateway.settings.cluster)[0],
            keys=self.cluster_keys,
            clusters="" if clusters is None or age is None else clusters.text().decode(),
            clusters_age=age or 0.0,
            nats=nats,
        )
        return response.encode()

    async def _revoke(self, host_id: str, key: PublicKey) -> None:
        """End the enrollment of a host at its own request. Raises HandshakeRefused."""
        store, token = self._gateway.store, self.token_of(host_id)
        if store is None or token is None:
            raise HandshakeRefused(HandshakeReason.MALFORMED, "leave: the host has no join token")
        record_key = token_key(token.token_id)

        def plan(state: ConfigState) -> StateChange:
            current = state.get(record_key, EnrollmentToken)
            return {} if current is None else {record_key: current.revoke(key)}

        try:
            await store.commit(plan)
        except StateUnavailable as error:
            raise HandshakeRefused(
                HandshakeReason.STATE_UNAVAILABLE, f"{error}; try again"
            ) from None
        self._gateway.audit.event("host.leave", {"host_id": host_id, "token_id": token.token_id})

    def _has_app_token(self, handshake: TunnelHandshake) -> bool:
        """Return whether a host presents, or has joined with, the join token of a single app."""
        presented = self._tokens.get((handshake.token or "").partition(".")[0])
        tokens = (presented, self.token_of(handshake.claims.host_id))
        return any(token is not None and token.app_id is not None for token in tokens)

    def _app_url(self, host_id: str, apps: Sequence[str]) -> str:
        """Return the URL of the first app that a host may serve, or "" if there is none."""
        if not apps or self._app_refusal(host_id, apps[:1]):
            return ""
        return app_url(apps[0], self._gateway.state, self._gateway.settings)

    def _app_refusal(self, host_id: str, apps: Sequence[str]) -> str:
        """Return the first reason why one of a host's enrolled `apps` is not served, or ""."""
        enrollment = self._grant_of(host_id)
        grant = host_grant(enrollment.apps if isinstance(enrollment, Enrollment) else ())
        required = RequiredPolicy(enrollment.policy if isinstance(enrollment, Enrollment) else "")
        for app_id in apps:
            if refusal := self._registrar.refusal(grant, app_id, required):
                return refusal.message(app_id)
        return ""

    def _holder(self, granted: Sequence[str]) -> str:
        """Return the key under which a host's tunnels are counted for fair sharing.

        The key is the host's tenant or, if it has none, its granted apps. Announced apps are not
        used, because the host controls them.
        """
        durable = self._gateway.store
        for app_id in granted:
            if (tenant := split_pattern(app_id)[1]) not in ("", "*", DEFAULT_TENANT):
                return f"tenant {tenant}"
            app = None if durable is None else get_app(durable.state, app_id)
            if app is not None and app.effective_tenant != DEFAULT_TENANT:
                return f"tenant {app.tenant}"
        return f"apps {','.join(sorted(granted))}"

    def _release(self, replica_id: str, number: int) -> None:
        if (shares := self._shares.get(replica_id)) is not None:
            shares.remove(number)

    def apply_state(self, desired: ConfigState) -> list[Enrollment]:
        """Load the current tokens and return all enrollments, token-based enrollments first."""
        local, tokens = self._gateway.settings.cluster, desired.all_of(EnrollmentToken)
        self._tokens = {
            token.token_id: token
            for token in tokens
            if token.cluster == local and token.role != "gateway"
        }
        self._token_of = {
            host_id: token for token in self._tokens.values() for host_id, _ in token.hosts
        }
        if any(token.ephemeral for token in self._tokens.values()):
            self._start()
        by_token = (
            enrollment for token in self._tokens.values() for enrollment in token.enrollments
        )
        return [*by_token, *desired.all_of(Enrollment)]

    def check_grants(self) -> None:
        """Stop routing to revoked hosts without waiting for the next poll."""
        if self.hosts.boots:
            self.hosts.tick(self._grant_of, time.monotonic())
            self._publish()

    def token_of(self, host_id: str) -> EnrollmentToken | None:
        """Return the token that enrolled a host, unless another enrollment has replaced its key."""
        token = self._token_of.get(host_id)
        enrollment = self._pool.enrollments.get(host_id)
        if token is None or enrollment is None or (host_id, enrollment.key) not in token.hosts:
            return None
        return token

    def address_of(self, cluster_id: str) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Return the URLs at which hosts reach a cluster, and the keys to pin there.

        There are no URLs if this gateway knows none, and no keys if no pin is needed.
        """
        if cluster_id == self._gateway.settings.cluster:
            urls, pins = self._own_address()
        else:
            urls, pins = self._peer_address(cluster_id)
        if self._gateway.host_access is not None and pins:
            urls = self._gateway.host_access.gateway_urls(cluster_id) or urls
        return tuple(dict.fromkeys(urls))[:MAX_URLS], pins

    def _peer_address(self, cluster_id: str) -> tuple[Sequence[str], tuple[str, ...]]:
        peer = self._gateway.view.peers.get(cluster_id)
        if peer is None:
            return (), ()
        if not peer.plain:
            return [entry.url for entry in peer.gateways], tuple(key.text for key in peer.keys)
        # Gateways accept tunnels without TLS only from their own machine.
        local = [
            entry.url
            for entry in peer.gateways
            if (
                ip_address(entry.host).is_loopback
                if entry.is_ip_address
                else entry.host == "localhost"
            )
        ]
        return local, ()

    def _own_address(self) -> tuple[Sequence[str], tuple[str, ...]]:
        settings, view = self._gateway.settings, self._gateway.view
        listen, local = settings.listen, settings.section(TunnelsConfig)
        if listen.peers is not None:
            bound, port = split_host_port(listen.peers)
            names = (*local.server_names, *sorted(view.gateway_names), *settings.hostnames, bound)
            own = None if view.clusters is None else view.clusters.get(settings.cluster)
            others = (
                *(entry.url for entry in (own.gateways if own else ())),
                *(url for report in self.siblings.reports() for _, url in report.replicas),
            )
            urls = [f"https://{format_authority(names[0], port)}"]
            urls += (url for url in others if url.startswith("https:"))
            return urls, tuple(key.text for key in self.cluster_keys)
        if listen.https and settings.hostnames:
            return [f"https://{settings.hostnames[0]}:{split_host_port(listen.https[0])[1]}"], ()
        return [f"http://{format_authority(*split_host_port(listen.http[0]))}"], ()

    async def _replace(self, token: EnrollmentToken, changed: EnrollmentToken) -> None:
        """Store a changed token. Raises Conflict, StateUnavailable."""
        durable = self._gateway.store
        assert durable is not None, "tokens require a state store"
        stored = durable.state.records.get(token_key(token.token_id))
        if not isinstance(stored, Stored) or stored.record != token:
            raise Conflict(0)
        await durable.write(changed, stored.revision)

    # ---- ephemeral enrollments ----

    def idle(self) -> list[str]:
        """Return the ephemeral hosts that have had no tunnel to this gateway for five minutes."""
        now, tokens = time.monotonic(), self._tokens.values()
        enrolled = (host_id for entry in tokens if entry.ephemeral for host_id, _ in entry.hosts)
        disconnected = (host_id for host_id in enrolled if host_id not in self.hosts.boots)
        self._idle = {host_id: self._idle.get(host_id, now) for host_id in disconnected}
        ended = [entry for entry, since in self._idle.items() if now >= since + EPHEMERAL_SECONDS]
        # Sorted, so that all gateways report the same hosts.
        return sorted(ended)[:MAX_IDLE]

    async def _end_enrollments(self) -> None:
        """Remove the enrollments of ephemeral hosts that have no tunnel to any gateway."""
        if not self.siblings.all_reporting:
            return  # the hosts may be connected to a gateway that is not reporting
        reports = self.siblings.reports()
        expired = {
            entry for entry in self.idle() if all(entry in report.idle for report in reports)
        }
        for token in list(self._tokens.values()) if expired else ():
            remaining = token.without_hosts(expired)
            if token.ephemeral and remaining != token:
                with contextlib.suppress(Conflict, StateUnavailable):  # retried in ten seconds
                    await self._replace(token, remaining)
                    ended = (host_id for host_id, _ in token.hosts if host_id in expired)
                    _log.info(
                        "removed ephemeral enrollments of token %s: %s",
                        token.token_id,
                        summarize_names(ended),
                    )

    def _trust(self, pending: HandshakeRequest) -> TunnelTrust:
        gateway = self._gateway
        settings = gateway.settings
        names = gateway.view.gateway_names.union(
            settings.hostnames, settings.section(TunnelsConfig).server_names
        )
        return TunnelTrust(
            cluster=settings.cluster,
            names=names | _LOCAL_NAMES if pending.local else names,
            enrollments=self._pool.enrollments if gateway.shared.known else None,
            boots=self.hosts.boots,
            tokens=self._tokens,
            can_store=gateway.store is not None,
            verifier=self._verifier.is_configured,
        )

    def _grant_of(self, host_id: str) -> Grant:
        grant = self._pool.grant(host_id, time.monotonic(), time.time())
        if grant in _UNLISTED:
            inherited = self._inherited.get(host_id) if self.hosts.is_expected(host_id) else None
            return self._verifier.enrollment(host_id) or inherited or grant
        return grant

    # ---- tunnel and process events ----

    def on_tunnel_closed(self, closed: EndedTunnel) -> None:
        """Record that a tunnel has closed."""
        now, reason = time.monotonic(), closed.end
        self._release(closed.replica_id, closed.number)
        tunnel = self.hosts.remove_tunnel((closed.replica_id, closed.number), reason, now)
        if tunnel is not None:
            text = f"tunnel from {tunnel.host_id} to replica {closed.replica_id}"
            self._rate_limited_log(
                logging.INFO, reason, f"{text} closed after {now - tunnel.since:.0f} s: {reason}"
            )
            self._inventories.poll(tunnel.host_id)
        self._publish()

    def on_worker_exited(self, replica_id: str) -> None:
        """Remove the tunnels of a process that has exited."""
        self._shares.pop(replica_id, None)
        self.hosts.remove_replica(replica_id, time.monotonic())
        self._publish()

    def _publish(self) -> None:
        gateway, local = self._gateway, self.own_replicas
        others = (
            TunnelReplica(*entry) for report in self.siblings.reports() for entry in report.replicas
        )
        # Successors are advertised only briefly, or hosts would keep dialing them after they exit.
        successors = self._successors if time.monotonic() < self._successors_until else ()
        alternates = (
            {} if self._gateway.host_access is None else self._gateway.host_access.alternate_urls()
        )
        replicas = tuple(
            TunnelReplica(entry.replica_id, entry.url, alternates.get(entry.url, ()))
            for entry in (*local, *successors, *others, *self.siblings.unknown_replicas())
        )
        if replicas != self._replicas:
            self._replicas = replicas
            gateway.data_plane.publish(REPLICAS, replicas)
        if local:  # don't save the count during a drain, when it is dropping
            self._state.set_tunneled_count(
                max(self.hosts.connected_count, self._count_before_restart())
            )
        updates, removed = self.hosts.changes()
        if updates or removed:
            self._on_hosts(updates, removed)

    async def _poll_loop(self) -> None:
        due = 0.0
        while True:
            await next_tick(POLL_INTERVAL)
            try:
                now = time.monotonic()
                self._verifier.renew(self.hosts.boots)
                self.hosts.tick(self._grant_of, now)
                self._send_agent_notices(self.hosts.agents)
                self._publish()
                self._inventories.poll_all()
                if now >= due:
                    due = now + REPORT_SECONDS
                    await self._end_enrollments()
            except Exception:  # keep polling, or a revoked enrollment would go unnoticed
                _log.exception("failed to check tunnels; retrying shortly")
