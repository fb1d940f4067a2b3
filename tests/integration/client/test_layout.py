"""All output fits 80 columns."""

import os
import pty
import termios

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.client.output import (
    WIDTH,
    duration,
    pack_lines,
    print_lines,
    redraw,
    sanitize,
    table,
    with_label,
    wrap_line,
)
from tests.support.nursery import ForkedProcess, nursery
from tests.support.programs import SMARTGW
from tests.support.servers import WAIT_TIMEOUT

WORDS = st.text("ab1-.:/é", max_size=40)
CELLS = st.lists(WORDS, max_size=8).map(" ".join)


@given(st.integers(1, 6).flatmap(lambda n: st.lists(st.tuples(*[CELLS] * n), min_size=1)))
def test_a_table_fits_and_loses_nothing(rows: list[tuple[str, ...]]) -> None:
    """A table fits in 80 columns and keeps all of its content, whatever the cells hold."""
    lines = list(table(rows))
    assert max(map(len, lines)) <= WIDTH
    words = sorted(word for row in rows for cell in row for word in cell.split())
    assert sorted(" ".join(lines).split()) == words


def test_columns_that_do_not_fit_continue_on_the_next_line() -> None:
    """Names and dates are not split and stay aligned with their headings."""
    name = "checkout.eu-central.staging.shop.example.com"
    expiry = "2027-03-26 10:44:16 UTC"
    renewal = "2027-02-24T10:44:16Z"
    rows = [("NAME", "STATE", "ENDS", "NEXT", "REASON"), (name, "valid", expiry, renewal, "-")]
    assert list(table(rows)) == [
        f"{'NAME':<44}  STATE  ENDS",
        f"    {'NEXT':<20}  REASON",
        f"{name}  valid  {expiry}",
        f"    {renewal}  -",
    ]


def test_a_name_longer_than_a_line_is_not_split() -> None:
    """A name that is longer than a line is not split, in any column."""
    name = "a" * 60 + "." + "b" * 40
    assert " ".join(table([(name, "valid", f"see {name}")])).split() == [name, "valid", "see", name]


def test_table_wrapping_keeps_values_copyable() -> None:
    """Sentences in the last column move to their own lines, and words are split last."""
    address = "http://gateway-17.internal.example:9000"
    reason = "by an operator; smartgw hosts undrain shop-1"
    apps = "shop, blog, accounts, orders, search"
    rows = [("HOST", "ADDRESS", "APPS", "REASON"), ("shop-1", address, apps, reason)]
    assert list(table([*rows, ("shop-2", address, "shop", "verified")])) == [
        f"HOST    {'ADDRESS':<39}  {'APPS':<17}  REASON",
        f"shop-1  {address}  shop, blog,",
        f"{'':49}accounts, orders,",
        f"{'':49}search",
        f"    {reason}",
        f"shop-2  {address}  {'shop':<17}  verified",
    ]


def test_a_duration_is_not_split() -> None:
    """Lists are wrapped first, and a number stays with its unit."""
    row = ("host-ed20056512bea264", "unhealthy", "13 m", "127.0.0.1:36589" * 2, "a, b, c", "left")
    assert "  13 m  " in next(iter(table([row])))


@given(CELLS, st.integers(20, 90))
def test_long_lines_are_folded(line: str, columns: int) -> None:
    """A long line continues on indented lines. An overlong word is not split."""
    first, *rest = wrap_line(f"  {line}", columns)
    assert all(
        len(output_line) <= columns or " " not in output_line.strip()
        for output_line in (first, *rest)
    )
    if all(len(word) + 6 <= columns for word in line.split()):
        assert all(output_line.startswith(" " * 6) for output_line in rest)
    assert "".join([first, *rest]).replace(" ", "") == line.replace(" ", "")


def test_text_wraps_beside_its_heading() -> None:
    """Continuation lines align with the start of the text."""
    assert with_label("limit  ", "a " * 60)[1].startswith("       a")
    assert with_label("limit  ", "") == ["limit"]
    facts = [f"fact {number:02}" for number in range(12)]
    first, second = pack_lines("gateway   ", facts, " · ", 80)
    assert first.endswith("fact 06 ·")
    assert second == "          fact 07 · fact 08 · fact 09 · fact 10 · fact 11"


def test_watch_output_fits_the_screen(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """`status --watch` fits the terminal and says how many lines were omitted."""
    monkeypatch.setattr(os, "get_terminal_size", lambda _: os.terminal_size((80, 24)))
    redraw(["first", "long " * 20, *map(str, range(98))], 2)
    lines = capfd.readouterr().out.splitlines()
    assert len(lines) == 21
    assert lines[0] == "\x1b[2J\x1b[Hfirst"
    assert lines[-1] == "... and 81 more lines; run without --watch"
    redraw(["all"], 0)
    assert capfd.readouterr().out == "\x1b[2J\x1b[Hall\n"


@pytest.mark.parametrize("columns", [24, 30, 40, 61])
def test_output_fits_a_narrow_terminal(
    columns: int, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """A terminal breaks a long line at any character, so every line must fit."""
    monkeypatch.setattr(os, "get_terminal_size", lambda _: os.terminal_size((columns, 24)))
    unsplit_values = (
        "2027-01-31 12:00 UTC",
        "www.opcorp-store.example",
        "2027-01-31",
        "chat-production",
    )
    print_lines(
        [
            *table([unsplit_values, unsplit_values[::-1]]),
            f"The certificate of {unsplit_values[1]} expires {unsplit_values[0]}.",
        ]
    )
    lines = capfd.readouterr().out.splitlines()
    assert max(map(len, lines)) <= columns
    assert [sum(line.count(text) for line in lines) for text in unsplit_values] == [3, 3, 5, 2]


def test_control_characters_are_escaped() -> None:
    """Untrusted values are displayed as plain text."""
    assert sanitize("a\x1b[2J\r\nb\u202ec") == "a?[2J??b?c"


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0.4, "0 s"), (61, "1 m 1 s"), (3600, "1 h 0 m"), (90_000, "1 d 1 h")],
)
def test_durations(seconds: float, text: str) -> None:
    """Durations are human-readable."""
    assert duration(seconds) == text


def run_in_terminal(columns: int, *words: str, **variables: str) -> str:
    """Return the output of a command on a terminal of the given width."""
    master_fd, slave_fd = pty.openpty()
    termios.tcsetwinsize(slave_fd, (24, columns))
    environment = {name: text for name, text in os.environ.items() if name != "COLUMNS"}
    environment |= {"TERM": "xterm-256color"} | variables
    ForkedProcess(nursery().start([*SMARTGW, *words], slave_fd, slave_fd, env=environment)).wait(
        WAIT_TIMEOUT
    )
    os.set_blocking(master_fd, False)
    with os.fdopen(slave_fd), os.fdopen(master_fd, "rb", buffering=0) as terminal:
        return b"".join(iter(lambda: terminal.read(65_536) or b"", b"")).decode()


@pytest.mark.parametrize("words", [("status",), ("apps", "shoow"), ("--help",)])
def test_errors_and_help_at_a_terminal(words: tuple[str, ...]) -> None:
    """Errors are wrapped on a terminal, and NO_COLOR disables colors."""
    for columns in (80, 200):
        output = run_in_terminal(columns, *words, SMARTGW_ENDPOINT="127.0.0.1:1", NO_COLOR="1")
        assert "smartgw" in output
        assert max(map(len, output.splitlines())) <= WIDTH
        assert "\x1b" not in output
