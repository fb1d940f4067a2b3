"""Moves a call between model servers, deployments and clusters."""

import logging
import time
from typing import Final, cast

from smartgw.base.errors import Reason
from smartgw.features.models.data.call import call_of
from smartgw.features.models.data.fallback import (
    DECLINED,
    UNSERVED,
    CooldownKey,
    Cooldowns,
    Fallback,
    SavedResponse,
    cooldown_seconds,
)
from smartgw.features.models.data.response_ids import NO_CLUSTER, tag_of
from smartgw.proxy.chooser import MAX_HOSTS_TRIED
from smartgw.proxy.proxy import Proxy
from smartgw.proxy.selection import Selector
from smartgw.routing.clusters.failover import AttemptOutcome, RetryPlan
from smartgw.routing.clusters.forward_status import parse
from smartgw.routing.clusters.retries import PEER_REASONS, AttemptFailure
from smartgw.routing.rules.document import HOSTS
from smartgw.routing.snapshot import HostEntry, VirtualHost
from smartgw.telemetry.counters import FallbackCause
from smartgw.telemetry.labels import TokenKind
from smartgw.transport import headers
from smartgw.transport.exchange import SAFE_METHODS, ConnectionPool, Exchange, Sent
from smartgw.transport.upstream.host_pool import HostPool
from smartgw_hosts.http.heads import ResponseHead
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

_ERROR_BODY_SECONDS: Final = 1.0
"""How long a fallback waits for the body of a model server's error response."""
_LOG_SECONDS: Final = 60.0

_log = RateLimitedLogger(_LOG_SECONDS, logging.getLogger(__name__))


class ModelRouter(Selector):
    """Adds stored responses, fallback and cooldowns to the selector of a model call's target."""

    def __init__(self, proxy: Proxy, cooldowns: Cooldowns) -> None:
        super().__init__(proxy.targets, proxy.targets.pools)
        self.falls_back = True
        self._proxy = proxy
        self._targets = proxy.targets
        self._sessions = proxy.targets.sticky.sessions
        self._router = proxy.router
        self._loop = proxy.targets.pools.loop
        self._cooldowns = cooldowns

    def reroute(self, exchange: Exchange, target: VirtualHost) -> bool:
        """Send a request only to the host that stores the response it refers to, if any."""
        router, routed, stored = self._router, exchange.routed, call_of(exchange).stored
        if stored is None or stored.home is None:
            return False
        home = stored.home
        if home.cluster == NO_CLUSTER:
            is_home = target.external and self._sessions.by_token(target, home.host) is not None
        else:
            is_home = not target.external and tag_of(target.app_id) == home.app
        if not is_home:
            if routed is not None and routed.fallbacks:
                self._targets.route_to_next(exchange)
            else:
                self._proxy.fail(exchange, Reason.NO_UPSTREAM)
            return True
        if routed is not None:
            routed.fallbacks = []
        if not target.external:
            # A traffic split may have chosen a version that does not have the stored response.
            app = self._targets.table_of(exchange).app(target.app_id) or target
            target = exchange.target = self._targets.for_call(exchange, app)
        if stored.peer is None:
            self._targets.send_to_owner(exchange, target, only_here=True)
            return True
        assert exchange.view is not None
        read = exchange.request.method in SAFE_METHODS
        plan = RetryPlan(self._proxy.chooser.failover, exchange.view, target.app_id, read=read)
        exchange.track_attempts().plan = plan
        router.forward(
            exchange, plan.only_at(stored.peer, exchange.response_deadline, self._loop.time())
        )
        return True

    def first(self, exchange: Exchange, target: VirtualHost) -> ConnectionPool | None:
        if call_of(exchange).pinned_host is None:
            return self._targets.selectors[target.selector].first(exchange, target)
        return super().choose(exchange, list(self._eligible(exchange, target)))

    def choose(self, exchange: Exchange, hosts: list[HostEntry]) -> ConnectionPool | None:
        assert exchange.target is not None
        return self._targets.selectors[exchange.target.selector].choose(exchange, hosts)

    def _eligible(self, exchange: Exchange, target: VirtualHost) -> tuple[HostEntry, ...]:
        hosts, deployed = target.hosts, exchange.deployed
        if (token := call_of(exchange).pinned_host) is not None:
            pinned = self._sessions.by_token(target, token)
            hosts = () if pinned is None else (pinned,)
        if deployed is None:
            return hosts
        return tuple([host for host in hosts if host.host_id not in deployed.skipped])

    def shortlist(self, exchange: Exchange) -> list[HostEntry] | None:
        deployed = exchange.deployed
        if deployed is not None and not deployed.local:
            return []
        cooling = self._cooldowns.active(_cooldown_key(exchange, remote=False), self._loop.time())
        skips = deployed is not None and bool(deployed.skipped)
        if not cooling and not skips:
            return None
        tried = exchange.track_attempts().tried or set()
        hosts = self.untried(exchange, tried) if len(tried) < MAX_HOSTS_TRIED else []
        if not hosts and not tried and not skips:
            return None  # All hosts are gone. Their pools report the exact reason.
        return [host for host in hosts if host.host_id not in cooling] or hosts

    def is_answer(self, exchange: Exchange, head: ResponseHead, payload: bytes, done: bool) -> bool:
        """Like `Router.accept_response`, but try another server if this one declined the call."""
        call = call_of(exchange)
        if call.replayed_from is None and (
            not self._router.accept_response(exchange, head)
            or self._provider_refused(exchange, head.status)
        ):
            return False
        fallback = call.fallback
        if fallback is None or head.status not in fallback.statuses:
            return True
        report = parse(head.captured.get(headers.ANSWER), head.status)
        fallback.peer_declined = exchange.to_peer is not None and report.declined
        if exchange.to_peer is not None and not report.declined:
            return True  # a 429 may be the peer's own limit, which must not be evaded
        pool = exchange.pool
        retry_after = headers.first_value(head.lines, b"retry-after")
        self._cool_down(exchange, pool, retry_after, status=head.status)
        cause = FallbackCause.DECLINED if head.status in DECLINED else FallbackCause.ERROR
        if pool is None or not self._take_retry(exchange, cause):
            forwarded = exchange.forward_token is not None and exchange.deployed is not None
            call.declined = forwarded and call.repeatable
            return True
        saved = fallback.saved = SavedResponse(
            head, exchange.deployed, host_id=pool.host_id, cluster_id=pool.cluster_id
        )
        saved.feed(payload)
        if done:
            self.fall_back(exchange)
        else:
            fallback.reading = saved
            abandon = self._abandon_error_body
            self._loop.call_later(_ERROR_BODY_SECONDS, self._proxy.run, exchange, abandon, saved)
        return False

    def _provider_refused(self, exchange: Exchange, status: int) -> bool:
        """Fall back or fail, and return True, if a provider rejects its key or redirects a call.

        The client never gets these responses. A rejection may quote the key, and a client that
        follows a redirect may take its own credential along.
        """
        deployed = exchange.deployed
        if deployed is None or deployed.provider is None:
            return False
        pool = cast("HostPool", exchange.pool)
        if status not in (401, 403) and not 300 <= status < 400:
            pool.last_error = ""
            return False
        detail = (
            f"the provider of deployment {deployed.deployment_id} responded with {status}; "
            "check its URL and secret"
        )
        self._cool_down(exchange, pool, status=status)
        if status != 403:
            pool.last_error = detail
            _log(logging.WARNING, pool.address, f"Catalog {deployed.catalog_id}: {detail}")
        if self._take_retry(exchange, FallbackCause.DECLINED):
            fallback = _fallback_of(exchange)
            fallback.failure = fallback.failure or Reason.UPSTREAM_REFUSED
            self.fall_back(exchange)
        else:
            call_of(exchange).attempts = 0
            self._proxy.fail(exchange, Reason.UPSTREAM_REFUSED, detail)
        return True

    def interrupted(self, exchange: Exchange) -> bool:
        call_of(exchange).refusal = None
        saved = _fallback_of(exchange).reading
        if saved is not None:
            self._abandon_error_body(exchange, saved)
        return saved is not None

    def _abandon_error_body(self, exchange: Exchange, saved: SavedResponse) -> None:
        """Stop waiting for the body of an error response, and fall back."""
        if _fallback_of(exchange).reading is saved and not exchange.stopped:
            saved.discard_body()
            self.fall_back(exchange)

    def dropped(self, exchange: Exchange, reason: Reason, *, peer_replied: bool) -> bool:
        fallback = _fallback_of(exchange)
        if exchange.sent is Sent.NONE or not fallback.applies_to(reason):
            return False
        self._cool_down(exchange, exchange.pool)
        if call_of(exchange).repeatable and fallback.count and not fallback.revisits:
            # Allow one more pass over the servers already tried, because in a rolling restart a
            # server goes down just after the previous one has come back.
            fallback.revisits = True
            exchange.track_attempts().tried = None
            if (deployed := exchange.deployed) is not None:
                deployed.others = [*deployed.others, *fallback.abandoned]
        if not self._take_retry(exchange, FallbackCause.RESET):
            return False
        self._proxy.chooser.end_attempt(exchange, AttemptOutcome.BROKEN, peer_replied=peer_replied)
        fallback.reset_locally = exchange.to_peer is None
        fallback.reset = reason if peer_replied or fallback.reset_locally else PEER_REASONS[reason]
        self.fall_back(exchange)
        return True

    def unreachable(self, exchange: Exchange, pool: ConnectionPool | None) -> None:
        self._cool_down(exchange, pool)
        if exchange.to_peer is None and self._has_next_server(exchange, pool):
            self._count_fallback(exchange, FallbackCause.UNREACHABLE)

    def stream_failed(self, exchange: Exchange, status: int) -> None:
        """Avoid a server that sent an error event. `status` is 0 if the event has none."""
        if status in DECLINED:
            self._cool_down(exchange, exchange.pool, status=status)
        elif not 400 <= status < 500:
            self._cool_down(exchange, exchange.pool, status=500)

    def _count_fallback(self, exchange: Exchange, cause: FallbackCause) -> None:
        _fallback_of(exchange).count += 1
        self._proxy.counters.model_fallbacks[cause] += 1

    def _cool_down(
        self,
        exchange: Exchange,
        pool: ConnectionPool | None,
        retry_after: bytes | None = None,
        *,
        status: int = 0,
    ) -> None:
        """Make later calls avoid the model server behind a host or a peer.

        If the call itself may have caused the server's `status`, only its caller is affected.
        """
        if pool is None or exchange.request.method != b"POST":
            return
        if pool.cluster_id and call_of(exchange).pinned_host is not None:
            return  # the call could use only one of the peer's hosts
        key = _cooldown_key(exchange, remote=pool.cluster_id not in ("", self._proxy.cluster))
        deployed = exchange.deployed
        if status in (401, 429) and deployed is not None and deployed.provider is not None:
            # These usually concern the whole account, but an oversized call also gets 429.
            only_caller = not self._cooldowns.record_rejection(key, self._loop.time())
        else:
            only_caller = status in (403, 500) or 300 <= status < 400
        if not only_caller:
            key = key._replace(caller="")
        seconds = cooldown_seconds(retry_after, time.time())
        if self._cooldowns.start(key, pool.cluster_id or pool.host_id, seconds, self._loop.time()):
            self._proxy.counters.model_cooldowns += 1

    def _take_retry(self, exchange: Exchange, cause: FallbackCause) -> bool:
        """Return whether an already delivered call may be retried elsewhere, and count the retry.

        The retry is charged to the budget of the app that the client called, so tenants never share
        a retry budget.
        """
        assert exchange.vhost is not None
        if (
            not exchange.may_retry(AttemptFailure.MODEL_FAILED)
            or self._router.is_overdue(exchange)
            or not self._has_next_server(exchange, exchange.pool)
            or not self._router.take_retry(
                exchange, AttemptFailure.MODEL_FAILED, exchange.vhost.app_id
            )
        ):
            return False
        self._proxy.counters.retries += 1
        self._count_fallback(exchange, cause)
        return True

    def _has_next_server(self, exchange: Exchange, pool: ConnectionPool | None) -> bool:
        """Return whether another server is left to try after this pool's host or peer."""
        deployed, plan = exchange.deployed, exchange.plan
        if deployed is not None and deployed.others:
            return True
        if exchange.to_peer is not None:
            if deployed is None or plan is None:
                return False
            return plan.has_next(self._loop.time(), replayable=True, sent=False)
        tried = exchange.track_attempts().tried_with(pool)
        return len(tried) < MAX_HOSTS_TRIED and bool(self.untried(exchange, tried))

    def fall_back(self, exchange: Exchange) -> None:
        """Abandon the current model server without charging for it, and try the next one."""
        _fallback_of(exchange).reading = None
        call_of(exchange).attempts = 0
        self._router.skip(exchange)

    def exhausted(self, exchange: Exchange, reason: Reason, detail: str) -> bool:
        """Try the next deployment. After the last one, return a server's last response, if any."""
        router, fallback, routed = self._router, _fallback_of(exchange), exchange.routed
        unsent = exchange.sent is Sent.NONE and exchange.may_retry(AttemptFailure.NOT_SERVED)
        if not unsent or router.is_overdue(exchange) or reason not in UNSERVED:
            return False
        if fallback.failure is None and reason is not Reason.NO_UPSTREAM:
            fallback.failure = reason
        deployed = exchange.deployed
        if routed is not None and deployed is not None and deployed.others:
            fallback.abandoned.append(deployed)
            routed.deployed = deployed.others[0]
            routed.deployed.others = deployed.others[1:]
            routed.fallbacks = [HOSTS]
            router.leave_upstream(exchange)
        elif fallback.saved is not None:
            self._replay(exchange, fallback.saved)
        elif fallback.reset is not None:
            # The call may have run, so it is reported and charged as if it had not moved.
            exchange.sent = Sent.FULL
            call_of(exchange).attempts = int(fallback.reset_locally)
            exchange.to_peer = None
            self._proxy.fail(exchange, fallback.reset)
        else:
            router.wait_or_fail(exchange, fallback.failure or reason, detail)
        return True

    def _replay(self, exchange: Exchange, saved: SavedResponse) -> None:
        """Send the client a saved error response, as if no other server had been tried."""
        self._proxy.chooser.end_attempt(exchange, None, peer_replied=exchange.to_peer is not None)
        self._router.cancel_attempt(exchange)
        call = call_of(exchange)
        call.replayed_from = saved.host_id, saved.cluster_id
        call.attempts = 1
        exchange.to_peer = TokenKind.FAILOVER if saved.cluster_id else None
        if exchange.routed is not None:
            exchange.routed.deployed = saved.deployed
        head, body = saved.render()
        self._proxy.reply(exchange, head, body, done=True)


def _fallback_of(exchange: Exchange) -> Fallback:
    fallback = call_of(exchange).fallback
    assert fallback is not None
    return fallback


def _cooldown_key(exchange: Exchange, *, remote: bool) -> CooldownKey:
    assert exchange.vhost is not None
    deployed = exchange.deployed
    return CooldownKey(
        exchange.vhost.app_id,
        model="" if deployed is None else deployed.model,
        deployment_id=exchange.app_id if deployed is None else deployed.deployment_id,
        remote=remote,
        caller=exchange.caller,
    )
