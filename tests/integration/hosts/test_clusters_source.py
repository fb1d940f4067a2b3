"""Tests for how a host fetches the cluster list from a gateway of its own cluster."""

import asyncio
import json
import math
import socket

import pytest

from smartgw_hosts.ownership import source
from smartgw_hosts.ownership.clusters import MAX_BYTES
from smartgw_hosts.ownership.source import (
    ClusterListUnavailable,
    ClustersSource,
    FetchedList,
    NoListReason,
)
from smartgw_hosts.protocol.addresses import parse_address
from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.tasks import cancel_and_wait
from tests.support.processes.servers import WAIT_TIMEOUT, free_port
from tests.support.services.directory_server import (
    ScriptedValidator,
    chunked,
    http_response,
    list_text,
    validator,
)


@pytest.fixture(autouse=True)
def generous_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a pause of the test process from counting as a slow server."""
    monkeypatch.setattr(source, "TIMEOUT", WAIT_TIMEOUT)


def source_of(server: ScriptedValidator) -> ClustersSource:
    """Return a source that queries this validator."""
    return ClustersSource(parse_address(server.url))


def error_response(status: int, reason: str) -> bytes:
    """Return an error response in the gateway API's format."""
    return http_response(
        json.dumps({"error": {"reason": reason, "message": "..."}}).encode(), status
    )


async def fetch_error(source: ClustersSource) -> str:
    """Return the error message of a fetch that must fail."""
    with pytest.raises(ClusterListUnavailable) as exc_info:
        await source.fetch()
    text = str(exc_info.value)
    assert text.isascii()
    assert text.isprintable()
    assert len(text) < 400
    return text


async def test_a_frozen_gateway_does_not_hide_the_others_of_its_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    resolver = CachingResolver(lookup=lambda name: ("127.0.0.2", "127.0.0.1"))
    monkeypatch.setattr(source, "CachingResolver", lambda: resolver)
    async with validator() as server:
        gateways = ClustersSource(parse_address(f"http://gateways.test:{server.port}"))
        with socket.create_server(("127.0.0.2", server.port)) as frozen:
            frozen.setblocking(False)
            fetch = asyncio.create_task(gateways.fetch())
            loop = asyncio.get_running_loop()
            connection, _ = await loop.sock_accept(frozen)
            with connection:
                await loop.sock_recv(connection, 1)
                await cancel_and_wait(fetch)  # as the timeout does
            assert isinstance(await gateways.fetch(), FetchedList)


async def test_a_list_and_its_age() -> None:
    """The host gets the list and its age from its cluster's gateway."""
    async with validator() as server:
        server.response = http_response(list_text("a", "b"), 200, "Age: 7")
        source = source_of(server)
        result = await source.fetch()
        assert isinstance(result, FetchedList)
        assert (result.clusters.voters, result.age) == (("a", "b"), 7.0)
        second_result = await source.fetch()
        assert isinstance(second_result, FetchedList)
        assert second_result.clusters is result.clusters
        assert server.requests[0].startswith(
            b"GET /api/v3/discovery/clusters HTTP/1.1\r\nHost: 127."
        )


@pytest.mark.parametrize(
    "response",
    [
        b"HTTP/1.1 200 OK\r\n\r\n" + list_text("a"),
        b"HTTP/1.0 200 OK\r\nServer: x\r\n\r\n" + list_text("a"),
        [
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n",
            b"%x\r\n%b\r\n" % (len(list_text("a")), list_text("a")),
            b"0\r\n\r\n",
        ],
    ],
)
async def test_every_framing(response: bytes | list[bytes]) -> None:
    """RFC 9112 6.3: close-delimited and chunked responses are supported too."""
    async with validator() as server:
        server.response = response
        result = await source_of(server).fetch()
        assert isinstance(result, FetchedList)
        assert (result.clusters.voters, result.age) == (("a",), 0.0)


@pytest.mark.parametrize("age", ["x", "-1", "1.5", "", "9" * 10, "1, 2"])
async def test_an_unparsable_age(age: str) -> None:
    """A list of unknown age counts as expired."""
    async with validator() as server:
        server.response = http_response(list_text("a"), 200, f"Age: {age}")
        result = await source_of(server).fetch()
        assert isinstance(result, FetchedList)
        assert result.age == math.inf


async def test_a_gateway_without_a_list() -> None:
    """The gateway reports that it has no directory or no active list."""
    async with validator() as server:
        server.response = error_response(404, "no_directory")
        assert await source_of(server).fetch() is NoListReason.ALONE
        server.response = error_response(503, "directory_unknown")
        assert await source_of(server).fetch() is NoListReason.UNKNOWN


@pytest.mark.parametrize(
    ("response", "expected_error"),
    [
        (
            error_response(404, "unknown_host"),
            "404, unknown_host; use the gateway's internal listener",
        ),
        (error_response(503, "overloaded"), "503, overloaded"),
        (error_response(404, "no directory\r\n"), "404; use"),
        (http_response(b"[]", 404), "unexpected status 404"),
        (http_response(b'{"error": "no_directory"}', 404), "unexpected status 404"),
        (http_response(b"", 302, "Location: http://127.0.0.1:1/"), "unexpected status 302"),
        (http_response(b"[]"), "invalid cluster list"),
        (http_response(list_text("a", "a")), "twice"),
        (http_response(b" " * (MAX_BYTES + 1)), f"more than {MAX_BYTES} bytes"),
        (chunked(MAX_BYTES * 2), f"more than {MAX_BYTES} bytes"),
        ([b"HTTP/1.1 200 OK\r\n\r\n", b" " * (MAX_BYTES + 1)], f"more than {MAX_BYTES} bytes"),
        (http_response(list_text("a"))[:-1], "bytes"),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nab", "ended"),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nx\r\n", "invalid response"),
        (b"\x00 garbage \r\n\r\n", "invalid response"),
        (b"", ""),
        (http_response(b"", 200, "X-Long: " + "x" * 100_000), ""),
    ],
    ids=range(17),
)
async def test_an_invalid_response_is_reported(
    response: bytes | list[bytes], expected_error: str
) -> None:
    """An invalid response is rejected with a one-line message."""
    async with validator() as server:
        server.response = response
        assert expected_error in await fetch_error(source_of(server))


async def test_an_unreachable_gateway() -> None:
    """A refused connection or an unresolvable gateway name is reported."""
    dead = ClustersSource(parse_address(f"http://127.0.0.1:{free_port()}"))
    assert await fetch_error(dead) == "connection refused"
    assert await fetch_error(ClustersSource(parse_address("http://nobody.invalid")))


async def test_an_unresponsive_gateway_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """A request times out if the gateway accepts the connection but never responds."""
    monkeypatch.setattr(source, "TIMEOUT", 0.1)
    async with validator() as server:
        server.response = None
        async with asyncio.timeout(WAIT_TIMEOUT):
            assert "within 0.1 s" in await fetch_error(source_of(server))
