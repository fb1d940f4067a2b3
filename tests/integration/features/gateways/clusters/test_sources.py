"""Tests for reading the cluster list from a single file or validator."""

import asyncio
import os
from enum import StrEnum
from pathlib import Path

import pytest

from smartgw.features.gateways.clusters import directory
from smartgw.features.gateways.clusters.directory import (
    ListFile,
    Source,
    SourceFailure,
    Validator,
)
from smartgw.routing.clusters.view import SourceFailureReason
from smartgw_hosts.ownership.clusters import MAX_BYTES, ClusterListReason
from smartgw_hosts.ownership.source import FetchedList
from tests.support.services.directory_server import chunked, http_response, list_text, validator


async def voters(source: Source) -> tuple[str, ...]:
    result = await source.read()
    assert isinstance(result, FetchedList)
    return result.clusters.voters


async def failure(source: Source) -> SourceFailure:
    result = await source.read()
    assert isinstance(result, SourceFailure)
    return result


# ---- a file ----


async def test_a_file_is_read_when_it_changes(tmp_path: Path) -> None:
    """The list comes from a file, which is read again when it changes."""
    path = tmp_path / "clusters.json"
    path.write_bytes(list_text("a", "b"))
    source = ListFile(path)
    for _ in range(3):
        assert await voters(source) == ("a", "b")
    (tmp_path / "next").write_bytes(list_text("a", "c"))
    os.replace(tmp_path / "next", path)
    assert await voters(source) == ("a", "c")


async def test_a_partially_written_file_is_not_rejected(tmp_path: Path) -> None:
    """An invalid file is rejected only after it stops changing, and only once."""
    path = tmp_path / "clusters.json"
    path.write_bytes(list_text("a", "b"))
    source = ListFile(path)
    assert await voters(source) == ("a", "b")
    path.write_bytes(list_text("a", "b", "c")[:40])
    assert await voters(source) == ("a", "b")
    path.write_bytes(list_text("a", "b", "c")[:80])
    assert await voters(source) == ("a", "b")
    error = await failure(source)
    assert error.reason is ClusterListReason.NOT_JSON
    assert await failure(source) is error
    path.write_bytes(list_text("a", "b", "c"))
    assert await voters(source) == ("a", "b", "c")


async def test_two_writes_within_one_tick_are_both_seen(tmp_path: Path) -> None:
    """The next poll detects a change that leaves the mtime and size unchanged."""
    path = tmp_path / "clusters.json"
    path.write_bytes(list_text("a", "b"))
    stamp = path.stat()
    source = ListFile(path)
    assert await voters(source) == ("a", "b")
    path.write_bytes(list_text("a", "c"))
    os.utime(path, ns=(stamp.st_atime_ns, stamp.st_mtime_ns))
    assert await voters(source) == ("a", "c")


async def test_a_missing_or_invalid_file_is_reported(tmp_path: Path) -> None:
    """Malformed and oversized lists are rejected, and misspelled fields are detected."""
    path = tmp_path / "clusters.json"
    source = ListFile(path)
    assert await failure(source) == SourceFailure(
        SourceFailureReason.UNREACHABLE, "cannot be read: No such file or directory"
    )
    for text, reason in (
        (list_text("a", afinity=False), ClusterListReason.MALFORMED),
        (b" " * (MAX_BYTES + 1), ClusterListReason.TOO_LARGE),
        (list_text("a", directory_hash="0" * 16), ClusterListReason.WRONG_HASH),
    ):
        path.write_bytes(text)
        await source.read()
        assert (await failure(source)).reason is reason


# ---- a validator ----


async def test_a_validator_returns_its_list_and_age() -> None:
    """Validators are polled over HTTP: `GET /api/v3/discovery/clusters`."""
    async with validator() as server:
        server.response = http_response(list_text("a", "b"), 200, "Age: 7")
        source = Validator(server.url)
        result = await source.read()
        assert isinstance(result, FetchedList)
        assert (result.clusters.voters, result.age) == (("a", "b"), 7.0)
        assert server.requests[0].startswith(b"GET /api/v3/discovery/clusters HTTP/1.1\r\n")
        assert await voters(Validator(f"{server.url}/lists/of.json?x")) == ("a", "b")
        assert server.requests[1].startswith(b"GET /lists/of.json?x HTTP/1.1\r\n")


@pytest.mark.parametrize(
    ("response", "reason"),
    [
        (http_response(b"[]"), ClusterListReason.NOT_JSON),
        (http_response(b"{}"), ClusterListReason.MALFORMED),
        (http_response(b"<html>"), ClusterListReason.NOT_JSON),
        (http_response("é".encode()), ClusterListReason.NOT_ASCII),
        (http_response(list_text("a", "a")), ClusterListReason.DUPLICATE),
        (http_response(list_text("a"), 500), SourceFailureReason.STATUS),
        (http_response(list_text("a"), 206), SourceFailureReason.STATUS),
        (http_response(b"", 304), SourceFailureReason.STATUS),
        (http_response(b" " * (MAX_BYTES + 1)), ClusterListReason.TOO_LARGE),
        (chunked(10 << 20), ClusterListReason.TOO_LARGE),
        (b"\x00\xff garbage \r\n\r\n", SourceFailureReason.UNREACHABLE),
        (b"", SourceFailureReason.UNREACHABLE),
        (http_response(list_text("a"))[:-1], SourceFailureReason.UNREACHABLE),
        (http_response(b"x", 200, "Content-Encoding: gzip"), ClusterListReason.NOT_JSON),
        (
            http_response(list_text("a"), 200, "X-Long: " + "x" * 100_000),
            SourceFailureReason.UNREACHABLE,
        ),
    ],
    ids=range(15),
)
async def test_an_invalid_response_fails_with_a_reason(
    response: bytes | list[bytes], reason: StrEnum
) -> None:
    """Malformed, duplicate, oversized or non-ASCII lists are refused as a whole."""
    async with validator() as server:
        server.response = response
        error = await failure(Validator(server.url))
        assert error.reason is reason
        assert len(error.text) < 400
        assert error.text.isascii()
        assert error.text.isprintable()


async def test_redirects_are_not_followed() -> None:
    """The list comes only from the configured validator."""
    async with validator() as server, validator() as other:
        other.response = http_response(list_text("evil"))
        server.response = http_response(b"", 302, f"Location: {other.url}/")
        assert (await failure(Validator(server.url))).reason is SourceFailureReason.STATUS
        assert other.requests == []


async def test_a_slow_validator_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """A validator that hangs or trickles bytes blocks nothing."""
    monkeypatch.setattr(directory, "TIMEOUT", 0.3)
    async with validator() as server:
        server.response = None
        assert (await failure(Validator(server.url))).reason is SourceFailureReason.TIMED_OUT
        server.response = [bytes([byte]) for byte in http_response(list_text("a"))]
        server.pause = 0.05
        assert (await failure(Validator(server.url))).reason is SourceFailureReason.TIMED_OUT
        await server.stop()
        assert (await failure(Validator(server.url))).reason is SourceFailureReason.UNREACHABLE


async def test_proxy_variables_and_cookies_are_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the settings determine where lists come from, and no cookies are stored."""
    async with validator() as server, validator() as proxy:
        monkeypatch.setenv("HTTP_PROXY", proxy.url)
        monkeypatch.setenv("http_proxy", proxy.url)
        server.response = http_response(list_text("a"), 200, "Set-Cookie: a=b")
        source = Validator(server.url)
        for _ in range(2):
            assert await voters(source) == ("a",)
        assert proxy.requests == []
        assert b"ookie" not in server.requests[1]


async def test_an_unparsable_age_counts_as_expired() -> None:
    """A list of unknown age is not used."""
    async with validator() as server:
        server.response = http_response(list_text("a"), 200, "Age: soon")
        result = await Validator(server.url).read()
        assert isinstance(result, FetchedList)
        assert result.age == float("inf")


async def test_reading_can_be_cancelled() -> None:
    """Shutdown does not wait for a validator."""
    async with validator() as server:
        server.response = None
        task = asyncio.create_task(Validator(server.url).read())
        while not server.requests:  # noqa: ASYNC110
            await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
