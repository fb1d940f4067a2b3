"""Tests what the stand-alone benchmarks publish from their rounds."""

import math
import shutil
import xml.etree.ElementTree as ET
from dataclasses import replace
from itertools import count
from pathlib import Path

import pytest

from tests.bench import degraded_cold, growth_machines, publish, rounds
from tests.bench.degraded_stage import FAULTS, App
from tests.bench.failover_impact import Impact
from tests.bench.growth_table import Figure, Results
from tests.bench.load import Result
from tests.bench.network_stage import Figures
from tests.bench.scenarios import degraded, failover, growth, network, overload
from tests.support.paths import REPO


@pytest.fixture
def root(tmp_path: Path) -> Path:
    for page in (publish.PAGE, publish.METHODS_PAGE):
        (tmp_path / page).parent.mkdir(parents=True)
        shutil.copy(REPO / page, tmp_path / page)
    (tmp_path / "docs/assets").mkdir()
    return tmp_path


def test_every_round_measures_every_proxy() -> None:
    clock = count()
    results = rounds.repeat(3, lambda: ((proxy, next(clock)) for proxy in ("ours", "nginx")))
    assert results == {"ours": [0, 2, 4], "nginx": [1, 3, 5]}


def test_failover_shows_rounds_without_a_recovery(root: Path) -> None:
    good = Impact(recovery=4, failed_reads=0, failed_writes=math.inf, slowest=4.12)
    runs = [good, replace(good, recovery=math.inf, failed_reads=7), replace(good, recovery=5)]
    failover.write_results(root, {"A region is lost": runs}, "The method.")
    section = (root / publish.PAGE).read_text().partition("<!-- failover: begin -->")[2]
    rows = [line for line in section.splitlines() if line.startswith("|")]
    assert rows[2] == "| A region is lost | 5.0 (4.0 to > 110) | 0 (0 to 7) | all | 4.1 |"


def test_overload_shows_medians_ranges_and_rounds_without_responses() -> None:
    good = Result(requests=900, rps=300, p50_us=1_000, p99_us=20_000, errors=0)
    silent = Result(requests=0, rps=0, p50_us=0, p99_us=0, errors=7, socket_errors=7)
    runs = [replace(good, rps=2_000, p99_us=5_000), silent, good]
    proxies = ("smartgw_init-1", "envoy_chain", "caddy_chain", "nginx_chain")
    results = {(proxy, size): runs for proxy in proxies for size in (32, 4_000)}
    page = overload.tables(results)
    assert "| 4,000 connections | 300 (0 to 2,000), 7 errors in all |" in page
    assert "| 4,000 connections | 20 (5 to no responses) |" in page


def test_degraded_shows_every_row_even_if_another_proxy_wins(root: Path) -> None:
    runs = {"smartgw": [9.0, 2.0, 3.0], "envoy": [0.0], "haproxy": [50.0]}
    apps = [App(fault, rate) for fault in FAULTS for rate in (10, 1)]
    results = {(app, proxy): runs[proxy] for app in apps for proxy in runs}
    degraded.write_results(root, results, "The method.")
    page = (root / publish.PAGE).read_text()
    assert page.count("| 3.0% (2.0 to 9.0) | 0.0% | 50.0% |") == len(apps)
    labels = list(ET.parse(root / "docs/assets/degraded.svg").getroot().itertext())
    assert labels.count("3.0%") == labels.count("50.0%") == len(apps)


def test_cold_hosts_are_shown_with_and_without_avoidance(root: Path) -> None:
    runs = {True: [[0.2, 0.2, 0.2, 3.0]], False: [[0.2, 0.2, 3.0, math.inf]]}
    results = {app: runs[app.avoids_bad_hosts] for app in degraded_cold.APPS}
    degraded_cold.write_results(root, results, "The method.")
    page = (root / publish.METHODS_PAGE).read_text()
    for title in ("Scaling out", "Rolling reload"):
        assert f"| {title} | 0.0% | 25.0% | 3.0 s |" in page
        assert f"| {title}, with `--avoid-bad-hosts no` | 25.0% | 50.0% | 15.0 s |" in page


def test_growth_shows_medians_and_ranges(root: Path) -> None:
    memory = Figure("Memory (PSS)", " MiB")
    results: Results = {100: {memory: [150, 140, 190]}, 1_000: {memory: [200, 200.2, 200]}}
    growth.write_results(root, results, "The method.")
    page = (root / growth_machines.PAGE).read_text()
    assert "| Memory (PSS) | 150 MiB (140 to 190) | 200 MiB |\n\nThe method." in page


def test_growth_with_machines_updates_the_scaling_page_and_its_chart(root: Path) -> None:
    whole, nats = growth_machines.TRAFFIC, growth_machines.NATS_TRAFFIC
    results: Results = {1: {whole: [0], nats: [0]}, 3: {whole: [20, 18, 40], nats: [10]}}
    growth_machines.write_results(root, results, "The method.")
    page = (root / growth_machines.PAGE).read_text()
    assert f"| {whole.title} | 0 GB | 20 GB (18 to 40) |" in page
    chart = ET.parse(root / "docs/assets/scaling.svg").getroot()
    bars = chart.findall("{http://www.w3.org/2000/svg}rect[@x]")
    assert [bar.attrib["width"] for bar in bars] == ["0", "0", "290", "145"]
    assert {"20 GB, in all", "10 GB, NATS alone"} <= set(chart.itertext())


def test_network_shows_medians_ranges_and_timeouts() -> None:
    figures = Figures(
        page_load=259, one_download=84, eight_downloads=95, upload=0, page_during_downloads=math.inf
    )
    runs = [replace(figures, page_load=900), figures, replace(figures, page_load=100)]
    table = network.table("lossy", {"tunnel": runs})
    assert "tunnel | 259 (100 to 900) | > 15,000 | 84 | 95 | 0.0 |" in table
