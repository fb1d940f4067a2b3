"""Decides which tunneled hosts are enrolled, and what they may serve."""

import contextlib
import logging
import time
from collections.abc import Sequence
from typing import Final
from urllib.parse import urlsplit

from smartgw.base.wording import summarize_names
from smartgw.control.context import Context
from smartgw.control.health.heartbeat import MAX_IDLE
from smartgw.features.apps.deleted import was_deleted
from smartgw.features.apps.exposure import access_view, direct_access, other_states
from smartgw.features.apps.queries import get_app
from smartgw.features.hosts.dialed import TunneledHosts
from smartgw.features.hosts.policies import RequiredPolicy
from smartgw.features.hosts.records import token_key
from smartgw.features.hosts.registration import FORMER_HOST, Registrar
from smartgw.features.hosts.registry.grants import Grant
from smartgw.features.hosts.registry.pool import Pool
from smartgw.features.hosts.registry.records import KnownHost
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.features.hosts.trust import EnrollmentRegistry
from smartgw.features.hosts.tunnels.joining import (
    HostVerifier,
    app_url,
    update_token,
)
from smartgw.features.hosts.tunnels.replicas import Siblings
from smartgw.routing.grants import host_grant
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import BY_GATEWAY, Conflict, StateUnavailable
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.messages import (
    RejectionReason,
)
from smartgw_hosts.tunnel.handshake import HandshakeReason, HandshakeRefused, TunnelHandshake

EPHEMERAL_SECONDS: Final = 300.0
"""Time without a tunnel after which an ephemeral enrollment is removed."""
_UNLISTED: Final = (RejectionReason.NOT_ENROLLED, RejectionReason.WRONG_CLUSTER)

_log = logging.getLogger(__name__)


class JoinTokens:
    """The cluster's join tokens for hosts, and the enrollments that they have created."""

    def __init__(
        self, gateway: Context, trust: EnrollmentRegistry, hosts: TunneledHosts, siblings: Siblings
    ) -> None:
        self._gateway = gateway
        self._hosts = hosts
        self._siblings = siblings
        self.by_id = trust.tokens
        self.token_of = trust.token_of
        self._ephemeral = trust.ephemeral
        self._idle: dict[str, float] = {}

    def open_tokens(self) -> list[str]:
        """Return the IDs of the tokens that can still enroll new hosts."""
        wall = time.time()
        return sorted(
            token.token_id
            for token in self.by_id.values()
            # An ephemeral token regains a use whenever an enrollment is removed.
            if token.expires > wall and (token.ephemeral or not token.is_exhausted(wall))
        )

    def has_app_token(self, handshake: TunnelHandshake) -> bool:
        """Return whether a host presents, or has joined with, the join token of a single app."""
        presented = self.by_id.get((handshake.token or "").partition(".")[0])
        tokens = (presented, self.token_of(handshake.claims.host_id))
        return any(token is not None and token.app_id is not None for token in tokens)

    async def revoke(self, host_id: str, key: PublicKey) -> None:
        """End the enrollment of a host at its own request. Raises HandshakeRefused."""
        store, token = self._gateway.store, self.token_of(host_id)
        if store is None or token is None:
            raise HandshakeRefused(HandshakeReason.MALFORMED, "leave: the host has no join token")
        record_key = token_key(token.token_id)

        def plan(state: ConfigState) -> StateChange:
            current = state.get(record_key, EnrollmentToken)
            return {} if current is None else {record_key: current.revoke(key)}

        try:
            await store.commit(plan, BY_GATEWAY)
        except StateUnavailable as error:
            raise HandshakeRefused(
                HandshakeReason.STATE_UNAVAILABLE, f"{error}; try again"
            ) from None
        self._gateway.audit.event("host.leave", {"host_id": host_id, "token_id": token.token_id})

    def mark_active(self, host_id: str) -> None:
        """Restart the idle time of a host that has checked in."""
        self._idle.pop(host_id, None)

    def idle(self) -> list[str]:
        """Return the ephemeral hosts that have had no tunnel to this gateway for five minutes."""
        now, tokens = time.monotonic(), self._ephemeral.values()
        enrolled = (host_id for entry in tokens for host_id, _ in entry.hosts)
        disconnected = (host_id for host_id in enrolled if host_id not in self._hosts.boots)
        self._idle = {host_id: self._idle.get(host_id, now) for host_id in disconnected}
        ended = [entry for entry, since in self._idle.items() if now >= since + EPHEMERAL_SECONDS]
        # Sorted, so that all gateways report the same hosts.
        return sorted(ended)[:MAX_IDLE]

    async def remove_idle(self) -> None:
        """Remove the enrollments of ephemeral hosts that have no tunnel to any gateway."""
        if not self._siblings.all_reporting:
            return  # the hosts may be connected to a gateway that is not reporting
        reports = self._siblings.reports()
        expired = {
            entry for entry in self.idle() if all(entry in report.idle for report in reports)
        }
        for token in list(self._ephemeral.values()) if expired else ():
            remaining = token.without_hosts(expired)
            if remaining != token:
                with contextlib.suppress(Conflict, StateUnavailable):  # retried in ten seconds
                    await self._replace(token, remaining)
                    ended = (host_id for host_id, _ in token.hosts if host_id in expired)
                    _log.info(
                        "removed ephemeral enrollments of token %s: %s",
                        token.token_id,
                        summarize_names(ended),
                    )

    async def _replace(self, token: EnrollmentToken, changed: EnrollmentToken) -> None:
        """Store a changed token. Raises Conflict, StateUnavailable."""
        durable = self._gateway.store
        assert durable is not None, "tokens require a state store"
        await update_token(durable, token, changed)


class HostGrants:
    """What each host may serve, according to its enrollment or to the platform's verifier."""

    def __init__(
        self, gateway: Context, pool: Pool, hosts: TunneledHosts, registrar: Registrar
    ) -> None:
        self._gateway = gateway
        self._pool = pool
        self._hosts = hosts
        self._registrar = registrar
        self.verifier = HostVerifier(
            lambda: gateway.settings, lambda: gateway.state, hosts.invalidate
        )
        pool.on_grant_change.append(hosts.invalidate)
        self._inherited: dict[str, Enrollment] = {}

    def grant_of(self, host_id: str) -> Grant:
        """Return a host's enrollment, or why it is not trusted."""
        grant = self._pool.grant(host_id, time.monotonic(), time.time())
        if grant in _UNLISTED:
            inherited = self._inherited.get(host_id) if self._hosts.is_expected(host_id) else None
            return self.verifier.enrollment(host_id) or inherited or grant
        return grant

    def inherit(self, host: KnownHost, apps: tuple[str, ...]) -> Grant:
        """Return the grant of a host that served `apps` at the gateway's previous generation."""
        grant = self.grant_of(host.host_id)
        if grant in _UNLISTED and self.verifier.is_configured:
            # The verifier is queried when the host connects. Until then, its requests are only
            # queued.
            grant = Enrollment(
                host.host_id, host.description.key, self._gateway.settings.cluster, apps
            )
            self._inherited[host.host_id] = grant
        return grant

    def app_url(self, host_id: str, apps: Sequence[str]) -> str:
        """Return the URL of the first app that a host may serve, or "" if there is none."""
        if not apps or self.app_refusal(host_id, apps[:1]):
            return ""
        return app_url(apps[0], self._gateway.state, self._gateway.settings)

    def url_fault(self, url: str, apps: Sequence[str]) -> tuple[str, str]:
        """Return the reason and the message if visitors cannot reach an `app_url`, or else ""."""
        if not url.startswith("https://"):
            return "", ""
        if get_app(self._gateway.state, apps[0]) is None:
            return "not_registered", "The app is being registered."
        hostname = urlsplit(url).hostname or ""
        status = self._gateway.extensions.statuses.reachability(hostname, apps[0])
        if status is None or status.live:
            return "", ""
        return status.reason or "", f"{status.message} {status.next_step or ''}".strip()

    def app_access(self, host_id: str, apps: Sequence[str]) -> str:
        """Return the access level of the first app that a host may serve, or "" if unknown."""
        if not apps or self.app_refusal(host_id, apps[:1]):
            return ""
        state = self._gateway.state
        if (app := get_app(state, apps[0])) is not None:
            return access_view(state, app, other_states(self._gateway, state))["level"]
        # The app is about to be registered, with the enrollment's policy if there is one.
        enrollment = self.grant_of(host_id)
        if not isinstance(enrollment, Enrollment) or enrollment.policy:
            return ""
        return direct_access(state, apps[0]).level.value

    def app_refusal(self, host_id: str, apps: Sequence[str]) -> str:
        """Return the first reason why one of a host's `apps` is not served, or ""."""
        enrollment = self.grant_of(host_id)
        grant = host_grant(enrollment.apps if isinstance(enrollment, Enrollment) else ())
        required = RequiredPolicy(enrollment.policy if isinstance(enrollment, Enrollment) else "")
        allowed = set(enrollment.allowed((*apps,)) if isinstance(enrollment, Enrollment) else apps)
        for app_id in apps:
            if app_id not in allowed:
                if was_deleted(self._gateway.state, app_id):
                    return FORMER_HOST.message(app_id)
            elif refusal := self._registrar.refusal(grant, app_id, required):
                return refusal.message(app_id)
        return ""
