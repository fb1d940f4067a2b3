"""Takes back a request body that a host could not give to its app, so that another host gets it.

A gateway keeps only the start of an upload. A host that has received more and then cannot reach its
app repeats every byte as the body of its 502 (docs/internals/tunnel-protocol.md).
"""

from smartgw.transport import headers
from smartgw.transport.exchange import Exchange, RequestState, ResponseState
from smartgw.transport.timeouts import TimedDownstream
from smartgw_hosts.http.heads import ResponseHead
from smartgw_hosts.protocol.headers import RETURNED_BODY_TYPE


def returns_body(head: ResponseHead) -> bool:
    """Return whether a host itself has sent this response, and its body is the request's."""
    is_hosts_own = head.status == 502 and headers.ANSWER in head.captured
    return is_hosts_own and headers.first_value(head.lines, b"content-type") == RETURNED_BODY_TYPE


def begin_return(exchange: Exchange) -> bool:
    """Prepare for a retry. Return whether that has to wait for `take_back`."""
    # The app has seen nothing, so an interim response was the host's 100, which still holds.
    exchange.response_state = ResponseState.WAITING
    # The handler of a metered call keeps the body itself, and may have sent a changed one.
    if exchange.replayable or (exchange.call is not None and exchange.call.has_body):
        return False
    exchange.pending = None
    exchange.pending_size = 0
    exchange.pause_request()  # until the retry, or the host might never catch up
    return True


def take_back(exchange: Exchange, payload: bytes) -> bool:
    """Keep a returned part. Return whether the host has caught up with the client.

    The parts count toward the client's share of memory, beyond which the request ends.
    """
    exchange.buffer_body(payload)
    if exchange.pending_size < exchange.received:
        if isinstance(exchange.downstream, TimedDownstream):
            exchange.downstream.limit_buffered()
        return False
    # Memory pressure may have dropped earlier parts.
    if sum(map(len, exchange.pending or ())) == exchange.received:
        is_done = exchange.request_done
        exchange.request_state = RequestState.BUFFERED if is_done else RequestState.BUFFERING
    return True
