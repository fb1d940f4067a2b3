"""Tests that the published benchmark figures are generated from the data file."""

import contextlib
import json
import resource
import shutil
import signal
import xml.etree.ElementTree as ET
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.bench import compare as bench
from tests.bench import plot, publish
from tests.bench.cases import DIRECT, PAGE_LOAD, VARIED
from tests.bench.rig import Cores
from tests.bench.stats import Row
from tests.support.paths import REPO

pytestmark = pytest.mark.extended

FILES = (publish.DATA, publish.CHART, publish.PAGE, publish.README)
CPU_US = {
    "nginx": 50.0,
    "envoy": 160.0,
    "smartgw_init-1": 300.0,
    "smartgw_init-3": 600.0,
    "envoy_chain": 200.0,
    "smartgw_python": 250.0,
}
ROWS = [
    Row(case, proxy, cpu_us=CPU_US.get(proxy, 100.0), rps=10_000.0, pss_mib=80.0, samples=5)
    for case, proxy in sorted(publish.ROWS)
]


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Redirect the benchmark to a copy of the docs, and keep it from changing this process."""
    for name in FILES:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(REPO / name, tmp_path / name)
    monkeypatch.setattr(bench, "ROOT", tmp_path)
    monkeypatch.setattr(bench, "compile_data_path", lambda: bench.COMPILED)
    monkeypatch.setattr(bench, "_acquire_run_lock", contextlib.nullcontext)
    monkeypatch.setattr(bench, "machine", lambda: {"cores": "2"})
    monkeypatch.setattr(bench, "program", Mock())
    monkeypatch.setattr(bench, "ProcessGuard", Mock())
    monkeypatch.setattr(Cores, "of_this_process", Mock())
    monkeypatch.setattr("os.sched_setaffinity", Mock())
    monkeypatch.setattr(resource, "setrlimit", Mock())
    monkeypatch.setattr(bench, "signal", Mock(wraps=signal, signal=Mock()))
    return tmp_path


def run_chart(rows: list[Row], error: Exception | None = None) -> int:
    """Run `--chart` with the given rows in place of measurements, and return its exit code."""

    def measure_all(run: bench.Run) -> None:
        run.rows = rows
        if error is not None:
            raise error

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(bench.Run, "measure_all", measure_all)
        return bench.main(["--chart"])


def contents(root: Path) -> dict[str, str]:
    return {name: (root / name).read_text() for name in FILES}


def test_the_published_figures_match_the_data_file() -> None:
    """If this fails, run `./run bench --render`."""
    for path, text in publish.render(REPO).items():
        assert path.read_text() == text, path.name


def test_the_chart_run_measures_exactly_the_published_rows(root: Path) -> None:
    run = bench.Run(bench.arguments(["--chart"]), root, Mock())
    selected = {
        (case, proxy.name)
        for case in run.cases
        for proxy in run.proxies
        if run.selects(proxy, case)
    }
    assert selected == publish.ROWS


def test_one_run_updates_every_figure(root: Path) -> None:
    """The chart, the tables, and the ratios in the README."""
    assert run_chart(ROWS) == 0
    files = contents(root)
    page = files[publish.PAGE]
    assert "| Direct host, plain HTTP/1.1 | 50 µs | 100 µs | 100 µs | 160 µs | 100 µs |" in page
    for text in (page, files[publish.README]):
        assert "| Direct host, plain HTTP/1.1 | 2.00x | 1.00x | 0.62x | 1.00x |\n" in text
        assert "3 gateways, 32 connections | 6.00x | 6.00x | 3.00x | 6.00x |\n" in text
    assert "| Direct host, plain HTTP/1.1 | 5,000 | 80 MiB |" in page
    assert "250 µs instead of 100 µs (2.50x)" in page
    assert "`./run bench --chart`." in page
    assert "100 (2.0x)" in files[publish.CHART]
    assert not any("no result" in text.lower() for text in files.values())


def test_the_results_show_the_range_of_the_rounds(root: Path) -> None:
    run_chart([replace(row, cpu_us_min=40.0, cpu_us_max=700.0) for row in ROWS])
    assert "plain HTTP/1.1 | 50 µs (40 to 700) |" in (root / publish.PAGE).read_text()


def test_rendering_is_repeatable_without_measuring(root: Path) -> None:
    """The data file alone determines the figures."""
    before = contents(root)
    run_chart(ROWS)
    published = contents(root)
    for name in set(FILES) - {publish.DATA}:
        (root / name).write_text(before[name])
    assert bench.main(["--render"]) == 0
    assert contents(root) == published


def test_the_data_file_is_written_even_if_rendering_fails(root: Path) -> None:
    (root / publish.PAGE).write_text("no markers")
    with pytest.raises(ValueError, match="results: begin"):
        run_chart(ROWS)
    assert len(json.loads((root / publish.DATA).read_text())["rows"]) == len(ROWS)


def test_a_failed_stage_keeps_the_earlier_results(root: Path) -> None:
    """Missing rows are named, and never filled in from an earlier run."""
    run_chart(ROWS)
    assert run_chart([row for row in ROWS if row.case == VARIED], OSError("disk full")) == 1
    page = (root / publish.PAGE).read_text()
    assert "plain HTTP/1.1 | 50 µs | 100 µs | 100 µs |" in page
    for setup in plot.SETUPS:
        assert (f"| {setup.title} |{' no result |' * 5}" in page) == (setup.case != VARIED)
    assert f"page load |{' no result |' * 4}\n" in (root / publish.README).read_text()
    assert f"`envoy` was not measured in `{PAGE_LOAD}`." in page


@pytest.mark.parametrize(("errors", "code", "cell"), [(3, 0, "50 µs"), (51, 1, "no result")])
def test_errors_are_disclosed(root: Path, errors: int, code: int, cell: str) -> None:
    """A row with many errors is left out, because errors are cheap to produce."""
    rows = [replace(row, errors=errors) if row.proxy == "nginx" else row for row in ROWS]
    assert run_chart(rows) == code
    page = (root / publish.PAGE).read_text()
    assert f"| Direct host, plain HTTP/1.1 | {cell} |" in page
    assert f" {errors} errors" in page


def test_rate_limit_checks_that_skipped_valkey_are_disclosed(root: Path) -> None:
    run_chart([replace(ROWS[0], local_fallback_share=0.25), *ROWS[1:]])
    assert (root / publish.PAGE).read_text().count("skipped Valkey for 25.0%") == 1


def test_an_uncompiled_or_empty_run_changes_nothing(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The published results stay as they are."""
    before = contents(root)
    assert run_chart([]) == 1
    monkeypatch.setattr(bench, "compile_data_path", lambda: "as Python (no compiler)")
    assert run_chart(ROWS) == 1
    assert contents(root) == before


def test_the_bars_of_a_section_share_one_scale() -> None:
    """Other cases and variants are left out, and a busy machine is disclosed."""
    rows = [
        Row(PAGE_LOAD, "smartgw", cpu_us=30.0),
        Row(PAGE_LOAD, "smartgw_python", cpu_us=28.0),
        Row(VARIED, "smartgw", cpu_us=50.0, cpu_us_min=40.0, cpu_us_max=60.0),
        Row(VARIED, "nginx", cpu_us=20.0),
        Row(DIRECT, "smartgw", cpu_us=25.0),
    ]
    chart = plot.svg(rows)
    _, *bars = ET.fromstring(chart).iter("{http://www.w3.org/2000/svg}rect")
    assert [bar.get("width") for bar in bars] == ["105", "262", "158"]
    assert "50 (2.5x)" in chart
    assert "busy machine" not in chart
    assert "busy machine" in plot.svg([replace(rows[0], noisy=True)])
