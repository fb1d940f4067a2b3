"""Tests for how a host fetches the cluster list from a gateway of its own cluster."""

from __future__ import annotations

import asyncio
import json
import math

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
from tests.support.directory_server import (
    ScriptedValidator,
    chunked,
    http_response,
    list_text,
    validator,
)
from tests.support.servers import PATIENCE, free_port


def source_of(running: ScriptedValidator) -> ClustersSource:
    """Return a source that queries this validator."""
    return ClustersSource(parse_address(running.url))


def refusal(status: int, reason: str) -> bytes:
    """Return an error response in the gateway API's format."""
    return http_response(
        json.dumps({"error": {"reason": reason, "message": "..."}}).encode(), status
    )


async def fault(source: ClustersSource) -> str:
    """Return the error message of a fetch that must fail."""
    with pytest.raises(ClusterListUnavailable) as told:
        await source.fetch()
    text = str(told.value)
    assert text.isascii()
    assert text.isprintable()
    assert len(text) < 400
    return text


async def test_a_list_and_its_age() -> None:
    """4.8: the host gets the list and its age from its cluster's gateway."""
    async with validator() as running:
        running.response = http_response(list_text("a", "b"), 200, "Age: 7")
        source = source_of(running)
        found = await source.fetch()
        assert isinstance(found, FetchedList)
        assert (found.clusters.voters, found.age) == (("a", "b"), 7.0)
        again = await source.fetch()
        assert isinstance(again, FetchedList)
        assert again.clusters is found.clusters
        assert running.requests[0].startswith(
            b"GET /api/v3/discovery/clusters HTTP/1.1\r\nHost: 127."
        )


@pytest.mark.parametrize(
    "says",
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
async def test_every_framing(says: bytes | list[bytes]) -> None:
    """RFC 9112 6.3: close-delimited and chunked responses are supported too."""
    async with validator() as running:
        running.response = says
        found = await source_of(running).fetch()
        assert isinstance(found, FetchedList)
        assert (found.clusters.voters, found.age) == (("a",), 0.0)


@pytest.mark.parametrize("age", ["x", "-1", "1.5", "", "9" * 10, "1, 2"])
async def test_an_age_that_cannot_be_read(age: str) -> None:
    """4.4: a list of unknown age counts as expired."""
    async with validator() as running:
        running.response = http_response(list_text("a"), 200, f"Age: {age}")
        found = await source_of(running).fetch()
        assert isinstance(found, FetchedList)
        assert found.age == math.inf


async def test_a_gateway_without_a_list() -> None:
    """4.4, 4.8: the gateway reports that it has no directory or no active list."""
    async with validator() as running:
        running.response = refusal(404, "no_directory")
        assert await source_of(running).fetch() is NoListReason.ALONE
        running.response = refusal(503, "directory_unknown")
        assert await source_of(running).fetch() is NoListReason.UNKNOWN


@pytest.mark.parametrize(
    ("says", "said"),
    [
        (refusal(404, "unknown_host"), "404, unknown_host; use the gateway's internal listener"),
        (refusal(503, "overloaded"), "503, overloaded"),
        (refusal(404, "no directory\r\n"), "404; use"),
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
async def test_what_is_of_no_use(says: bytes | list[bytes], said: str) -> None:
    """4.3: any other response is rejected with a one-line message."""
    async with validator() as running:
        running.response = says
        assert said in await fault(source_of(running))


async def test_nobody_there() -> None:
    """4.4: the gateway refuses connections or its name does not resolve."""
    dead = ClustersSource(parse_address(f"http://127.0.0.1:{free_port()}"))
    assert await fault(dead) == "connection refused"
    assert await fault(ClustersSource(parse_address("http://nobody.invalid")))


async def test_silence_is_not_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """4.8: the gateway accepts the connection but never responds."""
    monkeypatch.setattr(source, "TIMEOUT", 0.1)
    async with validator() as running:
        running.response = None
        async with asyncio.timeout(PATIENCE):
            assert "within 0.1 s" in await fault(source_of(running))
