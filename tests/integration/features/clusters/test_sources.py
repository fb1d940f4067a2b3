"""Tests for reading the cluster list from a single file or validator."""

import asyncio
import os
from enum import StrEnum
from pathlib import Path

import pytest

from smartgw.features.clusters import directory
from smartgw.features.clusters.directory import Failure, ListFile, ReadSuccess, Source, Validator
from smartgw.routing.clusters.view import SourceFailureReason
from smartgw_hosts.ownership.clusters import MAX_BYTES, ClusterListReason
from tests.support.directory_server import chunked, http_response, list_text, validator


async def voters(source: Source) -> tuple[str, ...]:
    found = await source.read()
    assert isinstance(found, ReadSuccess)
    return found.clusters.voters


async def failure(source: Source) -> Failure:
    found = await source.read()
    assert isinstance(found, Failure)
    return found


# ---- a file ----


async def test_a_file_is_read_when_it_changes(tmp_path: Path) -> None:
    """4.3: the list comes from a file, which is read again when it changes."""
    path = tmp_path / "clusters.json"
    path.write_bytes(list_text("a", "b"))
    source = ListFile(path)
    for _ in range(3):
        assert await voters(source) == ("a", "b")
    (tmp_path / "next").write_bytes(list_text("a", "c"))
    os.replace(tmp_path / "next", path)
    assert await voters(source) == ("a", "c")


async def test_a_file_that_is_half_written_is_not_judged(tmp_path: Path) -> None:
    """4.3: an invalid file is rejected only after it stops changing, and only once."""
    path = tmp_path / "clusters.json"
    path.write_bytes(list_text("a", "b"))
    source = ListFile(path)
    assert await voters(source) == ("a", "b")
    path.write_bytes(list_text("a", "b", "c")[:40])
    assert await voters(source) == ("a", "b")
    path.write_bytes(list_text("a", "b", "c")[:80])
    assert await voters(source) == ("a", "b")
    told = await failure(source)
    assert told.reason is ClusterListReason.NOT_JSON
    assert await failure(source) is told
    path.write_bytes(list_text("a", "b", "c"))
    assert await voters(source) == ("a", "b", "c")


async def test_two_writes_within_one_tick_are_both_seen(tmp_path: Path) -> None:
    """4.3: the next poll detects a change that leaves the mtime and size unchanged."""
    path = tmp_path / "clusters.json"
    path.write_bytes(list_text("a", "b"))
    stamp = path.stat()
    source = ListFile(path)
    assert await voters(source) == ("a", "b")
    path.write_bytes(list_text("a", "c"))
    os.utime(path, ns=(stamp.st_atime_ns, stamp.st_mtime_ns))
    assert await voters(source) == ("a", "c")


async def test_a_file_that_is_missing_or_wrong_is_said(tmp_path: Path) -> None:
    """4.3: malformed and oversized lists are rejected, and misspelled fields are detected."""
    path = tmp_path / "clusters.json"
    source = ListFile(path)
    assert await failure(source) == Failure(
        SourceFailureReason.UNREACHABLE, "cannot be read: No such file or directory"
    )
    for text, reason in (
        (list_text("a", afinity=False), ClusterListReason.MALFORMED),
        (b" " * (MAX_BYTES + 1), ClusterListReason.TOO_LARGE),
        (list_text("a", epoch="0" * 16), ClusterListReason.WRONG_EPOCH),
    ):
        path.write_bytes(text)
        await source.read()
        assert (await failure(source)).reason is reason


# ---- a validator ----


async def test_a_validator_gives_its_list_and_how_old_it_is() -> None:
    """4.3: validators are polled over HTTP: `GET /api/v3/discovery/clusters`."""
    async with validator() as running:
        running.response = http_response(list_text("a", "b"), 200, "Age: 7")
        source = Validator(running.url)
        found = await source.read()
        assert isinstance(found, ReadSuccess)
        assert (found.clusters.voters, found.age) == (("a", "b"), 7.0)
        assert running.requests[0].startswith(b"GET /api/v3/discovery/clusters HTTP/1.1\r\n")
        assert await voters(Validator(f"{running.url}/lists/of.json?x")) == ("a", "b")
        assert running.requests[1].startswith(b"GET /lists/of.json?x HTTP/1.1\r\n")


@pytest.mark.parametrize(
    ("says", "reason"),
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
async def test_what_is_no_list_is_a_reason(says: bytes | list[bytes], reason: StrEnum) -> None:
    """4.3: malformed, duplicate, oversized or non-ASCII lists are refused as a whole."""
    async with validator() as running:
        running.response = says
        told = await failure(Validator(running.url))
        assert told.reason is reason
        assert len(told.text) < 400
        assert told.text.isascii()
        assert told.text.isprintable()


async def test_redirects_are_not_followed() -> None:
    """4.3: the list comes only from the configured validator."""
    async with validator() as running, validator() as other:
        other.response = http_response(list_text("evil"))
        running.response = http_response(b"", 302, f"Location: {other.url}/")
        assert (await failure(Validator(running.url))).reason is SourceFailureReason.STATUS
        assert other.requests == []


async def test_a_slow_validator_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """4.3: a validator that hangs or trickles bytes blocks nothing."""
    monkeypatch.setattr(directory, "TIMEOUT", 0.3)
    async with validator() as running:
        running.response = None
        assert (await failure(Validator(running.url))).reason is SourceFailureReason.TIMED_OUT
        running.response = [bytes([byte]) for byte in http_response(list_text("a"))]
        running.pause = 0.05
        assert (await failure(Validator(running.url))).reason is SourceFailureReason.TIMED_OUT
        await running.stop()
        assert (await failure(Validator(running.url))).reason is SourceFailureReason.UNREACHABLE


async def test_nothing_of_the_environment_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    """11.5: only the settings determine where lists come from, and no cookies are stored."""
    async with validator() as running, validator() as proxy:
        monkeypatch.setenv("HTTP_PROXY", proxy.url)
        monkeypatch.setenv("http_proxy", proxy.url)
        running.response = http_response(list_text("a"), 200, "Set-Cookie: a=b")
        source = Validator(running.url)
        for _ in range(2):
            assert await voters(source) == ("a",)
        assert proxy.requests == []
        assert b"ookie" not in running.requests[1]


async def test_an_age_that_cannot_be_read_is_too_old() -> None:
    """4.4: a list of unknown age is not used."""
    async with validator() as running:
        running.response = http_response(list_text("a"), 200, "Age: soon")
        found = await Validator(running.url).read()
        assert isinstance(found, ReadSuccess)
        assert found.age == float("inf")


async def test_reading_can_be_cancelled() -> None:
    """11.1: shutdown does not wait for a validator."""
    async with validator() as running:
        running.response = None
        task = asyncio.create_task(Validator(running.url).read())
        while not running.requests:  # noqa: ASYNC110
            await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
