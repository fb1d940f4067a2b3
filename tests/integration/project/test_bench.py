"""Tests for the benchmark's parsing, statistics and reports.

The measurements themselves are made by `./run bench`, not by tests.
"""

import asyncio
import contextlib
import math
import subprocess
import time
from collections.abc import Sequence
from dataclasses import replace
from http.client import HTTPConnection
from pathlib import Path
from unittest.mock import Mock

import pytest

from smartgw_hosts.ownership.clusters import owner
from smartgw_hosts.protocol.challenge import Challenge, request, verify_response
from smartgw_hosts.protocol.challenge import ChallengeResponder as ChallengeResponder
from smartgw_hosts.protocol.identity import Identity
from tests.bench import publish, report
from tests.bench.cases import (
    APP,
    CASES,
    CLIENT_ADDRESSES,
    DIRECT,
    FEW_ROUTES,
    HOT_HOSTS,
    IDLE,
    MANY_HOSTS,
    MANY_ROUTES,
    MAX_APPS_PER_HOST,
    NAMES,
    SIZES,
    TUNNEL,
    VARIED,
    VARIED_PATH,
    VARIED_SIZES,
    ScaleCase,
    select_names,
)
from tests.bench.compare import arguments
from tests.bench.load import (
    Load,
    LoadFailed,
    Result,
    microseconds,
    parse_wrk,
    read_result,
    rotation_script,
    write_result,
)
from tests.bench.measure import LoadTarget, Pace, report_progress, rounds
from tests.bench.ours import other_cluster_ids
from tests.bench.proc import busy_seconds
from tests.bench.proxies import PROXIES, nginx_command
from tests.bench.rig import upstream_conf
from tests.bench.signer import Signer
from tests.bench.stats import Row, Sample, row
from tests.bench.websocket import measure
from tests.support.gateways.gateway import wait_until
from tests.support.processes.servers import free_port

WRK = """\
Running 2s test @ http://127.0.0.1:43210/1k
  1 threads and 32 connections
  Thread Stats   Avg      Stdev     Max   +/- Stdev
    Latency     1.10ms  500.00us  12.00ms   90.00%
    Req/Sec    27.50k     1.50k   30.00k    75.00%
  Latency Distribution
     50%  850.00us
     75%    1.20ms
     90%    1.90ms
     99%    4.25ms
  54321 requests in 2.00s, 61.50MB read
"""
TOTALS = "Requests/sec:  27160.50\nTransfer/sec:     30.75MB\n"
ERRORS = """\
  Socket errors: connect 1, read 2, write 3, timeout 4
  Non-2xx or 3xx responses: 17
"""


@pytest.mark.parametrize(("middle", "errors"), [("", 0), (ERRORS, 27)])
def test_wrk_output_is_parsed(middle: str, errors: int) -> None:
    """The result has the rate, p50, p99 and error count."""
    assert parse_wrk(WRK + middle + TOTALS) == Result(54321, 27160.5, 850.0, 4250.0, errors)


@pytest.mark.parametrize("text", ["", "unable to connect to 127.0.0.1:1", WRK, TOTALS])
def test_incomplete_output_is_an_error(text: str) -> None:
    """Missing values are never invented."""
    with pytest.raises(LoadFailed):
        parse_wrk(text)


@pytest.mark.parametrize(
    ("text", "value"),
    [("71.00us", 71.0), ("1.20ms", 1200.0), ("2.00s", 2e6), ("1.50m", 90e6), ("1.00h", 3.6e9)],
)
def test_wrk_durations_are_parsed(text: str, value: float) -> None:
    """Durations are converted to microseconds from any unit."""
    assert microseconds(text) == value


@pytest.mark.parametrize("text", ["", "71", "us", "1.2 ms", "-nan"])
def test_an_invalid_duration_is_rejected(text: str) -> None:
    """Missing values are never invented."""
    with pytest.raises(LoadFailed):
        microseconds(text)


def test_the_websocket_clients_result_is_read_back() -> None:
    """The WebSocket client reports the same values as wrk."""
    result = Result(10, 5.0, 1.5, 2.5, 0)
    assert read_result(write_result(result)) == result
    for text in ("", "{}", "[1]", "no upgrade"):
        with pytest.raises(LoadFailed):
            read_result(text)


def samples(*values: tuple[float, float]) -> list[Sample]:
    """Build samples from pairs of (CPU µs, cores used by other processes)."""
    return [Sample(cpu, 1000 / cpu, cpu, cpu, 1.0, 1.0, 0.5, others, 0) for cpu, others in values]


@pytest.mark.parametrize(
    ("values", "cpu", "counted", "discarded", "noisy"),
    [
        ([(10, 0.0)], 10, 1, 0, False),
        ([(10, 0.9)], 10, 1, 0, True),
        ([(10, 0.0), (12, 0.1), (11, 0.0)], 11, 3, 0, False),
        ([(10, 0.0), (12, 0.1), (11, 0.0), (50, 0.8)], 11, 3, 1, False),
        ([(50, 0.8), (10, 0.0), (40, 0.7), (12, 0.3), (30, 0.5)], 12, 3, 2, True),
    ],
)
def test_noisy_samples_are_discarded(
    values: Sequence[tuple[float, float]], cpu: float, counted: int, discarded: int, noisy: bool
) -> None:
    """Results are medians. Samples taken on a busy machine are discarded and counted."""
    result = row("get-1k-c1", "nginx", samples(*values))
    actual = (result.cpu_us, result.samples, result.discarded, result.noisy)
    assert actual == (cpu, counted, discarded, noisy)
    assert result.cpu_us_min is not None
    assert result.cpu_us_max is not None
    assert result.cpu_us_min <= cpu <= result.cpu_us_max


def test_stolen_time_counts_as_busy() -> None:
    """CPU time that the hypervisor steals was not available to the benchmark."""
    stat = "cpu  100 0 50 9999 800 1 2 47 0 0\ncpu0 1 1 1 1 1 1 1 1 0 0\n"
    assert busy_seconds(stat) == pytest.approx(2.0)


ROWS = [
    Row("get-1k-c1", "nginx", cpu_us=20.0, rps=9.0, p50_us=5.0, p99_us=6.0, rss_mib=8.0),
    Row("get-1k-c1", "nginx_tuned", cpu_us=16.0),
    Row("get-1k-c1", "caddy", cpu_us=80.0),
    Row("get-1k-c1", "smartgw", cpu_us=24.0, discarded=2, errors=3),
    Row("get-1k-c1", "smartgw_nolog", cpu_us=22.0),
    Row(IDLE, "nginx", idle_kib=0.5),
    Row(IDLE, "smartgw", idle_kib=1.5),
    Row("get-1k-c32", "smartgw", cpu_us=25.0),
]


def test_ratios_are_against_the_best_variant() -> None:
    """Ratios are relative to the best nginx variant and to Caddy."""
    text = report.case_table(ROWS, "get-1k-c1")
    smartgw_row = next(line for line in text.splitlines() if line.startswith("| smartgw"))
    assert [cell.strip() for cell in smartgw_row.split("|")][4:6] == ["1.50", "0.30"]
    assert "2 discarded" in smartgw_row
    assert "3 errors" in smartgw_row
    assert "| smartgw | 1.50 | 3.00 |" in report.case_table(ROWS, IDLE)


def test_the_overview_has_a_line_for_each_case() -> None:
    """Tables show ratios and leave unmeasured cells empty."""
    lines = report.overview(ROWS).splitlines()
    assert lines[2] == "| get-1k-c1 | 16.0 | 80.0 | 24.0 | 1.50 |  |  |  | 0.30 |"
    assert lines[4] == "| get-1k-c32 |  |  | 25.0 |  |  |  |  |  |"


def test_the_json_has_its_fields() -> None:
    """The JSON output describes the machine and has each row's fields."""
    results = report.results({"cores": "2"}, ROWS)
    rows = results["rows"]
    assert results["machine"] == {"cores": "2"}
    assert isinstance(rows, list)
    fields = {"case", "proxy", "cpu_us", "rps", "p50_us", "p99_us", "rss_mib"}
    assert all(fields <= set(row) for row in rows)


def test_only_what_is_between_the_markers_is_replaced() -> None:
    """The command generates the tables in the docs."""
    begin, end = "<!-- rows: begin -->", "<!-- rows: end -->"
    fresh = publish.with_section(f"before\n{begin}\nold\n{end}\nafter\n", "rows", "new")
    assert fresh == f"before\n{begin}\n\nnew\n\n{end}\nafter\n"
    assert publish.with_section(fresh, "rows", "new") == fresh
    with pytest.raises(ValueError, match="rows: begin"):
        publish.with_section("no markers", "rows", "new")


def test_a_failure_loses_only_its_own_sample(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A proxy that is down or fails once does not end the run."""
    steady, flaky, down = (Mock(case=CASES[0]) for _ in range(3))
    outcomes: list[LoadFailed | Sample] = [LoadFailed("stalled"), *samples((20, 0.0), (20, 0.0))]
    flaky_results = iter(outcomes)

    def warm(target: LoadTarget) -> None:
        if target is down:
            raise ConnectionRefusedError("refused")

    def take_sample(_rig: object, target: LoadTarget, _pace: Pace) -> Sample:
        result = next(flaky_results) if target is flaky else samples((10, 0.0))[0]
        if isinstance(result, LoadFailed):
            raise result
        return result

    monkeypatch.setattr("tests.bench.measure.warm", warm)
    monkeypatch.setattr("tests.bench.measure.take_sample", take_sample)
    monkeypatch.setattr(
        "tests.bench.measure.interleaved", lambda targets, _: dict.fromkeys(targets, (5.0, 0))
    )
    rows = rounds(Mock(), [steady, flaky, down], Pace(3, 1, 0), deadline=math.inf)
    assert [result.samples for result in rows] == [3, 2]
    reported = capsys.readouterr().err
    assert "failed: stalled" in reported
    assert "failed: refused" in reported


def test_progress_is_printed_without_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    report_progress("round 1")
    report_progress("round 2")
    report_progress("", persistent=True)
    assert capsys.readouterr() == ("", "round 1\nround 2\n")


@pytest.mark.needs("wrk")
async def test_wrk_sends_different_headers_in_every_varied_request() -> None:
    """URLs and header blocks never repeat, and requests come from many addresses."""
    (case,) = (case for case in CASES if case.name == VARIED)
    request_count = 5_000
    received: asyncio.Future[list[bytes]] = asyncio.get_running_loop().create_future()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # wrk opens and closes one connection without a request to probe the address.
        with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError):
            heads = []
            for _ in range(request_count):
                heads.append(await reader.readuntil(b"\r\n\r\n"))
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
            server.close()
            received.set_result(heads)

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        with Load(replace(case, connections=1), port, 60, None):
            heads = await asyncio.wait_for(received, 60)
    request_lines, header_blocks = zip(*(head.split(b"\r\n", 1) for head in heads), strict=True)
    assert len(set(request_lines)) == len(set(header_blocks)) == request_count
    assert all(line.startswith(f"GET {VARIED_PATH}".encode()) for line in request_lines)
    for name in (b"Host:", b"User-Agent:", b"Cookie:", b"Referer:", b"traceparent:"):
        assert all(block.count(name) == 1 for block in header_blocks)
    addresses = {block.partition(b"X-Forwarded-For: ")[2].split()[0] for block in header_blocks}
    assert CLIENT_ADDRESSES / 2 < len(addresses) <= CLIENT_ADDRESSES


@pytest.mark.needs("nginx")
def test_the_upstream_varies_every_response(tmp_path: Path) -> None:
    """The ETag, request ID, cookie and body length change."""
    port = free_port()
    command = nginx_command(tmp_path, upstream_conf(tmp_path, port, signer=free_port()))
    responses = []
    with (
        subprocess.Popen(command) as nginx,
        contextlib.closing(HTTPConnection("127.0.0.1", port, timeout=30)) as client,
    ):
        try:
            wait_until((tmp_path / "nginx.pid").exists, description="nginx")
            for _ in range(200):
                client.request("GET", f"{VARIED_PATH}items/1")
                response = client.getresponse()
                responses.append((response.headers, len(response.read())))
            for path in ("/16k", "/64k", "/1m"):
                client.request("GET", f"{path}/items/1")
                response = client.getresponse()
                assert len(response.read()) == SIZES[path]
                assert response.headers["X-Request-Id"] in response.headers["ETag"]
        finally:
            nginx.terminate()
    for name in ("ETag", "X-Request-Id", "Set-Cookie"):
        assert len({headers[name] for headers, _ in responses}) == len(responses)
    sizes = {size for _, size in responses}
    assert sizes <= set(VARIED_SIZES)
    assert len(sizes) > 20


def test_more_clusters_forward_more() -> None:
    """Two clusters forward half of their requests, so they serve less than twice."""
    rows = [Row(DIRECT, "smartgw", cpu_us=20.0), Row(DIRECT, "smartgw_forward-32", cpu_us=40.0)]
    _, _, one_cluster, two_clusters, *_ = report.clusters(rows).splitlines()
    assert one_cluster == "| 1 | 0 % | 20.0 | 1.00 |"
    assert two_clusters.startswith("| 2 | 50 % | 30.0 | 1.3")


def test_names_choose_cases_and_proxies() -> None:
    """The arguments of `./run bench [names]` select what is measured."""
    names = [proxy.name for proxy in PROXIES]
    assert select_names(["get-1k-c*"], NAMES) == ("get-1k-c1", "get-1k-c32", "get-1k-c256")
    assert select_names(["haproxy*", "caddy"], names) == (
        "haproxy",
        "haproxy_tuned",
        "caddy",
        "haproxy_chain",
    )
    assert arguments(["get-1k-c1", "nginx*", "--quick"]).quick


@pytest.mark.parametrize(
    "argv",
    [["get-2k"], ["--rounds", "0"], ["--seconds", "61"], ["--docs", "nginx"], ["--chart", "nginx"]],
)
def test_usage_errors_are_rejected(argv: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    """The command exits with code 2 and shows the valid usage."""
    with pytest.raises(SystemExit) as end:
        arguments(argv)
    assert end.value.code == 2
    assert capsys.readouterr().err


@pytest.mark.extended
@pytest.mark.parametrize(
    "crowd", [FEW_ROUTES, MANY_ROUTES, MANY_HOSTS], ids=lambda crowd: crowd.name
)
def test_each_fleet_has_its_stated_number_of_hosts_and_routes(crowd: ScaleCase) -> None:
    """The benchmark covers up to 100,000 routes and hosts."""
    apps = [app for apps in crowd.apps for app in apps]
    assert len(crowd.apps) == crowd.hosts
    assert len(apps) == len(set(apps)) == crowd.routes == len(crowd.hostnames)
    assert all(1 <= len(apps) <= MAX_APPS_PER_HOST for apps in crowd.apps)
    assert len(crowd.requested_hostnames) == sum(map(len, crowd.apps[:HOT_HOSTS]))
    assert set(crowd.requested_hostnames) <= set(crowd.hostnames)


def test_wrk_rotates_through_the_hostnames() -> None:
    """Requests are spread across all routes and hosts."""
    assert 'names = {"a.test","b.test"}' in rotation_script(["a.test", "b.test"])


def test_names_are_unique() -> None:
    """A row is identified by its case and proxy."""
    assert len(set(NAMES)) == len(NAMES)
    assert len({proxy.name for proxy in PROXIES}) == len(PROXIES)
    assert {case.websocket for case in CASES} == {True, False}


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


async def test_the_signer_signs_and_echoes() -> None:
    """Upstream connections are verified in the benchmark too."""
    identity = Identity.from_seed(bytes(32))
    address = "http://127.0.0.1:9000"
    responder = ChallengeResponder(identity, "host-1", "bench", lambda: (address,))
    loop = asyncio.get_running_loop()
    listening = await loop.create_server(
        lambda: Signer({"bench host-1": responder}), "127.0.0.1", 0
    )
    port = listening.sockets[0].getsockname()[1]
    try:
        challenge = Challenge(
            bytes(32), "gateway-1", "bench", "host-1", address, identity.public_key, _now_ms()
        )
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(request(challenge))
        head = await reader.readuntil(b"\r\n\r\n")
        length = int(head.rpartition(b"Content-Length: ")[2])
        assert verify_response(challenge, int(head[9:12]), await reader.readexactly(length)).ok
        writer.close()
        result = await measure("ws.bench.test", port, 2, 0.1)
        assert result.requests > 10
        assert result.errors == 0
    finally:
        listening.close()
        await listening.wait_closed()


def test_forwards_are_compared_with_a_local_request() -> None:
    """The forwarding benchmark shows total CPU, added p50 and the rate with the
    owner down.
    """
    rows = [
        Row("get-1k-c1", "smartgw", cpu_us=20.0, p50_us=100.0, rps=8_000.0),
        Row("get-1k-c1", "smartgw_forward", cpu_us=47.0, p50_us=160.0, rps=4_000.0),
        Row("get-1k-c1", "smartgw_dead-owner", cpu_us=50.0, p50_us=165.0, rps=3_600.0),
        Row("get-1k-c1", "nginx", cpu_us=10.0, p50_us=50.0, rps=9_000.0),
        Row("get-1k-c1", "nginx_forward", cpu_us=22.0, p50_us=90.0, rps=5_000.0),
    ]
    _, _, healthy, dead, others = report.forwards(rows).splitlines()
    assert healthy == "| get-1k-c1: forward | 47.0 | 2.35 | 60.0 | 1.00 |"
    assert dead == "| get-1k-c1: dead-owner | 50.0 | 2.50 | 65.0 | 0.90 |"
    assert others == "| get-1k-c1: nginx_forward | 22.0 | 2.20 | 40.0 | 1.00 |"
    assert report.forwards(rows[:1]) == ""


def test_a_tunnel_host_is_compared_with_a_direct_host() -> None:
    """One run measures a tunnel host and a direct host to show the extra cost."""
    rows = [Row(DIRECT, "smartgw", cpu_us=20.0), Row(TUNNEL, "smartgw", cpu_us=30.0)]
    assert " 1.50 times " in report.tunnel(rows)
    assert report.tunnel(rows[:1]) == ""


@pytest.mark.parametrize(("count", "dead_owner"), [(2, False), (32, False), (3, True)])
def test_the_intended_cluster_owns_the_requested_app(count: int, dead_owner: bool) -> None:
    """The benchmark measures a forward, or a failover when the owner is down."""
    entry, *others = other_cluster_ids("bench", count, dead_owner=dead_owner)
    assert owner(APP, ["bench", entry, *others]) == (others[0] if dead_owner else "bench")
