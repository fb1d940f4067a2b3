"""Access log fields and their JSON formatting.

To add a field, update `Entry`, `build_log_entry` and `Formatter`.
"""

from collections.abc import Iterable
from datetime import UTC, datetime
from json.encoder import encode_basestring_ascii
from typing import Final

from smartgw.base.errors import Reason
from smartgw.routing.clusters import peer_hello
from smartgw.routing.clusters.forward_status import is_failure
from smartgw.routing.credentials import masked
from smartgw.routing.wellknown import PROBE_PATH, is_reserved
from smartgw.telemetry.app_outcomes import ABANDONED, APP_ERROR
from smartgw.telemetry.app_refusal import AppRefusal
from smartgw.telemetry.model_counts import CallReport, labels_of
from smartgw.telemetry.outcomes import FAILURE_REASONS, outcome_of
from smartgw.telemetry.recent_requests import (
    API_REFUSED,
    APP_REFUSED,
    DISCONNECTED,
    MAX_PATH,
    OK,
    RULE_REFUSED,
    SLOW_REQUEST_SECONDS,
    FinishedRequest,
)
from smartgw.telemetry.traffic_counts import ANONYMOUS, UNKNOWN, TrafficCounts
from smartgw.transport.exchange import CallCost, Exchange
from smartgw_hosts.cache import KIB, MIB, Cache
from smartgw_hosts.http.heads import HTTP_2, HTTP_10, HTTP_11
from smartgw_hosts.tunnel import handshake

# A plain tuple, because building a NamedTuple costs ten times as much.
type Entry = tuple[
    float,  # start of the request: time.monotonic() seconds (loop.time() is the same clock)
    float,  # duration in seconds, to the last byte given to the downstream socket
    str,  # client address, after applying trusted proxy headers
    bytes,  # method
    bytes,  # hostname, normalized: nothing in it needs escaping
    bytes,  # request target as received, without secrets of API keys
    str,  # protocol, such as "HTTP/1.1": nothing in it needs escaping
    int,  # status sent; 0 if the client disconnected first
    int,  # bytes of the request body received
    int,  # bytes of the response body sent
    bytes,  # request id: nothing in it needs escaping
    str | None,  # app id
    str | None,  # host id
    str | None,  # the reason for a gateway error (smartgw.base.errors)
    bytes | None,  # User-Agent
    str | None,  # id of the responding cluster; None if the gateway responded itself
    str | None,  # why it was forwarded to that cluster: affinity, failover or sibling
    str | None,  # id of the cluster that forwarded it to us
    int,  # number of clusters tried, including this one
    str | None,  # the matched route
    str | None,  # the upstream of that route
    CallCost | None,  # None if the app has no access config
    str,  # `Exchange.tenant`, which is counted but not logged
    str,  # why a guard or plugin failed the request, for `explain` and `status`; else empty
    CallReport | None,  # for calls of `llm` apps; counted but not logged
    bytes | None,  # the user that a guard admitted, for the recent requests; not logged
    int,  # `Exchange.retry_after`, for the recent requests; not logged
    AppRefusal | None,  # lists a request to the API under an app; neither counted nor logged
]
type _Text = str | None
type _SuffixKey = tuple[_Text, _Text, _Text, _Text, bytes | None, _Text, _Text, _Text, int, int]
"""Host, route, upstream, reason, agent, cluster, forward, sender, attempts and status."""
TARGET: Final = 5
"""Index of the request target, which may be the longest field of an entry."""
_DURATION: Final = 1
_CLIENT: Final = 2
_METHOD: Final = 3
_PROTOCOL: Final = 6
_STATUS: Final = 7
_REQUEST_ID: Final = 10
_APP: Final = 11
_HOST: Final = 12
_REASON: Final = 13
_CLUSTER: Final = 15
_FORWARD: Final = 16
_SENDER: Final = 17
_ROUTE: Final = 19
_UPSTREAM: Final = 20
_COST: Final = 21
_TENANT: Final = 22
_CAUSE: Final = 23
_REPORT: Final = 24
_USER: Final = 25
_RETRY_AFTER: Final = 26
_APP_REFUSAL: Final = 27
_RATE_LIMITED: Final = Reason.RATE_LIMITED.value
_CAPACITY_REASONS: Final = (Reason.OVERLOADED.value, Reason.SATURATED.value)
_AUTH_UNAVAILABLE: Final = Reason.AUTH_UNAVAILABLE.value
_UPGRADE_FAILED: Final = Reason.UPGRADE_FAILED.value
_TIMEOUTS: Final = frozenset((Reason.UPSTREAM_TIMEOUT.value, Reason.PEER_TIMEOUT.value))
_NO_RESPONSE: Final = frozenset(
    (
        Reason.UPSTREAM_TIMEOUT.value,
        Reason.UPSTREAM_UNRESPONSIVE.value,
        Reason.UPSTREAM_RESET.value,
        Reason.UPSTREAM_MALFORMED.value,
    )
)
_TURNED_OFF: Final = frozenset(
    (Reason.APP_SUSPENDED.value, Reason.APP_RETIRED.value, Reason.APP_MOVING.value)
)
_GAVE_UP_SECONDS: Final = 10.0
"""A client that disconnects after waiting this long is treated as a host timeout."""
_AUTH_FAILURES: Final = frozenset(
    (Reason.UNAUTHORIZED.value, Reason.CREDENTIAL_EXPIRED.value, Reason.NOT_ALLOWED.value)
)
_NO_COST: Final = CallCost(None)
_QUERY: Final = 0x3F
"""The question mark. Searching for an int is ten times faster than for bytes."""

_PROTOCOLS: Final = {HTTP_10: "HTTP/1.0", HTTP_11: "HTTP/1.1", HTTP_2: "HTTP/2.0"}
# The logged slice of the User-Agent line, about twice what browsers send.
_AGENT: Final = 11
_AGENT_END: Final = 1_035

# These caches are cleared when full, because clients control many logged values.
MAX_STAMPS = 1_024
_MAX_SUFFIX_LENGTH: Final = 1_024
MAX_FAILURES_PER_KIND: Final = 100
"""Maximum failed requests of each app and kind that a process keeps between reports."""
MAX_SUCCESSES_PER_APP: Final = 20
# Beyond these numbers in one report, a process keeps only one request of each app and kind.
_MANY_FAILURES: Final = 2_000
_MANY_SUCCESSES: Final = 200
MAX_SAMPLED_APPS: Final = 500
"""Maximum apps with successes in one report, which limits the CPU time spent on them."""
_MAX_METHOD: Final = 32
_MAX_TEXT: Final = 200
_OWN_PATHS: Final = (peer_hello.PATH, handshake.PATH, PROBE_PATH)
"""The reserved paths of handshakes and probes."""
MAX_UNTRUNCATED_BYTES: Final = 512
"""Longer values that are largely non-ASCII are truncated, because each such byte expands to six
characters.
"""

_ASCII: Final = bytes(range(128))
_THOUSANDTHS: Final = tuple(f"{number:03d}" for number in range(1000))


def build_log_entry(exchange: Exchange, duration: float, own_cluster: str) -> Entry:
    """Return the log entry of a finished exchange. `own_cluster` is the cluster of this gateway."""
    request, reason, routed = exchange.request, exchange.reason, exchange.routed
    if routed is not None and routed.received is not None:
        request = routed.received
    vhost, pool, plan, forward_token = (
        exchange.vhost,
        exchange.pool,
        exchange.plan,
        exchange.forward_token,
    )
    cluster = host = None
    if pool is not None:
        host = pool.host_id or None
        if reason is None:
            cluster = pool.cluster_id or own_cluster
    elif exchange.call is not None and exchange.call.replayed_from is not None:
        host = exchange.call.replayed_from[0] or None
        cluster = exchange.call.replayed_from[1] or own_cluster
    route = upstream = None
    if routed is not None and routed.found is not None:
        route, upstream = routed.found.route.name, routed.upstream or None
    if routed is not None and routed.deployed is not None:
        route, upstream = routed.deployed.model or None, routed.deployed.deployment_id
    marked = request.marked
    has_cost = exchange.call is not None or exchange.consumer is not None
    return (
        exchange.started,
        duration,
        exchange.client,
        request.method,
        exchange.hostname,
        masked(request.target),
        _PROTOCOLS[request.version],
        exchange.status,
        exchange.received,
        exchange.sent_bytes,
        exchange.request_id,
        None if vhost is None else vhost.app_id,
        host,
        None if reason is None else reason.value,
        request.lines[marked[0]][_AGENT:_AGENT_END].strip() if marked else None,
        cluster,
        exchange.to_peer,
        None if forward_token is None else forward_token.sender,
        int(pool is not None) if plan is None else plan.attempt_count,
        route,
        upstream,
        _call_cost(exchange) if has_cost else None,
        exchange.tenant,
        _cause(exchange) if exchange.status > 400 else "",
        None if exchange.call is None else exchange.call.report,
        None if routed is None else routed.user,
        exchange.retry_after,
        exchange.app_refusal,
    )


def _password_cause(lines: Iterable[bytes]) -> str:
    """Tell a wrong password from a missing one, without repeating what the client sent."""
    for line in lines:
        name, _, value = line.lower().partition(b":")
        if name == b"authorization":
            if value.lstrip().startswith(b"basic "):
                return "the username or password is wrong"
            return "the Authorization header holds another kind of credential, such as a token"
    return "the request has no Authorization header"


def _cause(exchange: Exchange) -> str:
    """Describe the guard, limit or login service that failed the request, or return ""."""
    if exchange.reason is Reason.OVERLOADED or exchange.reason is Reason.SATURATED:
        return "" if exchange.exceeded_limit is None else exchange.exceeded_limit.detail
    routed = exchange.routed
    if routed is not None and routed.answer is not None and exchange.reason is None:
        return routed.answer.cause
    if exchange.status == 401 or exchange.status == 403:
        if exchange.reason is Reason.PASSWORD_REQUIRED:
            return _password_cause(exchange.request.lines)
        return "" if exchange.reason is None else exchange.detail[:_MAX_TEXT]
    limits = exchange.limits
    if exchange.reason is Reason.RATE_LIMITED and limits is not None:
        policy = limits.policy
        if policy.name == "route":
            return f"the rate_limit plugin allows {policy.limit} per {policy.seconds} s"
    if exchange.reason is Reason.AUTH_UNAVAILABLE:
        return exchange.detail
    return ""


def _call_cost(exchange: Exchange) -> CallCost:
    """Return the caller and the cost of the call."""
    consumer, call = exchange.consumer, exchange.call
    caller = None if consumer is None else consumer.text
    return CallCost(caller) if call is None else call.cost(caller)


class _Sample:
    """The requests of one app and kind since the last report."""

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self.is_partial = False


class RequestSampler:
    """Holds references to some entries of each app until the next report summarizes them."""

    def __init__(self) -> None:
        self._failures: dict[tuple[str, str, str], _Sample] = {}
        self._successes: dict[str, _Sample] = {}
        self._failure_count = 0
        self._success_count = 0
        self._has_skipped_apps = False

    def add_success(self, app_id: str, entry: Entry) -> None:
        """Keep an app's first successes. Later ones cost only a lookup."""
        sample = self._successes.get(app_id)
        if sample is not None and sample.is_partial:
            return
        if sample is None and len(self._successes) >= MAX_SAMPLED_APPS:
            self._has_skipped_apps = True
            return
        if _is_own(entry) or _is_listed_by_peer(entry):
            return
        if sample is None:
            sample = self._successes[app_id] = _Sample()
        elif len(sample.entries) >= MAX_SUCCESSES_PER_APP or self._success_count >= _MANY_SUCCESSES:
            sample.is_partial = True
            return
        sample.entries.append(entry)
        self._success_count += 1

    def add_failure(self, kind: str, entry: Entry) -> None:
        """Keep the latest failures of each app and kind, and always at least one."""
        if _is_own(entry):
            return
        refusal = entry[_APP_REFUSAL]
        if refusal is None:
            key = entry[_TENANT], entry[_APP] or "", kind
        else:
            key = refusal.tenant, refusal.app_id, kind
        sample = self._failures.get(key)
        if sample is None:
            sample = self._failures[key] = _Sample()
        elif len(sample.entries) >= MAX_FAILURES_PER_KIND or self._failure_count >= _MANY_FAILURES:
            sample.is_partial = True
            del sample.entries[0]
            self._failure_count -= 1
        sample.entries.append(entry)
        self._failure_count += 1

    def summaries(self) -> list[FinishedRequest]:
        """Return the requests that were kept."""
        requests: list[FinishedRequest] = []
        for key, sample in self._failures.items():
            requests += [summarize(key[2], entry, sample.is_partial) for entry in sample.entries]
        for sample in self._successes.values():
            sampled = sample.is_partial or self._has_skipped_apps
            for entry in sample.entries:
                requests.append(summarize(OK if entry[_STATUS] else DISCONNECTED, entry, sampled))
        return requests


def _is_own(entry: Entry) -> bool:
    """Return whether a request is a handshake or a probe, which never reaches a host."""
    target = entry[TARGET]
    # The prefix alone would let a client hide a request for `/.well-known/smartgw/peer/../../../x`.
    return entry[_HOST] is None and target.startswith(_OWN_PATHS) and is_reserved(target)


def _is_listed_by_peer(entry: Entry) -> bool:
    """Return whether the gateway that served a forwarded request knows all that this one does."""
    return entry[_FORWARD] is not None and entry[_HOST] is None and not entry[_USER]


def _sample_refusal(entry: Entry, sampler: RequestSampler) -> None:
    """Keep a 4xx response that is not a gateway error, under the kind that says who sent it."""
    if not entry[_APP]:
        # The API's other 4xx responses are routine for the CLI and the dashboard.
        if entry[_STATUS] in (401, 403):
            sampler.add_failure(API_REFUSED, entry)
    elif not _is_listed_by_peer(entry):
        sampler.add_failure(RULE_REFUSED if entry[_CLUSTER] is None else APP_REFUSED, entry)


def count(entries: Iterable[Entry], counts: TrafficCounts, sampler: RequestSampler) -> None:
    """Count finished requests by app and host, and offer them to the sampler."""
    for entry in entries:
        reason, status, duration = entry[_REASON], entry[_STATUS], entry[_DURATION]
        if status >= 500 and entry[_CAUSE] and reason not in _CAPACITY_REASONS:
            # The client got a login service's own 5xx, which is not an error of the app.
            reason = _AUTH_UNAVAILABLE
        app_id = entry[_APP]
        refusal = entry[_APP_REFUSAL]
        if refusal is not None:
            sampler.add_failure(refusal.reason, entry)
        elif reason is not None:
            sampler.add_failure(reason, entry)
        elif status >= 500:
            is_from_rules = bool(app_id) and entry[_CLUSTER] is None
            sampler.add_failure(RULE_REFUSED if is_from_rules else APP_ERROR, entry)
        elif status >= 400:
            _sample_refusal(entry, sampler)
        elif duration >= SLOW_REQUEST_SECONDS and status != 101:
            sampler.add_failure("slow", entry)
        elif app_id:
            sampler.add_success(app_id, entry)
        if app_id is None:
            continue
        if tenant := entry[_TENANT]:
            counts.tenants[app_id] = tenant
        # A gateway error does not count as a response from the host.
        answered = reason is None
        counts.count(
            app_id,
            (answered and entry[_HOST]) or "",
            status,
            duration,
            answered=answered,
            from_peer=entry[_SENDER] is not None,
        )
        if reason is not None:
            for_sender = entry[_SENDER] is not None and is_failure(entry[_REASON], status)
            counts.count_error(app_id, reason, for_sender=for_sender)
        if entry[_SENDER] is None:
            # A redirect or a CORS preflight that the gateway answers says nothing about the app.
            if answered and 0 < status < 500 and (status == 200 or entry[_CLUSTER] is not None):
                served = counts.outcomes_of(app_id).served
                served.count += 1
                if served.count == 1:  # one example in each report is enough
                    served.describe(entry[TARGET], duration)
            elif failure := _failure(entry, reason):
                failed = counts.outcomes_of(app_id).failures(failure)
                failed.count += 1
                failed.describe(entry[TARGET], duration)
                failed.request_id = entry[_REQUEST_ID].decode("ascii")
            elif reason in _TURNED_OFF or (reason is None and status >= 500):
                counts.outcomes_of(app_id).intended += 1
        if not 0 < status < 500 and (host_id := entry[_HOST]) is not None:
            gave_up = status == 0 and duration >= _GAVE_UP_SECONDS
            if gave_up or reason in _NO_RESPONSE:
                counts.count_unanswered(app_id, host_id)
        if entry[_COST] is not None or reason in _AUTH_FAILURES:
            _count_call(entry, counts)
        if entry[_FORWARD] not in (None, "sibling") and (cluster := entry[_CLUSTER]) is not None:
            counts.count_forward(cluster)
        route, upstream = entry[_ROUTE], entry[_UPSTREAM]
        if route is not None and upstream is not None:
            counts.count_upstream(app_id, route, upstream)
        # Skip budget rejections, because a higher rate limit would not help those callers.
        if reason == _RATE_LIMITED and not _has_reserved(entry[_COST]):
            counts.count_rate_limited(app_id, entry[_CLIENT])


def _failure(entry: Entry, reason: str | None) -> str:
    """Return why a request that was not served counts against its app, or "" if it does not."""
    status = entry[_STATUS]
    if reason == _UPGRADE_FAILED and entry[_PROTOCOL] == _PROTOCOLS[HTTP_2]:
        return ""  # any client can cause this, by asking an ordinary page for a WebSocket
    if reason is not None:
        is_idle_stream = 0 < status < 500 and reason in _TIMEOUTS
        return reason if reason in FAILURE_REASONS and not is_idle_stream else ""
    if status == 0:
        return ABANDONED if entry[_DURATION] >= SLOW_REQUEST_SECONDS else ""
    return APP_ERROR if status >= 500 and entry[_CLUSTER] is not None else ""


def count_usage(entry: Entry, counts: TrafficCounts) -> None:
    """Count only the metrics of a request's caller, for an entry that is dropped under overload."""
    app_id = entry[_APP]
    if app_id is not None and entry[_COST] is not None:
        if tenant := entry[_TENANT]:
            counts.tenants[app_id] = tenant
        _count_call(entry, counts)


def _json_number(number: int | None) -> str:
    return "null" if number is None else str(number)


def _has_reserved(cost: CallCost | None) -> bool:
    return cost is not None and cost.reserved is not None


def _count_call(entry: Entry, counts: TrafficCounts) -> None:
    """Count a caller's usage of an app, unless another cluster has already counted it."""
    reason, status = entry[_REASON], entry[_STATUS]
    report = entry[_REPORT]
    if report is None and entry[_FORWARD] is not None and reason is None:
        return
    cost = entry[_COST] or _NO_COST
    caller = cost.caller
    if caller is None:
        caller = UNKNOWN if reason in _AUTH_FAILURES else ANONYMOUS
    refused = reason is not None and 400 <= status < 500
    app_id = entry[_APP] or ""
    requests = 1 if report is None or report.counted else 0
    numbers = [requests, cost.units or 0, cost.input or 0, cost.cached or 0, cost.output or 0]
    if report is None:
        counts.count_call((app_id, caller, status, refused, ""), [*numbers, 0, 0])
        return
    numbers += [int(report.estimated), report.cost]
    if any(numbers):
        counts.count_call((app_id, caller, status, refused, report.model), numbers)
    counts.count_deployments(app_id, report)
    if report.operation:
        histograms = counts.model_histograms(labels_of(app_id, report))
        histograms.observe(report, entry[_DURATION], cost.input, cost.output)


def _listed_path(target: bytes) -> str:
    """Return a request target without its query, and without a user name and password."""
    path = target.partition(b"?")[0]
    if not path.startswith(b"/"):
        # An absolute URL or a CONNECT target may have credentials in front of its hostname.
        path = path.rpartition(b"@")[2]
    return path[:MAX_PATH].decode("latin-1")


def summarize(kind: str, entry: Entry, sampled: bool = False) -> FinishedRequest:
    """Return the summary of a request that operators see."""
    cost, user = entry[_COST], entry[_USER]
    caller = user.decode("utf-8", "replace") if user else None if cost is None else cost.caller
    request = FinishedRequest(
        kind,
        request_id=entry[_REQUEST_ID].decode("ascii"),
        started=entry[0],
        seconds=entry[_DURATION],
        client=entry[_CLIENT],
        method=entry[_METHOD][:_MAX_METHOD].decode("latin-1"),
        hostname=entry[4].decode("latin-1"),
        path=_listed_path(entry[TARGET]),
        status=entry[_STATUS],
        app_id=entry[_APP] or "",
        host_id=entry[_HOST] or "",
        cluster=entry[_CLUSTER] or "",
        sender=entry[_SENDER] or "",
        attempts=entry[18],
        cause=entry[_CAUSE],
        tenant=entry[_TENANT],
        caller=(caller or "")[:_MAX_TEXT],
        sampled=sampled,
        retry_after=entry[_RETRY_AFTER],
        route=(entry[_ROUTE] or "")[:_MAX_TEXT],
        upstream=entry[_UPSTREAM] or "",
    )
    refusal = entry[_APP_REFUSAL]
    if refusal is None:
        return request
    # The API is not one of the app's hosts, so the request is listed as if a guard had refused it.
    return request._replace(
        tenant=refusal.tenant,
        app_id=refusal.app_id,
        cause=refusal.cause,
        caller=refusal.caller,
        retry_after=refusal.retry_after,
        host_id="",
        cluster="",
        attempts=0,
    )


class Formatter:
    """Formats entries as JSON lines.

    Queries often contain secrets, such as tokens and signed links. Only their `?` is logged.
    """

    def __init__(self) -> None:
        self._stamps: dict[int, str] = {}
        self._escape_cache: Cache[str | bytes | None, str] = Cache(MIB)
        self._suffix_cache: Cache[_SuffixKey, str] = Cache(MIB)
        self._escaped_values = self._escape_cache.entries
        self._suffixes = self._suffix_cache.entries
        self._costs: Cache[CallCost, str] = Cache(512 * KIB)

    def lines(self, entries: Iterable[Entry], wall_offset: float) -> tuple[bytes, int]:
        """Return the lines as ASCII, and the number of entries that could not be formatted.

        `wall_offset` is the difference between Unix time and monotonic time.
        """
        formatted: list[str] = []
        failed = 0
        for entry in entries:
            try:
                formatted.append(self._line(entry, wall_offset))
            except TypeError, ValueError, OverflowError, OSError:
                failed += 1
        return "".join(formatted).encode("ascii"), failed

    def _line(self, entry: Entry, wall_offset: float) -> str:
        (
            start,
            duration,
            client,
            method,
            hostname,
            target,
            protocol,
            status,
            received,
            sent,
            request_id,
            app_id,
            host_id,
            reason,
            user_agent,
            cluster,
            forward,
            from_cluster,
            attempts,
            route,
            upstream,
            cost,
            _,
            _,
            _,
            _,
            _,
            _,
        ) = entry
        if _QUERY in target:
            target = target[: target.index(b"?") + 1]
        timestamp_ms = int((start + wall_offset) * 1000)
        second = timestamp_ms // 1000
        micros = int(duration * 1e6)
        cache = self._escaped_values
        # Frequently repeated values are escaped once and cached. High-cardinality values are
        # escaped every time.
        suffix = (
            host_id,
            route,
            upstream,
            reason,
            user_agent,
            cluster,
            forward,
            from_cluster,
            attempts,
            status,
        )
        return (
            f'{{"time":"{self._stamps.get(second) or self._stamp(second)}'
            f'.{_THOUSANDTHS[timestamp_ms % 1000]}Z"'
            f',"duration_ms":{micros // 1000}.{_THOUSANDTHS[micros % 1000]}'
            f',"client_ip":{encode_basestring_ascii(client)}'
            f',"method":{cache.get(method) or self._escape_and_cache(method)}'
            f',"hostname":"{hostname.decode("ascii")}"'
            f',"uri":{_escaped(target)}'
            f',"protocol":"{protocol}"'
            f',"status":{status},"bytes_received":{received},"bytes_sent":{sent}'
            f',"request_id":"{request_id.decode("ascii")}"'
            f',"app_id":{"null" if app_id is None else encode_basestring_ascii(app_id)}'
            f"{self._suffixes.get(suffix) or self._format_suffix(suffix)}"
            f"{'' if cost is None else self._costs.entries.get(cost) or self._cost(cost)}}}\n"
        )

    def _cost(self, cost: CallCost) -> str:
        caller = cost.caller
        text = (
            f',"caller":{self._escaped_values.get(caller) or self._escape_and_cache(caller)}'
            f',"reserved_units":{_json_number(cost.reserved)},"units":{_json_number(cost.units)}'
            f',"input_tokens":{_json_number(cost.input)}'
            f',"cached_tokens":{_json_number(cost.cached)}'
            f',"output_tokens":{_json_number(cost.output)},"fallbacks":{cost.fallbacks}'
        )
        self._costs.put(cost, text, 2 * len(text))
        return text

    def _stamp(self, second: int) -> str:
        """Return a time in Unix seconds as RFC 3339, without the time zone."""
        if len(self._stamps) >= MAX_STAMPS:
            self._stamps.clear()
        text = self._stamps[second] = f"{datetime.fromtimestamp(second, UTC):%Y-%m-%dT%H:%M:%S}"
        return text

    def _format_suffix(self, suffix: _SuffixKey) -> str:
        """Return the fields after `app_id`, which many requests of a host share."""
        host, route, upstream, reason, agent, cluster, forward, sender, attempts, status = suffix
        escape = self._escape_and_cache
        text = (
            f',"host_id":{escape(host)},"route":{escape(route)},"upstream":{escape(upstream)}'
            f',"reason":{escape(reason)},"outcome":"{outcome_of(status, reason)}"'
            f',"user_agent":{escape(agent)}'
            f',"cluster":{escape(cluster)},"forward_reason":{escape(forward)}'
            f',"from_cluster":{escape(sender)},"attempts":{attempts}'
        )
        if len(text) <= _MAX_SUFFIX_LENGTH:
            self._suffix_cache.put(suffix, text, 200 + 2 * len(text))
        return text

    def _escape_and_cache(self, value: str | bytes | None) -> str:
        if value is None:
            text = "null"
        else:
            text = encode_basestring_ascii(value) if isinstance(value, str) else _escaped(value)
        if len(text) <= 256:
            self._escape_cache.put(value, text, 2 * len(text))
        return text


def _escaped(value: bytes) -> str:
    """Encode bytes as a Latin-1 JSON string. A truncated value ends in `...`."""
    if len(value) > MAX_UNTRUNCATED_BYTES and not value.isascii():
        size = len(value)
        if 5 * len(value.translate(None, _ASCII)) > size:
            value = value[: size // 3 - 3] + b"..."
    return encode_basestring_ascii(value.decode("latin-1"))
