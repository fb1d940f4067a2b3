"""Output fits a terminal, and is neither wrapped nor shortened in a pipe."""

import os
import pty
import sys
import termios

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.client.output import (
    duration,
    listing,
    print_lines,
    redraw,
    sanitize,
    table,
    with_label,
    wrap_line,
)
from tests.support.processes.nursery import ForkedProcess, nursery
from tests.support.processes.programs import SMARTGW
from tests.support.processes.servers import WAIT_TIMEOUT

WORDS = st.text("ab1-.:/é", max_size=40)
CELLS = st.lists(WORDS, max_size=8).map(" ".join)


@given(st.integers(1, 6).flatmap(lambda n: st.lists(st.tuples(*[CELLS] * n), min_size=1)))
def test_a_row_is_one_line(rows: list[tuple[str, ...]]) -> None:
    """Each row is complete in a pipe, and fits a terminal, whatever the cells hold."""
    assert [line.split() for line in table(rows, sys.maxsize)] == [
        " ".join(row).split() for row in rows
    ]
    lines = list(table(rows, 80))
    assert len(lines) == len(rows)
    assert max(map(len, lines)) <= 80


def test_the_widest_column_is_shortened_first() -> None:
    rows = [("HOST", "APPS", "REASON"), ("shop-1-8f08c4bb", "shop, " * 40, "app_unreachable")]
    assert list(table(rows, 60)) == [
        "HOST             APPS                        REASON",
        "shop-1-8f08c4bb  shop, shop, shop, shop,...  app_unreachable",
    ]


def test_a_pipe_gets_whole_lines(capfd: pytest.CaptureFixture[str]) -> None:
    text = " ".join(["word"] * 100)
    print_lines([text, *with_label("why  ", text), *listing(("A", "B"), [(text, "b")] * 500, "")])
    lines = capfd.readouterr().out.splitlines()
    assert lines[:2] == [text, f"why  {text}"]
    assert lines[3:] == [f"{text}  b"] * 500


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


def test_text_wraps_beside_its_heading(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """Continuation lines align with the start of the text, and a command stays in one piece."""
    monkeypatch.setattr(os, "get_terminal_size", lambda _: os.terminal_size((80, 24)))
    assert with_label("limit  ", "a " * 60)[1].startswith("       a")
    assert with_label("limit  ", "") == ["limit"]
    command = "smartgw certs dns-provider apps.example.com --provider cloudflare --credentials FILE"
    print_lines(with_label("fix    ", f"To get a wildcard certificate, run: {command}"))
    assert [line.strip() for line in capfd.readouterr().out.splitlines()[1:]] == [command]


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
        assert max(map(len, output.splitlines())) <= columns
        assert "\x1b" not in output
