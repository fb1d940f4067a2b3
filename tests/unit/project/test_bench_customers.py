"""Tests the arithmetic and the published tables of `./run bench customers`."""

import shutil
from pathlib import Path

from tests.bench.customers_report import (
    CHARGED_MEMORY,
    GATEWAY_MEMORY,
    MACHINE_MEMORY,
    PAGE,
    WORKER_MEMORY,
    Cost,
    Reading,
    Results,
    Timed,
    capacity,
    summarize,
)
from tests.support.paths import REPO


def memory(worker: float, machine: float, charged: float = 1) -> dict[str, Reading]:
    return {
        GATEWAY_MEMORY: Reading(worker, "MiB"),
        WORKER_MEMORY: Reading(worker, "MiB"),
        MACHINE_MEMORY: Reading(machine, "MiB"),
        CHARGED_MEMORY: Reading(charged, "KiB"),
    }


def test_capacity_follows_the_nearest_sizes_and_the_tighter_limit() -> None:
    columns = {100: memory(56, 200), 10_100: memory(256, 400), 100_100: memory(3_256, 3_400)}
    assert capacity(columns, 512) == 5_100  # the worker reaches 156 MiB
    assert capacity(columns, 2_048) == 22_000  # 660 MiB, on the steeper part
    assert capacity({100: memory(56, 348), 1_100: memory(57, 448)}, 512) == 1_100
    assert capacity({50: memory(56, 169), 150: memory(156, 168)}, 512) == 150
    refused_early = {100: memory(80, 200), 1_100: memory(81, 201, charged=1_024)}
    assert capacity(refused_early, 512) == 100


def test_the_summary_names_the_call_that_grew_most() -> None:
    others = {Timed(group, "operator", group): Cost(1, 1) for group in ("all", "page", "command")}
    flat, growing = Timed("one", "tenant", "flat"), Timed("one", "tenant", "growing")
    few = {**others, flat: Cost(50, 5), growing: Cost(2, 2)}
    many = {**others, flat: Cost(55, 5), growing: Cost(8, 7)}
    rows = {row: str(reading) for row, reading in summarize(many, few).items()}
    assert rows["Largest growth of a call about one customer"] == "4.0x (`growing`)"
    assert rows["Calls about one customer: highest"] == "55 ms (`flat`)"
    assert rows["Calls about one customer: longest stall"] == "7.0 ms"


def test_a_later_run_adds_its_column_and_keeps_the_others(tmp_path: Path) -> None:
    (tmp_path / "docs/assets").mkdir(parents=True)
    (tmp_path / PAGE).parent.mkdir()
    shutil.copy(REPO / PAGE, tmp_path / PAGE)
    for column, mib in (("100,000", 900), ("100", 140)):
        results = Results.read(tmp_path)
        results.add("platform", column, memory(mib, mib + 60), "today")
        results.write(tmp_path)
    assert f"| {GATEWAY_MEMORY} | 140 MiB | 900 MiB |" in (tmp_path / PAGE).read_text()


def test_the_page_shows_the_recorded_figures() -> None:
    page = (REPO / PAGE).read_text()
    assert Results.read(REPO).render(page) == page
