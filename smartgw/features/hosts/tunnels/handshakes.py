"""Accepts or rejects the handshakes of hosts, for tunnels and for check-ins."""

import json
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Final

from smartgw.base.client_ip import client_ip_key
from smartgw.base.fair_share import can_acquire_share
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.control.context import Context
from smartgw.control.health.heartbeat import REPORT_SECONDS
from smartgw.features.apps.parsed import readable_rules
from smartgw.features.apps.queries import get_app, get_rules
from smartgw.features.hosts.dialed import TunneledHosts
from smartgw.features.hosts.registry.pool import Pool
from smartgw.features.hosts.registry.precedence import is_elsewhere
from smartgw.features.hosts.registry.records import HostRecord
from smartgw.features.hosts.settings import TunnelsConfig
from smartgw.features.hosts.tunnels.addresses import ClusterAddresses
from smartgw.features.hosts.tunnels.admission import (
    AcceptedTunnel,
    TunnelTrust,
    allowed_apps,
    authorize_handshake,
    not_enrolled,
)
from smartgw.features.hosts.tunnels.anonymous_limit import HandshakeLimiter
from smartgw.features.hosts.tunnels.departures import Departures
from smartgw.features.hosts.tunnels.enrollments import HostGrants, JoinTokens
from smartgw.features.hosts.tunnels.joining import (
    HostClaim,
    HostJoinRequest,
    JoinWriter,
)
from smartgw.features.hosts.tunnels.keys import KeyTracker, ReportedPins
from smartgw.features.hosts.tunnels.substitutes import has_substitute
from smartgw.routing.tunnels import (
    AdmittedTunnel,
    HandshakeRequest,
    RefusedTunnel,
)
from smartgw.state.config_state import ConfigState
from smartgw.telemetry.labels import TunnelEnd
from smartgw_hosts.joining.messages import CheckInResponse
from smartgw_hosts.protocol.enrollment import Enrollment, split_pattern
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tunnel.handshake import HandshakeReason, HandshakeRefused

_TEMPORARY: Final = (
    HandshakeReason.STATE_UNAVAILABLE,
    HandshakeReason.NOT_READY,
    HandshakeReason.OVERLOADED,
)
"""Refusals that do not count against the address of a host with a valid token."""
_MAX_TUNNELS_PER_HOST: Final = 64
"""Maximum tunnels from one host to one process. A host needs two, plus any that are draining."""
_MAX_OPENS_PER_MINUTE: Final = 120
"""Maximum tunnels that a host may open to one process per minute. The rate is limited because each
new tunnel updates every routing table.
"""
_UNKNOWN_HOST_WAIT: Final = 2.0
"""The longest `Retry-After` for a blocked address. A restore or a rollback can enroll its host at
any moment, which exempts it from the block.
"""
_DISCONNECTED: Final = ("left", "lease_expired", "tunnels_lost")
_LOCAL_NAMES: Final = frozenset(("localhost", "127.0.0.1", "::1"))

_log = logging.getLogger(__name__)


def tenant_holder(tenant: str) -> str:
    """Return the key under which a tenant's tunnels are counted."""
    return f"tenant {tenant}"


def share_holder(granted: Sequence[str], state: ConfigState | None) -> str:
    """Return the key under which a host's tunnels are counted for fair sharing.

    The key is the host's tenant or, if it has none, its granted apps. Announced apps are not
    used, because the host controls them.
    """
    for app_id in granted:
        if (tenant := split_pattern(app_id)[1]) not in ("", "*", DEFAULT_TENANT):
            return tenant_holder(tenant)
        app = None if state is None else get_app(state, app_id)
        if app is not None and app.effective_tenant != DEFAULT_TENANT:
            return tenant_holder(app.effective_tenant)
    return f"apps {','.join(sorted(granted))}"


class _TunnelShares:
    """Counts one process's tunnels per tenant or set of apps. See `share_holder`."""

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


class TunnelAdmission:
    """Authenticates hosts, limits their handshakes and tunnels, and adds the tunnels to `hosts`.

    Args:
        on_admitted: called when a tunnel has been added, before the host gets its response.
        has_all_hosts: returns whether the gateway is serving, and waits for no host to reconnect.
        serving: see `KnownHosts.serving`.
    """

    def __init__(
        self,
        gateway: Context,
        pool: Pool,
        hosts: TunneledHosts,
        *,
        tokens: JoinTokens,
        grants: HostGrants,
        keys: KeyTracker,
        addresses: ClusterAddresses,
        on_admitted: Callable[[], None],
        has_all_hosts: Callable[[], bool],
        serving: Callable[[str], Iterable[HostRecord]],
    ) -> None:
        self._gateway = gateway
        self._pool = pool
        self._hosts = hosts
        self._tokens = tokens
        self._grants = grants
        self._keys = keys
        self._addresses = addresses
        self._on_admitted = on_admitted
        self._has_all_hosts = has_all_hosts
        self._serving = serving
        self._anonymous_limit = HandshakeLimiter()
        self.configure()
        self._open_rate_limit = HandshakeLimiter(handshakes=_MAX_OPENS_PER_MINUTE, failures=0)
        self._shares: dict[str, _TunnelShares] = {}
        self.departures = Departures(gateway, pool, hosts, tokens, has_all_hosts)
        self._joins = JoinWriter(lambda: pool.enrollments)
        self._rate_limited_log = RateLimitedLogger(REPORT_SECONDS, _log)

    def configure(self) -> None:
        """Apply the current limits on handshakes."""
        config = self._gateway.settings.section(TunnelsConfig)
        self._anonymous_limit.configure(config.max_handshakes, config.max_handshake_failures)

    async def authorize(self, pending: HandshakeRequest) -> AdmittedTunnel | RefusedTunnel:
        """Accept or reject a tunnel handshake."""
        try:
            return await self._authorize(pending)
        except HandshakeRefused as rejection:
            return RefusedTunnel(rejection.reason, rejection.detail)
        except Exception:  # the host must get a response even after an internal error
            _log.exception("failed to process a tunnel handshake")
            self._hosts.remove_tunnel(
                (pending.replica_id, pending.number), TunnelEnd.LOST, time.monotonic()
            )
            self.release(pending.replica_id, pending.number)
            return RefusedTunnel(HandshakeReason.NOT_READY, "internal gateway error; try again")

    async def _authorize(self, pending: HandshakeRequest) -> AdmittedTunnel | RefusedTunnel:
        admission = await self._authenticate(pending, self._trust(pending))
        if isinstance(admission, RefusedTunnel):
            return admission
        handshake = pending.opening
        claims, description = handshake.claims, handshake.description
        # Nothing is awaited from here on, so no other process can take over before `add_tunnel`.
        self._hosts.refuse_if_id_is_held(handshake, pending.client, time.monotonic())
        replicas = [replica for replica, _ in self._hosts.tunnels(claims.host_id)]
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
        grant = self._grants.grant_of(claims.host_id)
        if not isinstance(grant, Enrollment) or grant.key != description.key:
            # The state can change while authentication waits, as when a restore undoes a join.
            # Tunnels are closed only when an enrollment ends, so this one would stay open for good.
            detail = "the host's enrollment changed during the handshake; try again"
            return RefusedTunnel(HandshakeReason.STATE_UNAVAILABLE, detail)
        store = self._gateway.store
        holder = share_holder(grant.apps, None if store is None else store.state)
        shares = self._shares.setdefault(pending.replica_id, _TunnelShares())
        if not shares.add(pending.number, holder, pending.capacity):
            detail = (
                "the hosts of this tenant or these apps have reached their share of connections"
            )
            text = f"rejected a tunnel from {claims.host_id}: {detail}; raise the open file limit"
            self._rate_limited_log(logging.WARNING, "share", text)
            return RefusedTunnel(HandshakeReason.OVERLOADED, detail)
        process_number = self._hosts.add_tunnel(
            (pending.replica_id, pending.number), handshake, grant, time.monotonic(), pending.client
        )
        reported = ReportedPins(
            host_key=description.key,
            pins=self._hosts.pins(claims.host_id),
            enrolled=claims.host_id in self._pool.enrollments,
        )
        self._keys.remember(claims.host_id, reported)
        self._on_admitted()
        apps = grant.allowed(description.apps)
        return AdmittedTunnel(
            claims.host_id,
            description.key,
            process_number,
            description.weight,
            handshake.resets,
            description.http2,
            holder=holder,
            agent=description.agent,
            app_url=self._grants.app_url(claims.host_id, apps),
            app_refusal=self._grants.app_refusal(claims.host_id, description.apps),
        )

    async def check_in(self, pending: HandshakeRequest) -> bytes | RefusedTunnel:
        """Return the response to a host's check-in."""
        try:
            return await (self._standby if pending.opening.standby else self._check_in)(pending)
        except HandshakeRefused as rejection:
            return RefusedTunnel(rejection.reason, rejection.detail)
        except Exception:  # the host must get a response even after an internal error
            _log.exception("failed to process a host's check-in")
            return RefusedTunnel(HandshakeReason.NOT_READY, "internal gateway error; try again")

    async def _standby(self, pending: HandshakeRequest) -> bytes | RefusedTunnel:
        """Answer a process that waits to open tunnels, or that is about to stop.

        Any answer other than a refusal lets the first one connect. The second one reads
        `has_substitute`, because it must hurry to stop unless another host serves its apps.
        """
        admission = await self._authenticate(pending, self._trust(pending))
        if isinstance(admission, RefusedTunnel):
            return admission
        self._hosts.refuse_if_id_is_held(pending.opening, pending.client, time.monotonic())
        if not self._has_all_hosts():
            return RefusedTunnel(HandshakeReason.NOT_READY, "the gateway is starting or stopping")
        return json.dumps({"has_substitute": self._has_substitute(admission)}).encode()

    async def _check_in(self, pending: HandshakeRequest) -> bytes | RefusedTunnel:
        handshake, access = pending.opening, self._gateway.extensions.host_access
        host_id, nats_user = handshake.claims.host_id, handshake.nats_user
        # Checked first, so that the attempt does not use up the token.
        if nats_user is not None and not (access and access.issues_credentials):
            detail = "this gateway was not set up by smartgw init, so it has no NATS signing key"
            return RefusedTunnel(HandshakeReason.NO_CREDENTIALS, detail)
        if nats_user is not None and self._tokens.has_app_token(handshake):
            # On NATS, a tenant's host could make the gateways connect to any address.
            detail = "an app's join token allows only tunnels; run the host without --listen"
            return RefusedTunnel(HandshakeReason.NO_CREDENTIALS, detail)
        trust = self._trust(pending)
        # Neither first use nor the verifier's approval may give a host access to NATS.
        enrollments = None if trust.enrollments is None else self._pool.enrollments
        trust = replace(trust, enrollments=enrollments, verifier=False)
        admission = await self._authenticate(pending, trust)
        if isinstance(admission, RefusedTunnel):
            return admission
        now = time.monotonic()
        if wait := self._open_rate_limit.wait(host_id, now, known=False):
            return RefusedTunnel(HandshakeReason.TOO_MANY, "this host checks in too often", wait)
        nats = None
        if handshake.leave:
            holder = self._hosts.record(host_id) or self._pool.record(host_id)
            if (
                holder
                and is_elsewhere(handshake.claims, holder)
                and holder.reason not in _DISCONNECTED
            ):
                # Uninstalling a copy must not revoke the original.
                detail = "another machine is connected as this host"
                return RefusedTunnel(HandshakeReason.DUPLICATE_HOST, detail)
            await self._tokens.revoke(host_id, handshake.description.key)
        elif access and nats_user:
            nats = await access.issue_credentials(host_id, handshake.description.key, nats_user)
        self._tokens.mark_active(host_id)
        if host_id not in self._hosts.boots:
            reported = ReportedPins(
                handshake.description.key, handshake.pins, enrolled=True, checked_in_at=now
            )
            self._keys.remember(host_id, reported)
        clusters = self._gateway.view.clusters
        age = self._gateway.clusters.directory_age()
        app_url = self._grants.app_url(host_id, admission.apps)
        url_reason, url_message = self._grants.url_fault(app_url, admission.apps)
        response = CheckInResponse(
            app_url=app_url,
            url_reason=url_reason,
            url_message=url_message,
            app_access=self._grants.app_access(host_id, admission.apps),
            app_refusal=self._grants.app_refusal(host_id, handshake.description.apps),
            has_other_hosts=self._shares_first_app(admission),
            has_substitute=self._has_substitute(admission),
            gateways=self._addresses.address_of(self._gateway.settings.cluster)[0],
            keys=self._keys.cluster_keys,
            remote_keys=self._gateway.extensions.remote_gateways.keys_for(
                handshake.description.apps
            ),
            clusters="" if clusters is None or age is None else clusters.text().decode(),
            clusters_age=age or 0.0,
            nats=nats,
        )
        return response.encode()

    def _shares_first_app(self, admission: AcceptedTunnel) -> bool:
        """Return whether a host may serve the first app that it named, and another host does."""
        host_id = admission.handshake.claims.host_id
        named = admission.handshake.description.apps
        if not named or named[0] not in admission.apps:
            return False
        is_refused = bool(self._grants.app_refusal(host_id, named[:1]))
        return not is_refused and any(each.host_id != host_id for each in self._serving(named[0]))

    def _has_substitute(self, admission: AcceptedTunnel) -> bool:
        """Return whether a host has left the rotation, and other hosts serve all its requests."""
        host_id = admission.handshake.claims.host_id
        host = self._hosts.record(host_id) or self._pool.record(host_id)
        if host is None or (host.reason != "left" and self._hosts.takes_requests(host_id)):
            return False
        # An agent names no apps, and it is the only way to its containers.
        return bool(admission.apps) and all(
            not self._grants.app_refusal(host_id, (app_id,))
            and has_substitute(
                host,
                [
                    each
                    for each in self._serving(app_id)
                    if self._hosts.takes_requests(each.host_id)
                ],
                readable_rules(get_rules(self._gateway.state, app_id)),
            )
            for app_id in admission.apps
        )

    async def _authenticate(
        self, pending: HandshakeRequest, trust: TunnelTrust
    ) -> AcceptedTunnel | RefusedTunnel:
        """Verify a host's handshake, and enroll the host if it has a valid token."""
        handshake, caller = pending.opening, client_ip_key(pending.client)
        claims, description = handshake.claims, handshake.description
        now, wall = time.monotonic(), time.time()
        verified = self._grants.verifier.enrollment(claims.host_id)
        known = trust.is_enrolled(handshake) or (
            verified is not None and verified.key == description.key
        )
        # The token's use limit applies instead, because many hosts may share one address.
        has_valid_token = not known and trust.has_valid_token(handshake, wall)
        if wait := self._anonymous_limit.wait(caller, now, known=known or has_valid_token):
            detail = "too many attempts from this address"
            return RefusedTunnel(HandshakeReason.TOO_MANY, detail, min(wait, _UNKNOWN_HOST_WAIT))
        try:
            admission = authorize_handshake(handshake, pending.nonce, trust, now, wall)
            if admission.token is not None:
                if verified is not None and verified.key != description.key:
                    raise not_enrolled()  # the ID belongs to a host confirmed by the verifier
                durable = self._gateway.store
                assert durable is not None, "tokens require a state store"
                request = HostJoinRequest(
                    token=admission.token,
                    host_id=claims.host_id,
                    key=description.key,
                )
                if admission.token.must_replace(claims.host_id, wall):
                    # Uses do not limit replacements, each of which queries the other gateways.
                    account = f"token:{admission.token.token_id}"
                    if wait := self._open_rate_limit.wait(account, now, known=False):
                        detail = "the hosts of this ephemeral token try to join too often"
                        return RefusedTunnel(HandshakeReason.TOO_MANY, detail, wait)
                    request.departed = await self.departures.find(admission.token)
                await self._joins.join(durable, request)
            elif admission.unconfirmed:
                claim = HostClaim(claims.host_id, description.key, handshake.token)
                allowed_apps(await self._grants.verifier.verify(claim), description)
        except HandshakeRefused as rejection:
            if not (has_valid_token and rejection.reason in _TEMPORARY):
                self._anonymous_limit.record_result(caller, now, succeeded=False)
            _log.info("rejected a handshake from %s: %s", claims.host_id, rejection)
            return RefusedTunnel(rejection.reason, rejection.detail)
        self._anonymous_limit.record_result(caller, now, succeeded=True)
        return admission

    def _trust(self, pending: HandshakeRequest) -> TunnelTrust:
        gateway = self._gateway
        settings = gateway.settings
        names = gateway.view.gateway_names.union(
            settings.hostnames, settings.section(TunnelsConfig).server_names
        )
        has_state = gateway.shared.known and not gateway.extensions.is_restoring()
        return TunnelTrust(
            cluster=settings.cluster,
            names=names | _LOCAL_NAMES if pending.local else names,
            enrollments=self._pool.enrollments if has_state else None,
            tokens=self._tokens.by_id,
            can_store=gateway.store is not None,
            verifier=self._grants.verifier.is_configured,
        )

    def release(self, replica_id: str, number: int) -> None:
        """Stop counting a tunnel toward its holder's share."""
        if (shares := self._shares.get(replica_id)) is not None:
            shares.remove(number)

    def release_replica(self, replica_id: str) -> None:
        """Stop counting the tunnels of a process that has exited."""
        self._shares.pop(replica_id, None)
