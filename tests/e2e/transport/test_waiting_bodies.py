"""The bodies of waiting requests cannot fill a gateway's memory."""

import contextlib
import threading
from dataclasses import dataclass

from tests.support.apps.upstreams import Connection, Request, per_request
from tests.support.clients.http2 import Http2Client
from tests.support.clients.raw_http import Downstream
from tests.support.gateways.gateway import Cluster, Gateway, MakeHost, wait_until, whole_gateway
from tests.support.processes.resources import metrics

_MEMORY_MIB = 384
"""An address may hold a quarter of this. With the 136 MiB of an idle gateway, that must stay well
below 80%, where the process closes connections for lack of memory.
"""
_BODY = bytes(262_144)
_STREAMS = 3
_CONNECTIONS = 340
"""Enough for bodies that would fill the memory."""


@dataclass
class Source:
    """Connects to a gateway from one address."""

    gateway: Gateway
    address: str

    def downstream(self) -> Downstream:
        return Downstream(self.gateway.public, source=self.address)


def begin_uploads(client: Http2Client, count: int) -> list[int]:
    """Send a full window of each of `count` uploads, and wait until the gateway has read them."""
    client.receive_until(lambda: client.h2.outbound_flow_control_window > len(_BODY))
    numbers = [client.request("/", "POST", body=_BODY, end=False) for _ in range(count)]
    client.read_response(client.request(hostname="unknown.invalid"))
    return numbers


def test_only_the_largest_holder_loses_its_excess(cluster: Cluster, make_host: MakeHost) -> None:
    """Another address's waiting upload finishes, and another app accepts new connections."""
    busy, released = threading.Event(), threading.Event()

    def answer_when_released(connection: Connection, request: Request) -> None:
        busy.set()
        released.wait(120)
        connection.reply(b"%d" % len(connection.read_body(request).body))

    gateway = cluster.gateway(
        {
            "limits": {"memory_mib": whole_gateway(_MEMORY_MIB)},
            "upstream": {"max_connections_per_host": 1},
        }
    )
    with contextlib.ExitStack() as stack:
        stack.callback(gateway.stop)
        stack.callback(released.set)
        host, other = make_host(per_request(answer_when_released)), make_host()
        wait_until(lambda: gateway.request(other.hostname).status == 200)

        def connect(address: str) -> Http2Client:
            return stack.enter_context(Http2Client(Source(gateway, address), host.hostname))

        connect("127.0.0.2").request()
        wait_until(busy.is_set)
        visitor = connect("127.0.0.3")
        [upload] = begin_uploads(visitor, 1)

        flood = [connect("127.0.0.4") for _ in range(_CONNECTIONS)]
        streams = [
            client.streams[number] for client in flood for number in begin_uploads(client, _STREAMS)
        ]
        refused = [stream for stream in streams if stream.status]
        assert len(streams) - len(refused) >= 300
        assert {stream.status for stream in refused} == {503}
        assert {stream.header("x-smartgw-request-sent") for stream in refused} == {"none"}
        causes = {stream.header("proxy-status") for stream in refused}
        assert all("client_buffers" in cause for cause in causes), causes
        assert gateway.request(other.hostname).status == 200
        assert "Memory usage is near the limit" not in gateway.log()

        for client in flood:
            client.connection.close()
        wait_until(lambda: metrics(gateway)["smartgw_requests_in_flight"] == 2)
        released.set()
        visitor.send(upload, _BODY)
        assert visitor.read_response(upload).body == b"%d" % (2 * len(_BODY))
