"""Reports the end of each attempt at a local host to that host's score.

`Exchange.score` is None if the app has no other host or does not avoid bad hosts, and after the
attempt has counted as failed. Only the time for which a complete request has waited for its
response head or a small body counts, so slow uploads and downloads do not. `now` is the event
loop's time.
"""

from typing import Final

from smartgw.routing.host_score import HostFault, HostScore
from smartgw.transport.exchange import Exchange
from smartgw.transport.headers import first_value
from smartgw_hosts.http.heads import ResponseHead

_MAX_TIMED_BYTES: Final = 65_536
"""A body of this length should follow its head at once, but a bad link may lose just the body."""


def on_head(exchange: Exchange, score: HostScore, head: ResponseHead, now: float) -> None:
    """Record a final response head."""
    if head.status >= 500:
        on_failure(exchange, HostFault.ERRORS, now)
    elif head.status >= 400:
        on_failure(exchange, HostFault.REJECTIONS, now)
    elif 0 < head.length <= _MAX_TIMED_BYTES:
        exchange.unscored_wait = _wait(exchange, now)
        exchange.is_body_timed = True
    elif score.needs_whole_response and not _is_endless(head):
        exchange.unscored_wait = _wait(exchange, now)
    else:
        _record(exchange, score, None, _wait(exchange, now), now)


def on_failure(exchange: Exchange, fault: HostFault, now: float) -> None:
    """Record a failure of the host, at most once for each attempt."""
    score = exchange.score
    if score is not None:
        exchange.score = None
        _record(exchange, score, fault, _wait(exchange, now), now)


def on_client_left(exchange: Exchange, now: float) -> None:
    """Record that the client has given up, if it was waiting for the host."""
    score = exchange.score
    if score is not None and (exchange.status == 0 or exchange.is_body_timed):
        exchange.score = None
        _record(exchange, score, HostFault.ABANDONED, _wait(exchange, now), now)


def on_end(exchange: Exchange, now: float) -> None:
    """Record a response whose head was not enough to judge the host."""
    if exchange.score is not None and exchange.unscored_wait is not None:
        wait = _wait(exchange, now) if exchange.is_body_timed else exchange.unscored_wait
        _record(exchange, exchange.score, None, wait, now)


def _record(
    exchange: Exchange, score: HostScore, fault: HostFault | None, seconds: float, now: float
) -> None:
    should_share = score.should_share(fault, seconds, now)
    score.record(fault, seconds, exchange.client, now)
    if should_share and exchange.pool is not None and exchange.target is not None:
        exchange.pool.share_result(exchange.target.app_id, fault, seconds, exchange.client)


def _is_endless(head: ResponseHead) -> bool:
    media_type = (first_value(head.lines, b"content-type") or b"").lower()
    return media_type.startswith((b"text/event-stream", b"application/grpc"))


def _wait(exchange: Exchange, now: float) -> float:
    # A model's time depends on the length of its answer.
    is_model_call = exchange.call is not None and exchange.call.is_model
    return now - exchange.waiting_since if exchange.request_done and not is_model_call else 0.0
