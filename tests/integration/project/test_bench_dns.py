"""Tests for the DNS benchmark's queries, parsing and reports. `./run bench 'dns-*'` runs it."""

from __future__ import annotations

import time
from itertools import islice
from pathlib import Path

import pytest

from tests.bench import dns_report, dns_stage
from tests.bench.compare import Run, arguments
from tests.bench.dns_stage import CASES, SERVERS, Load, command, parse_dnsperf, questions
from tests.bench.load import LoadFailed
from tests.bench.measure import Pace
from tests.bench.rig import Cores
from tests.bench.stats import Row
from tests.support.children import ProcessGuard

pytestmark = pytest.mark.extended

REPEATED, FRESH = CASES
DNSPERF = """\
Statistics:

  Queries sent:         51234
  Queries completed:    51230 (99.99%)
  Queries lost:         4 (0.01%)

  Response codes:       NOERROR 51000 (99.55%), SERVFAIL 230 (0.45%)
  Average packet size:  request 44, response 170
  Run time (s):         1.000412
  Queries per second:   51208.901972
"""


def test_dnsperf_output_is_parsed() -> None:
    """The result has queries, rate and errors (lost queries and unexpected rcodes)."""
    assert parse_dnsperf(DNSPERF) == Load(51_230, 51_208.901972, 234)


@pytest.mark.parametrize("text", ["", "Error: unable to connect", DNSPERF[:120]])
def test_incomplete_output_is_an_error(text: str) -> None:
    """Missing values are never invented."""
    with pytest.raises(LoadFailed):
        parse_dnsperf(text)


def test_fresh_names_are_never_repeated() -> None:
    """No name appears in two rounds, and dnsperf reads the list only once."""
    first_round, second_round = (
        set(islice(questions(FRESH, 1, round_number), 1_000)) for round_number in (1, 2)
    )
    assert len(first_round) == len(second_round) == 1_000
    assert not first_round & second_round
    assert command(FRESH, 53, 2, Path("q"))[-2:] == ["-n", "1"]


def test_repeated_names_are_the_same_in_every_round() -> None:
    """The same hostnames are queried until the time is up."""
    assert list(questions(REPEATED, 1, 1)) == list(questions(REPEATED, 2, 9))
    assert "-n" not in command(REPEATED, 53, 2, Path("q"))


def test_ratios_are_against_bind_and_knot() -> None:
    """CPU per query is compared with the other servers in the same case."""
    rows = [
        Row(case, name, cpu_us=cpu, cpu_us_min=cpu, cpu_us_max=cpu, rps=9.0, pss_mib=1.0)
        for case, name, cpu in (
            ("dns-repeated", "bind", 6.0),
            ("dns-repeated", "smartgw", 6.6),
            ("dns-wildcard", "knot", 4.0),
            ("dns-wildcard", "smartgw", 8.0),
        )
    ]
    text = dns_report.document(rows)
    lines = [line for line in text.splitlines() if line.startswith("| smartgw")]
    cells = [[cell.strip() for cell in line.split("|")][4:6] for line in lines]
    assert cells == [["1.10", ""], ["", "2.00"]]
    assert dns_report.document([]) == ""


@pytest.mark.parametrize(
    ("names", "cases", "servers", "http"),
    [
        ([], {case.name for case in CASES}, 5, True),
        (["dns-*"], {case.name for case in CASES}, 5, False),
        (["dns-wildcard", "bind", "smartgw"], {"dns-wildcard"}, 2, False),
        (["get-1k-c1"], set(), 5, True),
        (["caddy"], {case.name for case in CASES}, 0, True),
    ],
)
def test_names_choose_cases_and_servers(
    tmp_path: Path, names: list[str], cases: set[str], servers: int, http: bool
) -> None:
    """The arguments of `./run bench [names]` select what is measured."""
    guard = ProcessGuard()
    try:
        run = Run(arguments(names), tmp_path, guard)
    finally:
        guard.close()
    assert {name for name in run.cases if name.startswith("dns-")} == cases
    assert len(run._dns_servers) == servers
    assert run.has_http == http


def test_missing_programs_are_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A missing program is reported with install instructions, and the rest still runs."""
    cores = Cores.of_this_process()
    monkeypatch.setenv("PATH", str(tmp_path))
    pace = Pace(1, 1, 0.0)
    result = dns_stage.measure_dns(tmp_path, cores, CASES, SERVERS, pace, 0.0)
    assert result == ([], {"dnsperf": "apt-get install -y dnsperf"})


@pytest.mark.needs("dnsperf")
def test_the_smartgw_server_is_measured(tmp_path: Path) -> None:
    """CPU per query is measured, and there are no wrong answers."""
    (smartgw_server,) = (server for server in SERVERS if server.name == "smartgw")
    cores, pace = Cores.of_this_process(), Pace(1, 1, 0.0)
    deadline = time.monotonic() + 60
    rows, skipped = dns_stage.measure_dns(
        tmp_path, cores, (REPEATED, FRESH), [smartgw_server], pace, deadline
    )
    assert skipped == {}
    assert [(row.case, row.proxy, row.errors) for row in rows] == [
        (case.name, "smartgw", 0) for case in (REPEATED, FRESH)
    ]
    assert all(row.cpu_us is not None and row.cpu_us > 0 for row in rows)
