"""The request lifecycle, from the request head to the access log entry.

`accept` runs the filters and then hands the request to `Targets`. `reply` and the methods after it
relay the response, and `refuse` sends an error instead. Every exchange ends in `settle`. If the app
accepts a request before it has read the body, that waits for `end_upload`.

These attributes of `Exchange` recur:

- `downstream`: the client's side. `upstream` is the stream to a host or peer, once there is one.
- `pending`: the request body that is buffered for a connection or, if `replayable`, for a retry.
- `status`: 0 until the response has started. `reason` is set if the gateway itself failed it.
- `vhost`: the app that the client called. The gateway's own API has an empty app ID.
- `forward_token`: set if another gateway forwarded the request to us.
- `limits`: the rate limit headers, which are None until the request has been charged.
- `routed`: what routes and plugins have decided for the request, or None if none apply. Its `held`
  is a response that is waiting for a plugin, and its `encoder` transforms the response body.
- `call`: set if the request is metered, as calls to models are. Its `handler` sees both bodies, and
  may hold them back or rewrite them.

A probe is a request with which a gateway checks that a hostname leads to this installation.
`fence.abandon` notes that a host may still be running a write that we have given up on, so that a
move of the app to another cluster waits for it.
"""

import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from smartgw.base.capacity import CapacityLimit
from smartgw.base.errors import Reason
from smartgw.base.header_names import without_names
from smartgw.proxy import grpc_errors, scoring
from smartgw.proxy.api_responses import ApiResponses
from smartgw.proxy.auth.filter import Recheck
from smartgw.proxy.encoded_bodies import EncodedBodies
from smartgw.proxy.error_format import overload_response
from smartgw.proxy.filters import Filters
from smartgw.proxy.limits.filter import RATE_LIMIT_EXEMPT_REASONS
from smartgw.proxy.local_reply import (
    add_forward_status,
    confirms_upgrade,
    date_line,
    error_response_for,
    grpc_media_type,
    is_grpc_stream,
    lacks_http2,
    local_reply,
    only_client_can_retry,
)
from smartgw.proxy.log_line import build_log_entry
from smartgw.proxy.plugins.body import body_limit_detail
from smartgw.proxy.plugins.caching import made_private
from smartgw.proxy.readmission import AdmittedRequest
from smartgw.proxy.response_headers import ResponseHeaders, is_private
from smartgw.proxy.selection import Selector
from smartgw.proxy.sleep import is_served_by_plugin
from smartgw.proxy.targets import Targets
from smartgw.proxy.trace_environment import collector_url
from smartgw.proxy.usage_meter import UsageMeter
from smartgw.routing import cors
from smartgw.routing.clusters.forward_tokens import ForwardToken
from smartgw.routing.clusters.retries import NO_HOST, OUTCOMES
from smartgw.routing.credentials import SUBPROTOCOLS
from smartgw.routing.host_score import HostFault
from smartgw.routing.rules.routed import PluginResponse, Routed
from smartgw.telemetry.app_refusal import decode_refusal
from smartgw.telemetry.counters import Counters
from smartgw.transport import headers
from smartgw.transport.exchange import PENDING_LIMIT, Exchange, ResponseState, Sent, UpstreamStream
from smartgw.transport.exchange_handler import ExchangeHandler, FilterAction
from smartgw_hosts.http.heads import CHUNKED, HTTP_2, ResponseHead
from smartgw_hosts.http.subscriptions import is_subscription
from smartgw_hosts.http.writer import FlushQueue

if TYPE_CHECKING:
    from smartgw.proxy.access_log import AccessLog
    from smartgw.proxy.auth.token_cache import IssuerSource
    from smartgw.routing.clusters.view import ClusterView
    from smartgw.routing.rules.plugin_entry import PluginEntry
    from smartgw.routing.snapshot import Snapshot, VirtualHost
    from smartgw.settings.gateway import Settings
    from smartgw.transport.upstream.peer_pool import PeerPools
    from smartgw.transport.upstream.pools import Pools

_PROBE_REASONS: Final = frozenset((Reason.RESERVED_PATH, Reason.UNKNOWN_HOST, Reason.NOT_READY))
"""Rejections that a probe could trigger. A stale gateway may not know its hostname."""
_HOST_UNREACHABLE: Final = NO_HOST - {Reason.SATURATED} | {
    Reason.PEER_UNREACHABLE,
    Reason.OWNER_MISMATCH,
}
"""Error reasons indicating that a pinned call's host is unreachable."""
_PROBE_LINES: Final = (b"Content-Type: application/json", b"Cache-Control: no-store")


class Proxy(ExchangeHandler):
    """Handles all requests in a process. `log` is None if the access log is off.

    `open_tunnel` handles tunnel handshakes from hosts. `answer_probe` returns the response body for
    an expected probe, or None for other requests. Its second argument says whether the request has
    passed the rate limit.
    """

    def __init__(
        self,
        settings: Settings,
        pools: Pools,
        counters: Counters,
        log: AccessLog | None,
        *,
        peers: PeerPools | None = None,
        issuers: IssuerSource | None = None,
        on_stale_clusters: Callable[[], None] | None = None,
        on_write_refused: Callable[[str], None] | None = None,
        on_key_used: Callable[[str], None] | None = None,
    ) -> None:
        """Create the proxy and register it as the event handler of `pools`.

        Args:
            peers: The connections to other clusters' gateways.
            issuers: Provides the signing keys of token issuers.
            on_stale_clusters: Called when a host reports a newer cluster list.
            on_write_refused: Called with the ID of a host whose write guard rejects a write.
            on_key_used: Called with the IDs of the API keys that are in use.
        """
        self.counters = counters
        self.flush_queue = FlushQueue(pools.loop)
        self.shedding = False
        self.upgraded = {}
        self.cluster = settings.cluster
        self.targets = Targets(self, pools, peers, settings.cluster, on_stale_clusters)
        self.router = self.targets.router
        self.router.on_write_refused = on_write_refused
        self.chooser = self.targets.chooser
        self.filters = Filters(
            settings, self, self.targets, self._recheck_for, issuers, on_key_used
        )
        self.limits = self.filters.limits
        self._plugins = self.filters.plugins
        self._credential_watch = self.filters.callers.watch
        self._loop = pools.loop
        self._response_names = headers.response_names()
        self._log = log
        self.usage = UsageMeter()
        self._headers = ResponseHeaders(self.targets, self.limits, settings.cluster)
        self.open_tunnel: Callable[[Exchange], None] = self._refuse_tunnel
        self.answer_probe: Callable[[Exchange, bool], bytes | None] | None = None
        self._api_responses = ApiResponses(self)
        self._encoded_bodies = EncodedBodies(self, pools.loop)
        self._unsent: list[UpstreamStream] = []
        pools.handler = self
        self._apply_settings(settings)

    def configure(self, settings: Settings) -> None:
        """Apply settings to new requests."""
        self._apply_settings(settings)
        self.filters.configure(settings)

    def serve_models(
        self,
        selector: Selector,
        receive_deployment: Callable[[Exchange, ForwardToken, bytes], None],
    ) -> None:
        """Choose the hosts of model calls with `selector`. See `Filters.receive_deployment`."""
        self.targets.models = selector
        self.filters.receive_deployment = receive_deployment

    def serve_tunnels(self, open_tunnel: Callable[[Exchange], None]) -> None:
        """Pass the tunnel handshakes of hosts to `open_tunnel`."""
        self.open_tunnel = open_tunnel

    def answer_probes(self, answer: Callable[[Exchange, bool], bytes | None]) -> None:
        """Answer reachability probes with `answer`. The class docstring describes it."""
        self.answer_probe = answer

    def set_snapshot(self, snapshot: Snapshot) -> None:
        """Route new requests with this version of the routing table."""
        self.targets.snapshot = snapshot

    def set_clusters(self, view: ClusterView) -> None:
        """Route new requests with this list of clusters."""
        self.targets.view = view
        self.chooser.failover.apply_view(view)

    def serve_api(self, vhost: VirtualHost | None) -> None:
        """Send requests for the gateway's own hostnames to `vhost`. None turns the API off."""
        self.targets.own_vhost = vhost

    def set_platform_plugins(self, plugins: tuple[PluginEntry, ...] | None) -> None:
        """Set the plugins of all apps. None means that they failed to load, so requests fail."""
        self.filters.platform = plugins

    def set_sign_in_gate(self, gate: Callable[[], PluginEntry]) -> None:
        """Set the function that returns the plugin that runs first for apps with `sign_in`."""
        self.filters.sign_in_gate = gate

    def _apply_settings(self, settings: Settings) -> None:
        """Apply the settings that do not belong to a filter."""
        proxy = settings.proxy
        traced = collector_url(settings.traces.url, os.environ) is not None
        # The salt headers keep callers apart in a model server's caches. Only the gateway may set
        # them, so they are removed from incoming requests.
        salt_headers = proxy.cache_salt_header, proxy.media_salt_header
        self.request_names = headers.request_names(
            (*proxy.removed_headers, *salt_headers), traced=traced
        )
        self.trusted_request_names = headers.trusted_request_names(salt_headers, traced=traced)
        self.targets.waiter.set_timeout(settings.upstream.restart_timeout)
        self.targets.base_domains = tuple(domain.encode() for domain in settings.base_domains)

    # ---- incoming requests ----

    def accept(self, exchange: Exchange) -> None:
        """Start processing a request whose head is complete."""
        self.counters.requests_in_flight += 1
        self._run_filters(exchange, 0)

    def _run_filters(self, exchange: Exchange, index: int) -> None:
        """Run the filters from position `index`, and route the request if none of them stops it."""
        filters = self.filters.table
        while index < len(filters):
            result = filters[index](exchange)
            index += 1
            if result is None:
                continue
            if isinstance(result, Reason):
                self._stop(exchange, result)
            elif result is FilterAction.WAIT:
                exchange.next_filter = index
            elif result is FilterAction.REPLY:
                self.send_answer(exchange)
            elif result is FilterAction.TUNNEL:
                self.open_tunnel(exchange)
            elif result is FilterAction.ACME_CHALLENGE:
                challenge_body = exchange.detail.encode()
                lines = [b"Content-Type: text/plain", b"Content-Length: %d" % len(challenge_body)]
                self.answer(exchange, 200, lines, challenge_body, close=False)
            else:
                # The only action left is `FilterAction.PREFLIGHT`.
                self.answer(exchange, 204, exchange.preflight or [], body=b"", close=False)
            return
        if exchange.request.length == CHUNKED:
            # The client may stream for as long as it likes, so keep checking its credential.
            self._credential_watch.add(exchange)
        self.targets.route(exchange)

    def resume(self, exchange: Exchange, reason: Reason | None) -> None:
        """Continue with the next filter after a filter has waited, or reject with `reason`."""
        # `refusal` is set if the request was already rejected, and waited only to be charged.
        reason = reason or exchange.refusal
        if reason is None and exchange.credential is not None:
            # The credential may have expired since the last periodic check.
            refusal = self._credential_watch.refusal(exchange)
            if refusal is not None:
                reason = refusal.reason
                exchange.detail = refusal.detail
        if reason is None:
            self._run_filters(exchange, exchange.next_filter)
        else:
            self._stop(exchange, reason)

    def readmit(self, exchange: Exchange) -> None:
        exchange.downstream.cancel_if_disconnected()
        if not exchange.ended:
            self._credential_watch.check_now(exchange)

    def _recheck_for(self, exchange: Exchange) -> Recheck:
        """Return the function that checks whether a request in progress is still allowed."""
        return AdmittedRequest(exchange, self.filters, self.targets).check

    def send_answer(self, exchange: Exchange) -> None:
        """Send the response that a plugin or a status upstream has generated."""
        vhost = exchange.vhost
        if vhost is not None and vhost.config.depends_on_visits and is_served_by_plugin(exchange):
            self.targets.visits.add(vhost.app_id, exchange)
        status, lines, body = self._plugins.answer(exchange)
        self.answer(exchange, status, lines, body, close=False)

    def _refuse_tunnel(self, exchange: Exchange) -> None:
        """Reject a tunnel handshake. This is `open_tunnel` until a real handler replaces it."""
        self.refuse(exchange, Reason.RESERVED_PATH)

    def _stop(self, exchange: Exchange, reason: Reason) -> None:
        """Reject a request with a filter's reason.

        Rejected requests count toward the rate limit too, so a request that was stopped before the
        rate limit filter is charged here. If it is over the limit, it gets a 429 instead, unless
        its reason is exempt.
        """
        is_uncharged = exchange.limits is None
        # A refused forward is not charged, because its real client is unknown.
        if is_uncharged and reason is not Reason.FORWARD_REFUSED:
            # A probe is not the app's traffic, and a 429 would not tell it who has answered.
            if self._reply_to_probe(exchange, reason, admitted=False):
                return
            if reason in RATE_LIMIT_EXEMPT_REASONS:
                self.limits.charge_unenforced(exchange)
            else:
                exchange.refusal = reason
                limit_result = self.limits.charge(exchange)
                if isinstance(limit_result, FilterAction):
                    return  # the counter answers later, and `resume` then sends the refusal
                reason = limit_result or reason
        self.refuse(exchange, reason)

    def reject(self, exchange: Exchange, reason: Reason, detail: str) -> None:
        """Respond with an error to a request that skips the filters, such as a malformed one."""
        self.counters.requests_in_flight += 1
        head_was_parsed = exchange.request.method != b""
        if head_was_parsed:
            # The error response and the access log need the client and the hostname.
            self.filters.identify(exchange)
            self.filters.normalize_hostname(exchange)
        else:
            self.filters.assign_request_id(exchange)
        self.limits.charge_unenforced(exchange)
        self.refuse(exchange, reason, detail)

    def shed(self, client: str, limit: CapacityLimit) -> tuple[int, list[bytes], bytes]:
        """Return the status, header lines and body for a connection that exceeds `limit`."""
        lines: list[bytes] = []
        self.limits.headers_for_client(client).add_to(lines)
        return overload_response(lines, limit.detail)

    def body(self, exchange: Exchange, payload: bytes) -> None:
        """Send a part of the request body upstream, or buffer it until there is a connection."""
        exchange.received += len(payload)
        self.usage.watch(exchange)
        routed = exchange.routed
        scans_body = routed is not None and routed.scans_body
        if scans_body and not self.filters.destinations.scan(exchange, payload):
            return
        if exchange.call is not None and exchange.call.handler.request_body(exchange, payload):
            return  # the handler of the metered call has taken these bytes
        if (
            routed is not None
            and routed.max_body_bytes is not None
            and exchange.received > routed.max_body_bytes
        ):
            # If the gateway's own response is only waiting for a plugin, do not send a second one.
            already_answered = routed.held is not None and exchange.upstream is None
            if not already_answered:
                self.fail(exchange, Reason.BODY_TOO_LARGE, body_limit_detail(routed.max_body_bytes))
            return
        if exchange.upstream is not None:
            if exchange.replayable:
                exchange.buffer_for_retry(payload)
            exchange.upstream.send_body(payload)
            return
        if exchange.is_answered:
            return  # the app has left, and the rest only keeps the client's connection usable
        exchange.buffer_body(payload)
        if exchange.pending_size > PENDING_LIMIT:
            exchange.downstream.pause_reading()
            if scans_body:
                self.filters.destinations.release(exchange)

    def body_end(self, exchange: Exchange, trailers: list[bytes]) -> None:
        """Finish the request body, and pass on the trailers that a host may see."""
        exchange.end_request()
        if exchange.score is not None:
            exchange.waiting_since = self._loop.time()
        if trailers:
            trailers = headers.passing_trailers(
                trailers, self.request_names, exchange.request.nominated
            )
            if exchange.routed is not None:
                # A trailer must not bring back a header that a plugin has removed or replaced.
                trailers = without_names(trailers, exchange.routed.guarded)
        exchange.trailers = trailers
        if exchange.routed is not None and exchange.routed.scans_body:
            guards = self.filters.destinations
            if not guards.scan(exchange, b"") or guards.release(exchange):
                return
        if exchange.call is not None and exchange.call.holding:
            # The call was waiting for its complete body, and can now be routed.
            exchange.call.handler.request_end(exchange)
        elif exchange.upstream is not None:
            exchange.sent = Sent.FULL
            exchange.upstream.send_end(trailers)
        if exchange.is_answered:
            self.end_upload(exchange)

    def end_upload(self, exchange: Exchange) -> None:
        self.router.drop(exchange)
        exchange.downstream.end_upload(exchange)
        self.settle(exchange)

    # ---- upstream events (see router.py) ----

    def stream_ready(self, exchange: Exchange, stream: UpstreamStream) -> None:
        self.router.send_on_stream(exchange, stream)

    def attempt_failed(self, exchange: Exchange, reason: Reason) -> None:
        """Try another destination, because no connection to the host or peer could be opened."""
        # The exact cause is reported in the host's status, not to the client.
        self.run(exchange, self.router.on_connect_failed, reason)

    def evict(self, exchange: Exchange, limit: CapacityLimit = CapacityLimit.CLIENT_SHARE) -> None:
        """End a request whose client holds a connection or memory that other clients need."""
        # Neither the host nor a peer is to blame, and the request is not retried.
        self.chooser.end_attempt(exchange, outcome=None)
        self.targets.fence.abandon(exchange)
        exchange.exceeded_limit = limit
        response_started = exchange.status != 0
        if response_started:
            # `refuse` normally counts the limit, but it is too late for an error response.
            self.counters.capacity_rejected[limit] += 1
            self.fail(exchange, Reason.CLIENT_STALLED)
        else:
            self.fail(exchange, Reason.OVERLOADED)

    def unanswered(self, exchange: Exchange, now: float) -> None:
        """Prepare for a retry while the pool checks whether a slow host is still alive."""
        self.chooser.probe_other_host(exchange, now)

    def host_unresponsive(self, exchange: Exchange) -> None:
        self.router.on_unresponsive(exchange)

    def connection_stuck(self, exchange: Exchange, loses_data: bool) -> None:
        self.router.on_stuck(exchange, loses_data)

    def peer_responded(self, cluster_id: str) -> None:
        """Close the circuit breaker of a peer whose gateway is responding again."""
        self.chooser.failover.breaker(cluster_id).record_response()

    def retry_unprocessed(self, exchange: Exchange) -> None:
        self.router.on_unprocessed(exchange)

    def upload_refused(self, exchange: Exchange) -> None:
        self.router.drop(exchange)
        # A response that still waits for a plugin or an encoder stops the upload when it ends.
        if exchange.is_answered and not exchange.downstream.skip_upload(exchange):
            self.end_upload(exchange)

    def track_unsent(self, stream: UpstreamStream) -> None:
        self._unsent = [each for each in (*self._unsent, stream) if each.buffered()]

    def count_unsent(self) -> int:
        self._unsent = [each for each in self._unsent if each.buffered()]
        return len(self._unsent)

    def upstream_failed(self, exchange: Exchange, reason: Reason, detail: str) -> None:
        """Handle a malformed or incomplete response. Only one that has not begun can be retried."""
        if exchange.routed is not None:
            exchange.routed.held = None  # discard a response that was waiting for a plugin
        if exchange.pool is not None:
            exchange.pool.count_missing_response()
            if exchange.pool.tunneled:
                self.targets.fence.abandon(exchange)  # the app may outlive its tunnel
        response_started = exchange.status != 0
        fault = HostFault.TRUNCATED if response_started else HostFault.ERRORS
        scoring.on_failure(exchange, fault, self._loop.time())
        if response_started:
            self.fail(exchange, reason, detail)
        else:
            self.router.failed(exchange, reason, detail)

    # ---- responses ----

    def interim(self, exchange: Exchange, head: ResponseHead) -> None:
        """Pass on a 1xx response.

        Send 100 only once, and only to a client that asked for it.
        """
        if head.status == 100:
            if not exchange.request.expect:
                return
            exchange.request.expect = False  # the client no longer waits for 100 Continue
        from_peer = exchange.downstream.client_address.cluster != ""
        is_http1_client = exchange.request.version < HTTP_2 and not from_peer
        if head.status == 103 and is_http1_client:
            # Many HTTP/1.1 clients mistake 103 for the final response (RFC 8297 3).
            return
        if exchange.call is not None:
            exchange.call.handler.sanitize(exchange, head)
        if head.marked:
            # The parser marks the lines that may need editing: rate limits, cookies and CORS.
            self._headers.remove_host_limits(exchange, head)
            self._headers.strip_wide_cookie_domains(exchange, head)
            assert exchange.vhost is not None
            cors.remove(exchange.vhost.config, head.lines, head.marked)
        if exchange.downstream.send_interim(head) and not exchange.ended:
            # The client has now seen a part of a response, which rules out a retry.
            exchange.response_state = ResponseState.INTERIM

    def reply(self, exchange: Exchange, head: ResponseHead, payload: bytes, done: bool) -> None:
        """Handle the final response head of a host or peer, which may still lead to a retry.

        `payload` is the start of the body, and `done` means that it is the whole body.
        """
        if head.marked:
            self._headers.remove_host_limits(exchange, head)
        if exchange.call is not None:
            # The handler of a metered call decides on retries, and calls `deliver` itself.
            exchange.call.handler.response(exchange, head, payload, done)
        elif self.router.accept_response(exchange, head):
            self.deliver(exchange, head, payload, done)

    def deliver(self, exchange: Exchange, head: ResponseHead, payload: bytes, done: bool) -> None:
        """Run the plugins on a final response and send it to the client."""
        is_gateway_api = exchange.vhost is not None and not exchange.vhost.app_id
        if is_gateway_api:
            # Only the API knows who the caller is, so its limits apply once it has responded.
            limit_result = self.limits.handle_api_response(exchange, head)
            if limit_result is None:
                limit_result = self._api_responses.admit(exchange, head, done)
            if limit_result is not None:
                # A page that could have read the API's response may read its replacement.
                self.refuse(
                    exchange, limit_result, extra_lines=cors.access_control_lines(head.lines)
                )
                return
            if headers.REFUSAL in head.captured:
                exchange.app_refusal = decode_refusal(head.captured[headers.REFUSAL])
        if exchange.request.upgrade and head.status < 300 and exchange.request.version == HTTP_2:
            # The client would mistake a 2xx for an open WebSocket (RFC 8441 5).
            self.fail(exchange, Reason.UPGRADE_FAILED, f"{head.status} instead of 101")
            return
        if head.status >= 400 and lacks_http2(exchange, head):
            # The app rejected a gRPC call that reached it over HTTP/1.1, so explain that to the
            # client. Any client can trigger this, so log the app's status and not a gateway error.
            lines = grpc_errors.rejected_over_http1(head.status)
            self._send_local_reply(exchange, head.status, lines, body=b"", close=False, grpc=True)
            return
        if exchange.call is not None:
            exchange.call.handler.sanitize(exchange, head)
        routed = exchange.routed
        if routed is not None and routed.plugins:
            is_ready = self._plugins.response(exchange, routed, head, payload, done)
            if not is_ready:
                return  # it waits for a plugin (see `release`), or an error has replaced it
        self._begin_reply(exchange, head, payload, done)

    def release(self, exchange: Exchange, response: PluginResponse) -> None:
        """Send a response that was held back for a plugin, with the body that has arrived since."""
        head = response.head
        routed = exchange.routed
        if head is None:
            # There is no upstream head, so the gateway or a plugin has generated this response.
            self._send_plugin_response(exchange, response)
            return
        assert routed is not None
        self._plugins.apply(routed, response)
        if exchange.upstream is not None:
            # Resume first, because writing to a slow client may pause reading again.
            exchange.upstream.resume_reading()
        self._begin_reply(exchange, head, b"".join(response.parts), response.done)
        if response.end is not None and not exchange.ended:
            # The upstream finished its response while it was held back.
            trailers, nominated = response.end
            self.reply_end(exchange, trailers, nominated)

    def _begin_reply(
        self, exchange: Exchange, head: ResponseHead, payload: bytes, done: bool
    ) -> None:
        """Send the client the response head and the first bytes of the body."""
        exchange.pending = None  # no retry can follow, so the request body is no longer needed
        if exchange.call is not None:
            payload = exchange.call.handler.response_start(exchange, head, payload, done)
        exchange.sent_bytes = len(payload)
        exchange.begin_response(head.status)
        if not done:
            # The response may stream for a long time, so keep checking the caller's credential.
            self._credential_watch.add(exchange)
            self.usage.watch(exchange)
            exchange.is_subscription = head.length < 0 and is_subscription(
                exchange.request.method, head.lines
            )
        self._headers.add(exchange, head)
        lines = head.lines
        routed = exchange.routed
        postponed = b""
        if routed is not None and routed.encoder is not None:
            encoded = self._encoded_bodies.encode_now(routed.encoder, payload)
            if encoded is None:
                postponed, payload = payload, b""
            elif done:
                payload = encoded + routed.encoder.end()
                head.length = len(payload)
                lines.append(b"Content-Length: %d" % head.length)
            else:
                payload = encoded
            exchange.sent_bytes = len(payload)
        if head.status == 426 and head.upgrade:
            # The client needs these headers to know what to upgrade to (RFC 9110 15.5.22).
            lines += [b"Connection: Upgrade", b"Upgrade: " + b", ".join(head.upgrade)]
        exchange.downstream.send_head(
            exchange, head.status, head.phrase, lines, head.length, payload, done and not postponed
        )
        if postponed and routed is not None:
            self._encoded_bodies.send(exchange, routed, postponed)
            if done:
                self._encoded_bodies.end(exchange, routed, partial(self._send_end, trailers=[]))
        elif done:
            self._finish_reply(exchange)

    def reply_body(self, exchange: Exchange, payload: bytes) -> None:
        """Send the client more of the response body."""
        routed = exchange.routed
        if routed is not None and routed.held is not None:
            # A plugin is still processing the head, so `release` sends these bytes later.
            routed.held.parts.append(payload)
            return
        if exchange.call is not None:
            payload = exchange.call.handler.response_body(exchange, payload)
            if not payload:
                return
        if routed is not None and routed.encoder is not None:
            self._encoded_bodies.send(exchange, routed, payload)
            return
        exchange.sent_bytes += len(payload)
        exchange.downstream.send_body(payload)

    def reply_end(
        self,
        exchange: Exchange,
        trailers: list[bytes],
        nominated: frozenset[bytes] = frozenset(),
    ) -> None:
        """End the response. Only clients that accept trailers get them (RFC 9110 6.5.1).

        `nominated` holds the names in the response's Connection header, which are not passed on.
        """
        routed = exchange.routed
        if routed is not None and routed.held is not None:
            # A plugin is still processing the head, so `release` ends the response later.
            routed.held.end = trailers, nominated
            return
        if exchange.call is not None:
            rest = exchange.call.handler.response_end(exchange)
            if rest is None:
                return  # the call's handler has held the response back
            if rest:
                self.reply_body(exchange, rest)
        if trailers:
            if headers.wants_trailers(exchange.request):
                trailers = headers.passing_trailers(trailers, self._response_names, nominated)
            else:
                trailers = []
            if routed is not None:
                # A trailer must not bring back a header that a plugin has removed or replaced.
                trailers = without_names(trailers, routed.guarded_in_response)
        if routed is not None and routed.encoder is not None:
            self._encoded_bodies.end(exchange, routed, partial(self._send_end, trailers=trailers))
        else:
            self._send_end(exchange, trailers)

    def _send_end(self, exchange: Exchange, trailers: list[bytes]) -> None:
        exchange.downstream.send_end(exchange, trailers)
        self._finish_reply(exchange)

    def _finish_reply(self, exchange: Exchange) -> None:
        """End an exchange whose response has been sent completely, unless its upload goes on."""
        if exchange.is_answered:
            exchange.is_body_timed = False  # the rest of the upload is not the host's time
        else:
            self.settle(exchange)

    def switch(self, exchange: Exchange, head: ResponseHead, stream: UpstreamStream) -> None:
        """Start relaying after a 101 response, or send 502 if it does not match the request."""
        if exchange.upgrade is None or not confirms_upgrade(exchange, head):
            self.upstream_failed(
                exchange,
                Reason.UPGRADE_FAILED if exchange.upgrade else Reason.UPSTREAM_MALFORMED,
                "101 without a matching upgrade",
            )
        elif self.router.accept_response(exchange, head):
            self._headers.remove_host_limits(exchange, head)
            if exchange.call is not None:
                exchange.call.handler.sanitize(exchange, head)
            routed = exchange.routed
            if routed is not None and routed.plugins:
                self._plugins.response(exchange, routed, head, payload=b"", done=False)
            exchange.begin_response(head.status)
            self._headers.add(exchange, head)
            if exchange.subprotocol and headers.first_value(head.lines, SUBPROTOCOLS) is None:
                # A browser sent its credential as a subprotocol, and fails the connection if the
                # response selects none.
                head.lines.append(b"Sec-WebSocket-Protocol: " + exchange.subprotocol)
            self.counters.websocket_upgrades += 1
            self._credential_watch.add(exchange)
            self.usage.watch(exchange)
            # The relay takes over both connections, so the exchange itself is finished.
            exchange.downstream.upgrade(exchange, head, stream)
            self.settle(exchange)

    # ---- completion and errors ----

    def downstream_lost(self, exchange: Exchange) -> None:
        """Cancel the request of a client that has left."""
        scoring.on_client_left(exchange, self._loop.time())
        self.counters.downstream_aborts += 1
        self.targets.fence.abandon(exchange)
        self.router.drop(exchange)
        self.settle(exchange)

    def timed_out(self, exchange: Exchange, by_client: bool) -> None:
        """Fail a request because its response head, or the next part of its body, is overdue.

        `by_client` means that the client has stopped reading the response.
        """
        pool = exchange.pool
        response_started = exchange.status != 0
        if pool is not None and exchange.sent is Sent.NONE and not response_started:
            exchange.exceeded_limit = pool.reached_limit()
            if exchange.exceeded_limit is not None:
                # The request never left our queue, so neither the app nor a peer is to blame.
                self.chooser.end_attempt(exchange, outcome=None)
                self.fail(exchange, Reason.OVERLOADED)
                return
        self.targets.fence.abandon(exchange)
        stalled = by_client and response_started
        if not by_client and exchange.request_done:
            fault = HostFault.TRUNCATED if response_started else HostFault.TIMEOUTS
            scoring.on_failure(exchange, fault, self._loop.time())
        timeout_reason = self.router.error_reason(exchange, Reason.UPSTREAM_TIMEOUT)
        self.fail(exchange, Reason.CLIENT_STALLED if stalled else timeout_reason)

    def fail(self, exchange: Exchange, reason: Reason, detail: str = "") -> None:
        """Cancel the current attempt, and send an error or abort a response that has started."""
        self.router.drop(exchange)
        self.chooser.end_attempt(exchange, OUTCOMES.get(reason))
        response_started = exchange.status != 0
        if response_started:
            exchange.reason = reason
            if reason is not Reason.CLIENT_STALLED and is_grpc_stream(exchange):
                # gRPC can still report an error after the head, in its trailers.
                trailers = grpc_errors.status_lines(
                    reason, error_response_for(exchange, reason), detail
                )
                exchange.downstream.send_end(exchange, trailers)
            else:
                # Only a reset tells the client that the response is incomplete.
                exchange.downstream.reset()
            self.settle(exchange)
        elif exchange.request.version == HTTP_2 and only_client_can_retry(exchange, reason):
            exchange.reason = reason
            # The status is only for logs and metrics. The client gets REFUSED_STREAM, which tells
            # it that it can safely send the request again.
            exchange.begin_response(error_response_for(exchange, reason).status)
            exchange.downstream.refuse_unprocessed()
            self.settle(exchange)
        else:
            self.refuse(exchange, reason, detail)

    def refuse(
        self,
        exchange: Exchange,
        reason: Reason,
        detail: str = "",
        *,
        extra_lines: Sequence[bytes] = (),
    ) -> None:
        """Respond with a gateway error."""
        if self._reply_to_probe(exchange, reason, admitted=True):
            return
        if reason is Reason.OVERLOADED or reason is Reason.SATURATED:
            detail = self._record_capacity_limit(exchange, reason) or detail
        needs_one_host = exchange.call is not None and exchange.call.pinned_host is not None
        # A forwarding gateway gets the original reason, because it may try another of our gateways.
        if needs_one_host and exchange.forward_token is None and reason in _HOST_UNREACHABLE:
            # The call refers to a stored response, which no other host has.
            reason = Reason.RESPONSE_UNAVAILABLE
        error = error_response_for(exchange, reason)
        exchange.reason = reason
        lines, body = local_reply(exchange, reason, detail)
        lines += extra_lines
        self.answer(exchange, error.status, lines, body, error.close)

    def _reply_to_probe(self, exchange: Exchange, reason: Reason, *, admitted: bool) -> bool:
        """Answer a request that is about to be rejected, if it is a probe. Return True if so.

        Probes are recognized only here, so that accepted requests never pay for the check.
        `admitted` says whether the request has passed the rate limit.
        """
        answer_probe = self.answer_probe
        if answer_probe is None or reason not in _PROBE_REASONS:
            return False
        body = answer_probe(exchange, admitted)
        if body is None:
            return False
        exchange.is_probe = True
        lines = [*_PROBE_LINES, b"Content-Length: %d" % len(body)]
        self._send_local_reply(exchange, status=200, lines=lines, body=body, close=False)
        return True

    def _record_capacity_limit(self, exchange: Exchange, reason: Reason) -> str:
        """Count the capacity limit that rejected a request, and return its description."""
        limit = exchange.exceeded_limit
        if limit is None and reason is Reason.SATURATED and exchange.target is None:
            # Without a target, a model catalog has rejected the call because all hosts are full.
            limit = CapacityLimit.TUNNEL_STREAMS
        if limit is None:
            return exchange.detail  # already counted by the listener or another cluster
        self.counters.capacity_rejected[limit] += 1
        return limit.detail

    def answer(
        self, exchange: Exchange, status: int, lines: list[bytes], body: bytes, close: bool
    ) -> None:
        """Send a gateway-generated response, after the request's plugins have processed it.

        With `close`, an HTTP/1 connection is closed afterward.
        """
        routed = exchange.routed
        if routed is None and (plugins := self.filters.shared_plugins(exchange)):
            # The request was rejected before it was matched to a route.
            routed = exchange.routed = Routed(None, plugins)
        if routed is not None and routed.plugins:
            response = self._plugins.gateway_response(exchange, routed, status, lines, body, close)
            # Without a response, a plugin is still working on it, and `release` sends it later.
            if response is not None:
                self._send_plugin_response(exchange, response)
        else:
            self._send_local_reply(exchange, status, lines, body, close)

    def _send_plugin_response(self, exchange: Exchange, response: PluginResponse) -> None:
        """Send a gateway-generated response after the plugins have processed it."""
        body = response.body or b""
        lines: list[bytes] = []
        for line in response.lines:
            if line.startswith(b"Content-Length:"):
                # A plugin may have replaced the body.
                line = b"Content-Length: %d" % len(body)
            elif line[:11].lower() == b"set-cookie:":
                line = self._headers.narrow_cookie(exchange, line)
            lines.append(line)
        self._send_local_reply(exchange, response.status, lines, body, response.close)

    def _send_local_reply(
        self,
        exchange: Exchange,
        status: int,
        lines: list[bytes],
        body: bytes,
        close: bool,
        *,
        grpc: bool = False,
    ) -> None:
        """Add the standard headers to a gateway-generated response, send it and end the exchange.

        A gateway error is converted to a gRPC status if the request is a gRPC call. `grpc` asks for
        that conversion even though the status is the app's own.
        """
        if exchange.reason is None and is_private(exchange):  # errors are `no-store` already
            lines = made_private(lines)
        # If the request was never charged, fall back to the local counts.
        limit_headers = exchange.limits or self.limits.headers_for(exchange)
        limit_headers.add_to(lines)
        lines.append(date_line(int(time.time())))
        lines.append(b"X-Request-Id: " + exchange.request_id)
        exchange.begin_response(status)
        is_error = grpc or exchange.reason is not None
        grpc_type = grpc_media_type(exchange, status) if is_error else None
        if grpc_type is not None:
            # Logs and metrics keep the HTTP status of the error.
            lines, body = grpc_errors.response(grpc_type, lines)
            status = 200
        payload = b"" if exchange.request.method == b"HEAD" else body
        exchange.sent_bytes = len(payload)
        if exchange.forward_token is not None:
            # Tell the forwarding gateway what happened, so that it can decide whether to retry.
            add_forward_status(
                exchange, exchange.forward_token, exchange.view or self.targets.view, lines
            )
        self.router.drop(exchange)
        phrase = b""  # use the default reason phrase
        done = True  # `payload` is the whole body
        exchange.downstream.send_head(
            exchange, status, phrase, lines, len(body), payload, done, close
        )
        self.settle(exchange)

    def settle(self, exchange: Exchange) -> None:
        """Release all resources of an exchange, count it and log it. Further calls do nothing."""
        if exchange.ended:
            return
        exchange.end()
        exchange.pending = None
        routed = exchange.routed
        if routed is not None:
            routed.encoder = None
            if routed.has_backlog:
                self._encoded_bodies.discard(exchange)
            if routed.cancel_io is not None:
                routed.cancel_io()
        # Release resources first, so that they do not leak if anything below fails.
        if exchange.pool is not None:
            exchange.pool.done(exchange)
        self._credential_watch.remove(exchange)
        if exchange.admitted:
            self.filters.release_slot(exchange)
        is_gateway_api = exchange.vhost is not None and not exchange.vhost.app_id
        if is_gateway_api:
            self._api_responses.release(exchange)
        if exchange.call is not None:
            exchange.call.handler.settle(exchange)
        if exchange.attempts is not None:
            # An attempt at a peer may still be open, and it says nothing about the peer's health.
            self.chooser.end_attempt(exchange, outcome=None)
        now = self._loop.time()
        scoring.on_end(exchange, now)
        duration = now - exchange.started
        self._count(exchange, duration)
        self.usage.finish(exchange, self.targets.snapshot)
        if self._log is not None and not exchange.is_probe:
            entry = build_log_entry(exchange, duration, self.cluster)
            self._log.append(entry)
            if exchange.trace is not None and self.filters.tracer is not None:
                self.filters.tracer.finish(exchange.trace, entry)

    def _count(self, exchange: Exchange, duration: float) -> None:
        """Update the metrics for a finished request that took `duration` seconds."""
        counters = self.counters
        counters.requests_in_flight -= 1
        status_class = exchange.status // 100
        counters.requests[status_class] += 1
        counters.duration.observe(duration)
        counters.request_body_bytes += exchange.received
        counters.response_body_bytes += exchange.sent_bytes
        if exchange.variant is not None:
            # A staged rollout compares the error rates of the old and the new rules.
            exchange.variant.count(exchange.variant.keys, exchange.status, exchange.reason)
        if exchange.reason is not None:
            counters.gateway_errors[exchange.reason] += 1
            counters.refused[status_class] += 1
            has_no_host = exchange.reason is Reason.NO_UPSTREAM and status_class == 5
            if has_no_host and exchange.forward_token is not None:
                counters.declined_forwards += 1

    # ---- internal errors ----

    def crashed(self, exchange: Exchange, error: Exception) -> None:
        """Respond with 502 after an internal error, or abort a response that has started.

        All of the exchange's resources are released.
        """
        self._report_crash(error)
        # Each step may hit the same bug again, so fall back to ever simpler ones.
        for last_resort in (self._fail_internally, self._abort, self.settle):
            if exchange.ended:
                return
            try:
                last_resort(exchange)
            except Exception as secondary_error:
                self._report_crash(secondary_error)

    def _report_crash(self, error: Exception) -> None:
        message = "internal gateway error while handling a request"
        self._loop.call_exception_handler({"message": message, "exception": error})

    def _fail_internally(self, exchange: Exchange) -> None:
        # Do not count this against the peer that is handling the request.
        self.chooser.end_attempt(exchange, outcome=None)
        self.fail(exchange, Reason.INTERNAL_ERROR)

    def _abort(self, exchange: Exchange) -> None:
        exchange.downstream.reset()
        self.settle(exchange)
