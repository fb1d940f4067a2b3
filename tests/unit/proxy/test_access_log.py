"""Tests the content of the access log, and that a failing sink never affects traffic."""

import asyncio
import fcntl
import json
import os
import re
import resource
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.proxy.access_log import AccessLog, _Writer
from smartgw.proxy.log_line import (
    MAX_FAILURES_PER_KIND,
    Entry,
    Formatter,
    summarize,
)
from smartgw.telemetry.recent_requests import (
    MAX_REQUESTS_PER_KIND,
    RETENTION_SECONDS,
    RecentRequestLog,
)
from tests.support.processes.servers import WAIT_TIMEOUT
from tests.support.samples.access_log import entry


def one_line(value: Entry, *, offset: float = 0.0) -> dict[str, Any]:
    data, failed = Formatter().lines([value], offset)
    assert failed == 0
    assert data.count(b"\n") == 1
    assert data.endswith(b"\n")
    record: dict[str, Any] = json.loads(data)
    return record


async def until(condition: Callable[[], bool], seconds: float = WAIT_TIMEOUT) -> None:
    for _ in range(int(seconds / 0.01)):
        if condition():
            return
        await asyncio.sleep(0.01)
    raise TimeoutError


def test_line_describes_the_request_and_its_outcome() -> None:
    """Each request produces one JSON line."""
    assert one_line(entry(), offset=1_700_000_000.0 - 100.0 + 0.0421) == {
        "time": "2023-11-14T22:13:20.042Z",
        "duration_ms": 1.234,
        "client_ip": "203.0.113.7",
        "method": "GET",
        "hostname": "shop.smart-app.localhost",
        "uri": "/a%2Fb",
        "protocol": "HTTP/1.1",
        "status": 200,
        "bytes_received": 0,
        "bytes_sent": 1024,
        "request_id": "req-1",
        "app_id": "shop",
        "route": "api",
        "upstream": "v2",
        "host_id": "h1",
        "reason": None,
        "outcome": "served",
        "user_agent": "curl/8.0",
        "cluster": "c2",
        "forward_reason": "affinity",
        "from_cluster": None,
        "attempts": 1,
    }


def test_no_query_is_logged() -> None:
    """Queries may contain secrets, so only the path and `?` are logged."""
    assert one_line(entry(target=b"/reset?token=secret?x"))["uri"] == "/reset?"


@given(st.binary(max_size=300), st.binary(max_size=300), st.text(max_size=80))
def test_a_line_is_valid_json_for_any_bytes(target: bytes, agent: bytes, app_id: str) -> None:
    """No client input can break a line or inject a field."""
    record = one_line(entry(target=target, user_agent=agent, app_id=app_id))
    path, separator, _ = target.partition(b"?")
    assert record["uri"].encode("latin-1") == path + separator
    assert record["user_agent"].encode("latin-1") == agent
    assert record["app_id"] == app_id


@pytest.mark.extended
def test_formatter_cache_is_bounded() -> None:
    """Untrusted hostnames and user agents cannot exhaust memory."""
    formatter = Formatter()
    formatter.lines(
        [
            entry(hostname=b"%d.example" % n, user_agent=b"x" * 9000 + b"%d" % n)
            for n in range(5000)
        ],
        0.0,
    )
    assert 0 < formatter._escape_cache.size <= formatter._escape_cache.max_bytes
    assert max(map(len, formatter._escape_cache.entries.values())) <= 256


def test_malformed_entry_does_not_affect_other_lines() -> None:
    """Malformed entry does not affect other lines."""
    broken: Any = ("not", "an", "entry")
    data, failed = Formatter().lines([entry(), broken, entry()], 0.0)
    assert (data.count(b"\n"), failed) == (2, 1)


async def test_lines_are_written_within_moments_and_on_stop(tmp_path: Path) -> None:
    """Lines are flushed every 0.1 s and at shutdown."""
    path = tmp_path / "access.log"
    log = AccessLog(str(path))
    log.start()
    before = time.time()
    log.append(entry(start=time.monotonic(), target=b"/first"))
    await until(lambda: log.written == 1)
    for n in range(1000):
        log.append(entry(target=b"/%d" % n))
    await log.stop()
    records = [json.loads(line) for line in path.read_bytes().splitlines()]
    assert [record["uri"] for record in records] == ["/first", *(f"/{n}" for n in range(1000))]
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", records[0]["time"])
    assert records[0]["time"][:16] == time.strftime("%Y-%m-%dT%H:%M", time.gmtime(before))
    assert (log.written, log.dropped) == (1001, 0)


async def test_off_keeps_nothing() -> None:
    """A disabled log stores no lines but still counts requests."""
    log = AccessLog("off")
    log.start()
    for _ in range(1000):
        log.append(entry())
    await log.stop()
    assert len(log._entries) == 0
    assert sum(host.requests for host in log.take_traffic().hosts.values()) == 1000
    assert log.take_traffic().hosts == {}


async def test_recent_requests_are_retained() -> None:
    """Requests of any status are kept without queries."""
    log = AccessLog("off")
    good = entry(target=b"/?token=secret")
    for status, seconds, reason in (
        *((200, 0.1, None), (500, 0.1, None), (200, 1.5, None), (101, 60.0, None)),
        *[(429, 0.0, "rate_limited")] * (MAX_FAILURES_PER_KIND + 1),
    ):
        log.append((good[0], seconds, *good[2:7], status, *good[8:13], reason, *good[14:]))
    while log._flush_slice():
        pass
    recent = RecentRequestLog()
    recent.add(log.take_traffic().recent_requests)
    found = recent.find(MAX_FAILURES_PER_KIND * 2, app_id="shop")
    assert Counter(request.kind for request in found) == {
        **{"app_error": 1, "slow": 1, "ok": 2},
        "rate_limited": MAX_FAILURES_PER_KIND,
    }
    assert {request.path for request in found} == {"/"}
    assert recent.find(9, request_id="req-2") == []
    assert (log.written, log.dropped) == (0, 0)


async def test_a_flood_evicts_only_failures_of_its_own_tenant_and_reason() -> None:
    """This holds in the worker's buffer and in the gateway's log."""
    log = AccessLog("off")
    recent = RecentRequestLog()
    good = entry()

    def fail(tenant: str, status: int, reason: str, times: int) -> None:
        for _ in range(times):
            log.append((*good[:7], status, *good[8:13], reason, *good[14:22], tenant, *good[23:]))

    fail("quiet", 503, "no_upstream", 3)
    for _ in range(15):
        fail("quiet", 404, "no_route", 150)
        fail("noisy", 503, "no_upstream", 150)
        while log._flush_slice():
            pass
        recent.add(log.take_traffic().recent_requests)
    assert len(recent.find(9, status="5xx", tenants=["quiet"])) == 3
    assert 900 < len(recent.find(9_999, tenants=["noisy"])) <= MAX_REQUESTS_PER_KIND
    recent.expire(good[0] + RETENTION_SECONDS - 60)
    assert list(recent)
    recent.expire(good[0] + RETENTION_SECONDS + 60)
    assert not list(recent)


async def test_log_file_is_recreated_after_deletion_or_rotation(tmp_path: Path) -> None:
    """Log file is recreated after deletion or rotation."""
    path = tmp_path / "access.log"
    log = AccessLog(str(path))
    log.start()
    log.append(entry(target=b"/1"))
    await until(lambda: log.written == 1)
    path.unlink()
    log.append(entry(target=b"/2"))
    await until(lambda: log.written == 2)
    assert b"/2" in path.read_bytes()
    path.rename(tmp_path / "access.log.1")
    log.reopen()
    log.append(entry(target=b"/3"))
    await log.stop()
    assert b"/3" in path.read_bytes()
    assert log.dropped == 0


async def test_a_blocked_pipe_drops_and_counts_and_never_blocks_the_loop(tmp_path: Path) -> None:
    """If the reader stalls, lines are dropped and counted without blocking the loop."""
    fifo = tmp_path / "pipe"
    os.mkfifo(fifo)
    reader = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)
    try:
        log = AccessLog(str(fifo), max_pending_bytes=100_000)
        log.start()
        for _ in range(40):
            for _ in range(500):
                log.append(entry())
            # Nothing reads the pipe, so a single blocking write would hang the loop forever.
            await asyncio.sleep(0.001)
        await until(lambda: len(log._entries) == 0)
        assert log.dropped > 10_000
        await log.stop(timeout=0.2)
    finally:
        os.close(reader)


async def test_logging_resumes_after_a_broken_pipe(tmp_path: Path) -> None:
    """Lines are dropped and counted until a new reader appears."""
    fifo = tmp_path / "pipe"
    os.mkfifo(fifo)
    reader = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)
    log = AccessLog(str(fifo))
    log.start()
    os.close(reader)
    log.append(entry())
    await until(lambda: log.dropped == 1)
    reader = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)
    try:
        log.append(entry(target=b"/again"))
        await until(lambda: log.written == 1)
        assert json.loads(os.read(reader, 65536))["uri"] == "/again"
    finally:
        await log.stop()
        os.close(reader)


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="this system has no /dev/full")
async def test_a_full_disk_drops_and_counts() -> None:
    """A full disk only causes lines to be dropped and counted."""
    log = AccessLog("/dev/full")
    log.start()
    for _ in range(10):
        log.append(entry())
    await log.stop()
    assert (log.written, log.dropped) == (0, 10)


async def test_a_file_that_cannot_be_opened_is_refused_at_start(tmp_path: Path) -> None:
    """Bad configuration is refused at start."""
    with pytest.raises(FileNotFoundError):
        AccessLog(str(tmp_path / "no" / "such" / "folder")).start()


async def test_the_queue_is_bounded() -> None:
    """Entries beyond the bound are dropped, oldest first, and counted."""
    log = AccessLog("/dev/null", max_entries=100)
    log.start()
    for _ in range(1000):
        log.append(entry())
    await log.stop()
    assert (log.written, log.dropped) == (100, 900)


def test_workers_share_a_pipe(tmp_path: Path) -> None:
    """Lines from several processes are never interleaved in a shared pipe."""
    fifo = tmp_path / "log"
    os.mkfifo(fifo)
    got = bytearray()

    def read() -> None:
        with open(fifo, "rb") as file:
            while data := file.read1(1 << 16):
                got.extend(data)

    reader = threading.Thread(target=read)
    reader.start()
    writers: list[_Writer] = []
    while len(writers) < 3:
        writer = _Writer(str(fifo))
        try:
            writer.open()
        except OSError:
            time.sleep(0.01)  # the reader has not opened the pipe yet
            continue
        writers.append(writer)
    lines = [bytes([65 + number]) * 299 + b"\n" for number in range(3)]
    for writer, line in zip(writers, lines, strict=True):
        writer.start()
        for _ in range(20):
            writer.put(line * 256, 256)
    for writer in writers:
        writer.finish()
        writer.join()
    reader.join()
    found = bytes(got).splitlines(keepends=True)
    assert len(found) == 3 * 20 * 256
    assert set(found) == set(lines)


def test_full_pipe_with_a_high_descriptor_number() -> None:
    """The writer thread can wait on descriptors above 1023."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < 2048:
        resource.setrlimit(resource.RLIMIT_NOFILE, (2048, hard))
    read_fd, write_fd = os.pipe()
    high_fd = fcntl.fcntl(write_fd, fcntl.F_DUPFD_CLOEXEC, 1024)
    os.set_blocking(high_fd, False)
    writer = _Writer(None)
    writer._fd = high_fd
    line = b"x" * 1023 + b"\n"
    count = 256  # more than a pipe holds

    def write() -> None:
        assert writer._write(line * count) == len(line) * count

    with ThreadPoolExecutor(1) as thread:
        written = thread.submit(write)
        received = 0
        while received < len(line) * count:
            received += len(os.read(read_fd, 65536))
        written.result()
    for fd in (read_fd, write_fd, high_fd):
        os.close(fd)


async def test_flushing_pauses_until_the_next_entry(tmp_path: Path) -> None:
    log = AccessLog(str(tmp_path / "access.log"))
    log.start()
    busy_append = log.append
    for _ in range(2):
        await until(lambda: log.append != busy_append)
        log.append(entry())
        assert log.append == busy_append
    await until(lambda: log.written == 2)
    await log.stop()


async def test_failed_requests_are_bounded_however_many_tenants_fail() -> None:
    """The tenants with the most requests make room."""
    request = summarize("slow", entry())
    recent = RecentRequestLog()
    recent.add([request._replace(tenant="quiet")] * 3)
    for number in range(600):
        recent.add([request._replace(tenant=f"noisy-{number}")] * 60)
    assert 19_000 <= len(list(recent)) <= 20_000
    assert len(recent.find(99, tenants=["quiet"])) == 3
    assert len(recent.find(99, tenants=["noisy-599"])) >= 31
