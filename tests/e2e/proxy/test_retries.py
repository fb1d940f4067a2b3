"""Hosts that passed their last verification but have started failing since."""

import asyncio
import time
from types import SimpleNamespace
from typing import Any

import pytest

from smartgw.transport import headers
from smartgw.transport.timeouts import DeadlineChecker
from smartgw.transport.upstream.http1_client import UpstreamConnection
from smartgw_hosts.http.heads import HeadLimits, parse_request
from smartgw_hosts.http.writer import FlushQueue
from tests.support.apps.upstreams import Connection, serve
from tests.support.gateways.gateway import Gateway, MakeHost
from tests.support.processes.servers import WAIT_TIMEOUT
from tests.support.services.tcp_servers import listening

pytestmark = pytest.mark.smoke


class FlakyHost:
    """Serves normally until `failing` is set, then closes verified connections after `seconds`."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.failing = False

    def __call__(self, connection: Connection) -> None:
        if self.failing:
            time.sleep(self.seconds)
        else:
            serve(connection)


def failures(gateway: Gateway, hostname: str, method: str) -> int:
    """Send 40 requests and return how many failed."""
    return sum(gateway.request(hostname, "/", method).status != 200 for _ in range(40))


@pytest.mark.parametrize(("seconds", "lost"), [(0.0, 2), (0.003, 4)])
@pytest.mark.parametrize("method", ["GET", "POST"])
def test_host_that_closes_verified_connections_is_avoided(
    gateway: Gateway, make_host: MakeHost, seconds: float, lost: int, method: str
) -> None:
    """A host that drops requests becomes suspect and is chosen last.

    Requests that were already sent are not retried, so the first few may fail.
    """
    script = FlakyHost(seconds)
    host = make_host(script)
    make_host(app=host.app)
    script.failing = True
    host.upstream.kill()
    host.upstream.listen()
    assert failures(gateway, host.hostname, method) <= lost


@pytest.mark.parametrize(
    "unsolicited", [b"", b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"], ids=["ends", "speaks"]
)
async def test_read_is_retried_if_connection_fails_before_sending(unsolicited: bytes) -> None:
    """A host that closes an idle connection just as a read request arrives receives none of
    it. Unsolicited data from a host is never used as a response.
    """
    loop = asyncio.get_running_loop()
    received: asyncio.Future[bytes] = loop.create_future()
    retries: list[Any] = []

    async def read(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        received.set_result(await reader.read())
        writer.close()

    handler: Any = SimpleNamespace(
        flush_queue=FlushQueue(loop),
        counters=SimpleNamespace(upstream_connections=0, upstream_connections_total=0),
        run=lambda exchange, work, *arguments: work(exchange, *arguments),
        retry_unprocessed=retries.append,
    )
    bounds, names = HeadLimits(), headers.response_names()
    connection = UpstreamConnection(
        handler,
        loop,
        DeadlineChecker(loop, 1.0),
        bounds,
        names,
        None,
        lambda *_: None,
        lambda: None,
    )
    request = parse_request(b"GET / HTTP/1.1\r\nHost: a", headers.request_names(()), bounds)
    exchange: Any = SimpleNamespace(
        request=request,
        request_done=True,
        request_id=b"1",
        identity_lines=lambda _: [],
        upgrade=None,
        routed=None,
    )
    async with listening(read) as port, asyncio.timeout(WAIT_TIMEOUT):
        await loop.create_connection(lambda: connection, "127.0.0.1", port)
        connection.send_request(exchange, request, None)
        if unsolicited:
            connection.data_received(unsolicited)
        else:
            connection.eof_received()
        connection.reset()
        assert await received == b""
    assert retries == [exchange]
