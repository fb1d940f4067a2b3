"""A closed relay is freed at once, without the garbage collector."""

import asyncio
import gc
import socket
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from smartgw.transport.upgrade import RelayEnd, UpgradeRelay
from smartgw_hosts.http.relay import PipeEnd, join


@pytest.fixture(autouse=True)
def _without_collections() -> Iterator[None]:
    gc.collect()
    gc.disable()
    yield
    gc.enable()


def count(kind: type) -> int:
    return sum(issubclass(type(each), kind) for each in gc.get_objects())


async def test_a_host_frees_a_closed_relay() -> None:
    loop, lost = asyncio.get_running_loop(), asyncio.Event()
    before = count(PipeEnd)
    sockets = socket.socketpair()
    first, _ = await loop.create_connection(asyncio.Protocol, sock=sockets[0])
    second, _ = await loop.create_connection(asyncio.Protocol, sock=sockets[1])
    join(first, second, lost.set, lambda: None)
    assert count(PipeEnd) == before + 2
    second.abort()
    await lost.wait()
    await asyncio.sleep(0)
    assert count(PipeEnd) == before


@pytest.mark.parametrize("websocket", [False, True])
def test_a_gateway_frees_a_closed_relay(websocket: bool) -> None:
    before = count(RelayEnd)
    checker = Mock(add=lambda _: None, discard=lambda _: None)
    loop = Mock(time=lambda: 0.0)
    relay = UpgradeRelay(loop, checker, 1.0, (Mock(), Mock()), lambda _: None, websocket=websocket)
    relay.join(Mock(), Mock())
    assert count(RelayEnd) == before + 2
    relay.down.connection_lost(None)
    relay.up.connection_lost(None)
    relay.abort()  # late calls are harmless
    relay.up.data_received(b"late")
    del relay
    assert count(RelayEnd) == before
