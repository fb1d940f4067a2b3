"""Counts the requests and body bytes of every app, for usage reports.

The gateway that the client is connected to counts a request and its bytes, so it does not matter
where the request goes from there, or how often. A model call is the exception: the gateway that
reads its tokens counts it (see `CallReport.counted`). Units are counted wherever they are charged.

The bytes of a large response count once the client has them, which may be after its request's end.
"""

from typing import Final

from smartgw.base.errors import Reason
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.proxy.upstreams import is_guarded
from smartgw.routing.access_config import budget_group_name
from smartgw.routing.app_config import AppState
from smartgw.routing.snapshot import Snapshot, VirtualHost
from smartgw.telemetry.traffic_counts import ANONYMOUS, OTHER, UNKNOWN
from smartgw.telemetry.usage_row import MeteredUsage, UsageKey, UsageSums
from smartgw.transport.delivery import SMALL_RESPONSE_BYTES, Delivery
from smartgw.transport.exchange import Exchange, PricedCall, Sent

_AUTH_FAILURES: Final = frozenset(
    (Reason.UNAUTHORIZED, Reason.CREDENTIAL_EXPIRED, Reason.NOT_ALLOWED)
)
_SWITCHED_OFF: Final = frozenset(
    (
        Reason.APP_SUSPENDED,
        Reason.APP_RETIRED,
        Reason.DOMAIN_PAUSED,
        Reason.APP_SLEEPING,
        Reason.APP_STARTING,
    )
)
"""These get a 503, but they are refusals, because nobody should pay for a site that is off."""
_OFF_STATES: Final = frozenset((AppState.SUSPENDED, AppState.RETIRED))
_REDIRECTS: Final = frozenset((Reason.HTTPS_REQUIRED, Reason.DOMAIN_REDIRECT))
_UNUSED: Final = UsageSums()
_MAX_CACHED_HOSTNAMES: Final = 2_048
"""Clients choose the hostnames that match a wildcard, so the cache needs a limit."""


def configured_name(snapshot: Snapshot, app_id: str, hostname: bytes, listener: bytes) -> str:
    """Return the name or wildcard of an app that a hostname matches, or `OTHER`.

    The result always comes from the configuration, so clients cannot add rows to a report.
    """
    label, _, parent = hostname.partition(b".")
    if not listener and parent in snapshot.bases:
        return hostname.decode() if snapshot.labels.get(label) == app_id else OTHER
    suffix = b"@" + listener if listener else b""
    if snapshot.hostnames.get(hostname + suffix) == app_id:
        return hostname.decode()
    if snapshot.hostnames.get(b"*." + parent + suffix) == app_id:
        return "*." + parent.decode()
    while parent:
        if snapshot.hostnames.get(b"." + parent + suffix) == app_id:
            return "*." + parent.decode()
        parent = parent.partition(b".")[2]
    return "*" if snapshot.hostnames.get(b"*" + suffix) == app_id else OTHER


class _Row:
    """The usage of one key since the last report."""

    __slots__ = ("key", "sums", "vhost")

    def __init__(self, key: UsageKey, vhost: VirtualHost) -> None:
        self.key = key
        self.sums = UsageSums()
        self.vhost = vhost


class _Download:
    """A large response that has not reached the client yet, and what has been counted of it."""

    __slots__ = ("counted", "delivery", "key")

    def __init__(self, key: UsageKey, delivery: Delivery, counted: int) -> None:
        self.key = key
        self.delivery = delivery
        self.counted = counted


class _Stream:
    """What has been counted of a request that is still open.

    Attributes:
        name: The `configured_name`, which is kept in case the app loses it. Empty until it is used.
        download: Counts the rest of the response once that is large, or None.
    """

    __slots__ = ("download", "is_counted", "name", "received", "sent")

    def __init__(self) -> None:
        self.download: _Download | None = None
        self.is_counted = False
        self.name = ""
        self.received = 0
        self.sent = 0


class UsageMeter:
    """Counts the usage of one process between two reports."""

    def __init__(self) -> None:
        self._rows: dict[tuple[str, ...], _Row] = {}
        self._anonymous_rows: dict[bytes, _Row] = {}
        self._streams: dict[Exchange, _Stream] = {}
        self._downloads: list[_Download] = []

    def watch(self, exchange: Exchange) -> None:
        """Count a request's bytes in every report from now on, instead of only when it ends."""
        if exchange in self._streams or exchange.forward_token is not None or exchange.ended:
            return
        # The row of a model call depends on its outcome, so it is counted when it ends.
        is_model_call = exchange.call is not None and exchange.call.is_model
        if not is_model_call or exchange.status == 101:
            self._streams[exchange] = _Stream()

    def finish(self, exchange: Exchange, snapshot: Snapshot) -> None:
        """Count a request that has ended, or that has become an upgraded connection."""
        stream = self._streams.get(exchange) if self._streams else None
        if stream is not None and exchange.relay is None:
            del self._streams[exchange]
        vhost = exchange.vhost
        if vhost is None or not vhost.app_id or exchange.is_probe:
            return
        call = exchange.call
        is_forwarded = exchange.forward_token is not None
        if is_forwarded and call is None:
            return
        row = self._row(exchange, vhost, snapshot, stream)
        sums = row.sums
        counts_here = not is_forwarded
        if call is not None:
            _add_cost(sums, call)
            if call.report is not None:
                counts_here = call.report.counted
        is_counted = stream is not None and stream.is_counted
        if not is_counted and _is_refused(exchange):
            sums.refusals += int(counts_here)
            return
        if counts_here and not is_counted:
            sums.calls += 1
            if _is_platform_failure(exchange):
                sums.failures += 1
        if stream is not None:
            stream.is_counted = True
            self._add_bytes(exchange, row, stream, exchange.received, _billable_bytes(exchange))
        elif is_forwarded:
            return
        elif (sent := _billable_bytes(exchange)) > SMALL_RESPONSE_BYTES:
            self._add_bytes(exchange, row, _Stream(), exchange.received, sent)
        else:
            sums.bytes_received += exchange.received
            sums.bytes_sent += sent

    def take(self, snapshot: Snapshot) -> list[MeteredUsage]:
        """Return the usage since the last call, including that of open streams."""
        closed: list[Exchange] = []
        for exchange, stream in self._streams.items():
            self._count_progress(exchange, stream, snapshot)
            if exchange.relay is not None and exchange.relay.closed:
                closed.append(exchange)
        for exchange in closed:
            del self._streams[exchange]
        usage: list[MeteredUsage] = [
            (row.key, row.sums) for row in self._rows.values() if row.sums != _UNUSED
        ]
        self._rows = {}
        self._anonymous_rows = {}
        return usage + self._count_downloads()

    def _count_progress(self, exchange: Exchange, stream: _Stream, snapshot: Snapshot) -> None:
        vhost = exchange.vhost
        # A request that no host has yet may still be refused, or may not know its caller.
        if vhost is None or not vhost.app_id or not (exchange.status or exchange.upstream):
            return
        is_model_call = exchange.call is not None and exchange.call.is_model
        if (is_model_call and exchange.relay is None) or _is_refused(exchange):
            return
        received = exchange.received
        sent = _billable_bytes(exchange)
        if exchange.relay is not None:
            received += exchange.relay.bytes_received
            sent += exchange.relay.bytes_sent
        has_begun = exchange.status != 0 and not stream.is_counted
        if has_begun or received != stream.received or sent != stream.sent:
            row = self._row(exchange, vhost, snapshot, stream)
            self._add_bytes(exchange, row, stream, received, sent)
            if has_begun:
                row.sums.calls += 1
                stream.is_counted = True

    def _add_bytes(
        self, exchange: Exchange, row: _Row, stream: _Stream, received: int, sent: int
    ) -> None:
        """Count a request's new bytes, given their totals."""
        row.sums.bytes_received += received - stream.received
        stream.received = received
        # An app's 5xx response that breaks off stops being billable, but nothing is refunded.
        sent = max(sent, stream.sent)
        if stream.download is None and sent > SMALL_RESPONSE_BYTES and exchange.relay is None:
            delivery = exchange.downstream.track_delivery()
            if delivery is not None:
                stream.download = _Download(row.key, delivery, stream.sent)
                self._downloads.append(stream.download)
        if stream.download is None:
            row.sums.bytes_sent += sent - stream.sent
        else:
            stream.download.delivery.grow(sent, is_whole=exchange.ended)
        stream.sent = sent

    def _count_downloads(self) -> list[MeteredUsage]:
        """Return what large responses have delivered since the last call."""
        for outflow in {download.delivery.outflow for download in self._downloads}:
            outflow.measure()
        sent: dict[UsageKey, int] = {}
        for download in self._downloads:
            if (new := download.delivery.delivered - download.counted) > 0:
                sent[download.key] = sent.get(download.key, 0) + new
                download.counted += new
        self._downloads = [each for each in self._downloads if not each.delivery.is_final]
        return [(key, UsageSums(bytes_sent=size)) for key, size in sent.items()]

    def _row(
        self, exchange: Exchange, vhost: VirtualHost, snapshot: Snapshot, stream: _Stream | None
    ) -> _Row:
        consumer = exchange.consumer
        name = "" if stream is None else stream.name
        is_plain = (
            consumer is None and exchange.call is None and exchange.reason is None and not name
        )
        if is_plain and stream is None:
            row = self._anonymous_rows.get(exchange.hostname)
            if row is not None and row.vhost is vhost:
                return row
        if not name:
            listener = exchange.downstream.client_address.listener
            name = configured_name(snapshot, vhost.app_id, exchange.hostname, listener)
            if stream is not None:
                stream.name = name
        group = ""
        if consumer is None:
            caller = UNKNOWN if exchange.reason in _AUTH_FAILURES else ANONYMOUS
        else:
            caller = consumer.text
            group = budget_group_name(consumer.budget_group)
        report = None if exchange.call is None else exchange.call.report
        model = "" if report is None else report.model
        tenant = vhost.tenant or DEFAULT_TENANT
        labels = (vhost.app_id, caller, model, tenant, group, name)  # cheaper than a `UsageKey`
        row = self._rows.get(labels)
        if row is None:
            key = UsageKey(
                vhost.app_id, caller, model=model, tenant=tenant, group=group, hostname=name
            )
            row = _Row(key, vhost)
            self._rows[labels] = row
        if is_plain and len(self._anonymous_rows) < _MAX_CACHED_HOSTNAMES:
            row.vhost = vhost
            self._anonymous_rows[exchange.hostname] = row
        return row


def _is_refused(exchange: Exchange) -> bool:
    """Return whether this gateway or a peer has rejected a request on purpose."""
    if not 400 <= exchange.status < 500:
        is_own_answer = (
            exchange.reason is not None
            or exchange.preflight is not None
            or (exchange.routed is not None and exchange.routed.answer is not None)
        )
        return is_own_answer and _is_off_or_closed(exchange)
    if exchange.reason is None:
        # The rules have answered instead of the app, for example with a login service's denial.
        if exchange.routed is not None and exchange.routed.answer is not None:
            return True
        return exchange.attempts is not None and exchange.attempts.rejected_by_peer
    # An upload that breaks off gets a 4xx too, but only after it has used the app. A model call may
    # have been sent to servers that declined it.
    return exchange.sent is Sent.NONE or (exchange.call is not None and exchange.call.is_model)


def _is_off_or_closed(exchange: Exchange) -> bool:
    """Return whether the gateway's own response, other than a 4xx, keeps a visitor from a site."""
    vhost = exchange.vhost
    assert vhost is not None
    if vhost.config.state in _OFF_STATES or exchange.reason in _SWITCHED_OFF:
        return exchange.status == 503 or exchange.sent is Sent.NONE
    if exchange.reason in _REDIRECTS:
        return is_guarded(vhost)  # they come before the guards, and so before a 401
    answer = None if exchange.routed is None else exchange.routed.answer
    return exchange.reason is None and answer is not None and answer.is_sign_in


def _is_platform_failure(exchange: Exchange) -> bool:
    """Return whether the client got a gateway's server error instead of the app's response."""
    return exchange.reason is not None and exchange.status >= 500


def _add_cost(sums: UsageSums, call: PricedCall) -> None:
    cost = call.cost(None)
    sums.units += cost.units or 0
    sums.input += cost.input or 0
    sums.cached += cost.cached or 0
    sums.cache_write += cost.cache_write or 0
    sums.output += cost.output or 0
    sums.denied = max(sums.denied, cost.denied)
    if call.report is not None:
        sums.estimated += int(call.report.estimated)
        sums.cost += call.report.cost


def _billable_bytes(exchange: Exchange) -> int:
    """Return the response's bytes so far, unless it is the gateway's page for a server error."""
    return 0 if _is_platform_failure(exchange) else exchange.sent_bytes
