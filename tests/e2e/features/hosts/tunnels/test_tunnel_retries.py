"""Runs the cases in tests/data/tunnels/retries.tsv against a gateway."""

import struct
from collections.abc import Iterator
from contextlib import ExitStack
from typing import NamedTuple

import pytest

from tests.support.cases.files import rows
from tests.support.gateways.gateway import Cluster, Gateway
from tests.support.hosts.raw_tunnel_host import (
    END_HEADERS,
    GOAWAY,
    HEADERS,
    PING,
    RST_STREAM,
    RawHost,
    block,
    frame,
    response,
)
from tests.support.hosts.tunnel_hosts import tunneled_host
from tests.support.paths import DATA_DIR

pytestmark = pytest.mark.smoke

RESET_CODES = {"reset_internal": 2, "refused_stream": 7, "reset_cancel": 8}
PROCESSING = b"\x08\x03102"
"""The header block `:status: 102`. A 103 would not reach an HTTP/1.1 client."""


class Case(NamedTuple):
    """A row of the table."""

    request: str
    event: str
    body: str
    began: str
    left: str
    attempt: str
    others: str
    budget: str
    then: str
    why: str

    @property
    def is_playable(self) -> bool:
        """Whether a host can cause the case on the first attempt of a small, ordinary request."""
        reached_host = self.event not in ("no_stream", "unsent") and self.body != "gone"
        is_first = self.attempt == "1" and self.budget == "yes"
        # Without another destination, the gateway first waits for the host to reconnect.
        return reached_host and is_first and self.others != "none" and "model" not in self.request


CASES = [case for row in rows(DATA_DIR / "tunnels/retries.tsv") if (case := Case(*row)).is_playable]


@pytest.fixture(scope="module")
def gateway(cluster: Cluster) -> Iterator[Gateway]:
    instance = cluster.gateway()
    yield instance
    instance.stop()


def fail(host: RawHost, stream: int, event: str) -> None:
    """Cause an event on the host's tunnel."""
    if event == "lost":
        host.tunnel.socket.close()
    elif event == "goaway_lower":
        host.tunnel.send(frame(GOAWAY, 0, 0, struct.pack("!II", stream - 2, 0)))
    elif event == "goaway_higher":
        host.tunnel.send(frame(GOAWAY, 0, 0, struct.pack("!II", stream, 0)))
        # The reply to a ping shows that the gateway has processed the GOAWAY.
        host.tunnel.send(frame(PING, 0, 0, bytes(8)))
        host.next_frame(PING)
        host.tunnel.send(response(stream, ("x-attempt", "first")))
    else:
        host.tunnel.send(frame(RST_STREAM, 0, stream, struct.pack("!I", RESET_CODES[event])))


@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case.request}-{case.event}-{case.then}")
def test_a_request_is_retried_only_when_that_is_safe(
    cluster: Cluster, gateway: Gateway, case: Case
) -> None:
    host = RawHost(cluster, gateway)
    with host.tunnel, gateway.downstream() as client, ExitStack() as stack:
        body = "Content-Length: 4\r\n\r\nonce" if case.body == "held" else "\r\n"
        client.send(f"{case.request} / HTTP/1.1\r\nHost: {host.hostname}\r\n{body}".encode())
        stream = host.next_request()
        # This host joins after the first attempt, so it can only receive a retry.
        stack.enter_context(tunneled_host(cluster, gateway, app=host.app))
        if case.began != "no":
            headers = PROCESSING if case.began == "1xx" else block()
            host.tunnel.send(frame(HEADERS, END_HEADERS, stream, headers))
            assert client.head().status == (102 if case.began == "1xx" else 200)

        fail(host, stream, case.event)

        if case.then == "break":
            assert client.read_to_end() == b""
            return
        if case.then == "tunnel" and case.event == "refused_stream":
            host.tunnel.send(response(host.next_request()))
        answer = client.head()
    if case.then.startswith("502"):
        sent = case.then.partition(":")[2]
        reported = answer.header("x-smartgw-request-sent")
        assert answer.status == 502
        assert reported == sent
    else:
        assert answer.status == 200
        assert (answer.header("x-attempt") == "first") == (case.then == "wait")
