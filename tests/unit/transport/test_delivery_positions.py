"""Which bytes of a connection count as delivered."""

import asyncio
import weakref
from typing import cast
from unittest.mock import Mock

import pytest

from smartgw.transport import delivery
from smartgw_hosts.http.writer import BYTES_WRITTEN, BufferedWriter, FlushQueue


async def test_writes_that_a_closing_tls_layer_drops_are_not_delivered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    encrypted = 100_100  # the first write, of which the client has everything
    monkeypatch.setattr(delivery, "delivered_bytes", lambda *_, **__: encrypted)
    tls = Mock(get_extra_info=lambda *_: encrypted)
    writer = BufferedWriter(tls, FlushQueue(asyncio.get_running_loop()), buffered=True)
    outflow = delivery.Outflow(writer)
    writer.write(bytes(100_000))
    writer.write(bytes(900_000))
    response = outflow.track()
    response.grow(1_000_000, is_whole=True)
    outflow.close()
    outflow.measure()
    assert (response.delivered, response.is_final) == (encrypted, True)


def test_a_closed_connection_is_freed_before_the_next_report() -> None:
    class Writer:
        def get_extra_info(self, name: str) -> int | None:
            return 100_000 if name == BYTES_WRITTEN else None

    writer = Writer()
    reference, outflow = weakref.ref(writer), delivery.Outflow(cast("BufferedWriter", writer))
    del writer
    response = outflow.track()
    response.grow(100_000, is_whole=True)
    outflow.close()
    assert reference() is None
    outflow.measure()
    assert (response.delivered, response.is_final) == (100_000, True)
