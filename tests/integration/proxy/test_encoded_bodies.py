"""Compression works in slices, and reads from a host only while it and the client keep up."""

import asyncio
import gzip
import random
from typing import Any
from unittest.mock import Mock

import pytest

from smartgw.proxy.encoded_bodies import SLICE_BYTES
from smartgw.transport.exchange import Exchange
from smartgw.transport.headers import response_names
from smartgw_hosts.http.heads import HeadLimits, parse_response
from tests.support.in_process.proxy import InProcessProxy
from tests.support.state.state_stores import until

BODY = random.Random(1).randbytes(16 * SLICE_BYTES)


def respond(gateway: InProcessProxy, *, done: bool) -> tuple[Exchange, Any, Any]:
    """Start a response with `BODY`. Return the exchange, its client and its upstream."""
    gateway.put_app("shop", rules={"plugins": [{"compress": {}}]})
    exchange = gateway.exchange("shop", {"Accept-Encoding": "gzip"})
    gateway.proxy.accept(exchange)
    client = exchange.downstream = Mock(client_address=exchange.downstream.client_address)
    upstream = exchange.upstream = Mock()
    head = b"HTTP/1.1 200 OK\r\nContent-Type: text/plain"
    gateway.proxy.deliver(
        exchange, parse_response(head, response_names(), HeadLimits(), b"GET"), BODY, done
    )
    return exchange, client, upstream


@pytest.mark.parametrize("done", [True, False])
async def test_a_large_body_is_encoded_in_slices_and_then_ends(done: bool) -> None:
    gateway = InProcessProxy()
    exchange, client, _ = respond(gateway, done=done)
    if not done:
        gateway.proxy.reply_body(exchange, b"end")
        gateway.proxy.reply_end(exchange, [])
    assert not client.send_body.called
    assert not exchange.ended
    await until(lambda: exchange.ended)
    parts = [call.args[0] for call in client.send_body.call_args_list]
    assert max(map(len, parts)) < SLICE_BYTES + 100
    assert gzip.decompress(b"".join(parts)) == BODY + (b"" if done else b"end")
    assert exchange.sent_bytes == sum(map(len, parts))
    client.send_end.assert_called_once()


@pytest.mark.parametrize("is_client_slower", [True, False])
async def test_the_host_is_read_again_when_both_have_caught_up(is_client_slower: bool) -> None:
    exchange, _, upstream = respond(InProcessProxy(), done=False)
    routed = exchange.routed
    assert routed is not None
    upstream.pause_reading.assert_called_once()
    exchange.pause_response()
    if is_client_slower:
        await until(lambda: not routed.has_backlog)
    assert not upstream.resume_reading.called
    exchange.resume_response()
    assert upstream.resume_reading.called == is_client_slower
    await until(lambda: not routed.has_backlog)
    upstream.resume_reading.assert_called_once()


async def test_nothing_is_encoded_for_a_client_that_has_left() -> None:
    gateway = InProcessProxy()
    exchange, client, _ = respond(gateway, done=False)
    gateway.proxy.downstream_lost(exchange)
    await asyncio.sleep(0)
    assert not client.send_body.called
    assert not gateway.proxy._encoded_bodies._backlogs
