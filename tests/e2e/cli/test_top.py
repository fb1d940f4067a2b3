"""17.22: `smartgw top` shows the dashboard's views in a terminal and is read-only."""

import asyncio
import sys
from collections.abc import Callable, Sequence

import pytest
from textual.widgets import Static

from smartgw.cli.client import ApiEndpoint
from smartgw.commands import main
from smartgw.features.dashboard.cli import top_views
from smartgw.features.dashboard.cli.top_screen import Rows, Sheet, Top
from smartgw.features.dashboard.cli.top_views import (
    APPS,
    HOSTS,
    DurationCell,
    TrafficCell,
    ViewRow,
    filter_and_sort,
    load,
)
from tests.support.gateway import Gateway, MakeHost, wait_until
from tests.support.servers import WAIT_TIMEOUT
from tests.support.upstreams import Connection, Request, per_request, serve


async def until(condition: Callable[[], bool]) -> None:
    """Wait until the screen meets the condition."""
    async with asyncio.timeout(WAIT_TIMEOUT):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def test_keyboard_navigation(gateway: Gateway, make_host: MakeHost) -> None:
    """17.22: arrow keys select a view and row, `/` filters, `s` sorts and Enter expands.

    The command that changes the selected row appears below the table. Text reported by a host is
    not interpreted as markup.
    """
    app = gateway.cluster.new_app()
    hosts = [make_host(serve, (app, f"[red]{app}")) for _ in range(2)]
    printed: list[Sequence[str]] = []
    endpoint = ApiEndpoint(f"127.0.0.1:{gateway.internal_port}", gateway.operator_token())
    top = Top([endpoint], lambda words: printed.append(words) or "all of it")  # type: ignore[func-returns-value]

    def first_cells() -> list[str]:
        table = top.query_one(Rows)
        return [str(table.get_row_at(row)[0]) for row in range(table.row_count)]

    def details_text() -> str:
        return str(top.query_one("#about", Static).content)

    async with top.run_test(size=(80, 24)) as pilot:
        await pilot.press("right")
        await pilot.press("slash", *app, "enter")
        await until(lambda: first_cells() == [f"[red]{app}", app])
        await pilot.press("down")
        await until(lambda: f"smartgw apps set {app}" in details_text())
        await pilot.press("right", "s")
        await until(lambda: {host.host_id for host in hosts} <= {*first_cells()})
        assert first_cells() == sorted(first_cells(), key=str.casefold)
        # The sort column is marked (k9s 3768).
        column_labels = [str(column.label) for column in top.query_one(Rows).ordered_columns]
        assert column_labels[:2] == ["HOST ▲", "CLUSTER"]
        await pilot.press("slash", *hosts[0].host_id, "enter")
        await until(lambda: f"smartgw drain --host {hosts[0].host_id}" in details_text())
        await pilot.press("enter")
        await until(lambda: bool(printed))
        assert printed == [("hosts", "show", hosts[0].host_id)]
        assert isinstance(top.screen, Sheet)
        await pilot.press("escape", "q")


def fail_on_request(connection: Connection, request: Request) -> None:
    connection.reply(b"", "500 Error" if request.raw_target == b"/fail" else "200 OK")


@pytest.mark.slow
def test_apps_and_hosts_show_their_traffic(
    gateway: Gateway, make_host: MakeHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    """17.22: rows have rate, errors and latency, and a filter finds rows beyond the first page."""
    failing = make_host(per_request(fail_on_request))
    others = [make_host(serve) for _ in range(3)]
    endpoints = [
        ApiEndpoint("127.0.0.1:9", None),
        ApiEndpoint(f"127.0.0.1:{gateway.internal_port}", gateway.operator_token()),
    ]

    def shows_traffic() -> bool:
        assert gateway.request(failing.hostname).status == 200
        assert gateway.request(failing.hostname, "/fail").status == 500
        rows = [*load(APPS, endpoints).rows, *load(HOSTS, endpoints).rows]
        found = [row for row in rows if row.cells[0] in (failing.app, failing.host_id)]
        cells = [cell for row in found for cell in row.cells if isinstance(cell, TrafficCell)]
        return len(cells) == 8 and all(cell.value for cell in cells)

    wait_until(shows_traffic)
    assert "req/s" in load(APPS, endpoints).traffic
    monkeypatch.setattr(top_views, "MAX_INSIGHT_ROWS", 1)
    assert "showing problems and the busiest" in load(APPS, endpoints).missing
    for host in others:
        assert host.app in {row.key for row in load(APPS, endpoints, host.app).rows}


def test_traffic_is_sorted_with_the_largest_value_first() -> None:
    values = (None, 0.25, 1204.4, 0, 12.34)
    rows = [ViewRow(str(value), False, (TrafficCell(value, " ms"),), "") for value in values]
    cells = [str(row.cells[0]) for row in filter_and_sort(rows, "", 0)]
    assert cells == ["1,204 ms", "12.3 ms", "0.25 ms", "0 ms", "-"]


def test_missing_extra_is_reported(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """17.22: without Textual, the command says what to install and suggests an alternative."""
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setitem(sys.modules, "textual", None)
    assert main.main(["top"]) == 1
    error_output = capsys.readouterr().err
    assert "[terminal]" in error_output
    assert "smartgw status --watch" in error_output


def row(key: str, seconds: float, count: str, *, wrong: bool = False) -> ViewRow:
    return ViewRow(key, wrong, (key, DurationCell(seconds), count), f"{key} is here")


def test_row_sort_order() -> None:
    """17.22: rows with problems come first. Durations and numbers sort numerically."""
    rows = [
        row("b", 7_200, "9 of 10"),
        row("a", 540, "10 of 10", wrong=True),
        row("c", 541, "1,204"),
    ]

    def keys(words: str, column: int | None) -> str:
        return "".join(entry.key for entry in filter_and_sort(rows, words, column))

    assert keys("", None) == "abc"
    assert [keys("", column) for column in range(3)] == ["abc", "acb", "bac"]
    assert keys("HERE b", None) == "b"
    assert keys("nothing", 1) == ""
