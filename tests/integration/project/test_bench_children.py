"""Tests for the child processes of the benchmarks."""

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.gateways.gateway import wait_until
from tests.support.processes.children import (
    Child,
    ChildFailed,
    ProcessGuard,
    stop_children,
    tail,
    wait_for,
)
from tests.support.processes.servers import WAIT_TIMEOUT, alive

# The demo forks before it starts any thread, but a pytest worker always has threads.
pytestmark = pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")

# Starts its own child process, prints that process's PID and ignores SIGTERM.
IGNORES_SIGTERM = """
import signal, subprocess, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
print(subprocess.Popen(["sleep", "600"]).pid, flush=True)
time.sleep(600)
"""

# A minimal demo that starts a guard and a child that ignores SIGTERM, and prints their PIDs.
PARENT = f"""
import os, sys, time
from pathlib import Path
from tests.support.processes.children import Child, ProcessGuard
log = Path(sys.argv[1])
guard = ProcessGuard()
child = Child("c", [sys.executable, "-c", {IGNORES_SIGTERM!r}], log, guard, os.environ)
while not log.read_text().endswith("\\n"):
    time.sleep(0.01)
print(child.pid, log.read_text(), flush=True)
time.sleep(600)
"""


@pytest.fixture
def guard() -> Iterator[ProcessGuard]:
    process_guard = ProcessGuard()
    yield process_guard
    process_guard.close()


def have_exited(*pids: int) -> bool:
    wait_until(lambda: not any(map(alive, pids)))
    return True


def run(code: str, log: Path, guard: ProcessGuard) -> Child:
    return Child("a-child", [sys.executable, "-c", code], log, guard, os.environ)


def test_stopping_also_kills_grandchildren(tmp_path: Path, guard: ProcessGuard) -> None:
    """No process is left behind, even one that ignores SIGTERM or its descendants."""
    log = tmp_path / "log"
    child = run(IGNORES_SIGTERM, log, guard)
    wait_for(lambda: log.read_text().endswith("\n"), [child], WAIT_TIMEOUT, "its pid")
    stop_children([child], lambda: False, grace=0.2)
    assert have_exited(child.pid, int(log.read_text()))


def test_a_second_interrupt_skips_the_grace_period(tmp_path: Path, guard: ProcessGuard) -> None:
    """A second Ctrl-C stops the children immediately."""
    log = tmp_path / "log"
    child = run(IGNORES_SIGTERM, log, guard)
    wait_for(lambda: log.read_text().endswith("\n"), [child], WAIT_TIMEOUT, "its pid")
    stop_thread = threading.Thread(
        target=stop_children, args=([child], lambda: True), kwargs={"grace": 600.0}
    )
    stop_thread.start()
    stop_thread.join(WAIT_TIMEOUT)
    assert not stop_thread.is_alive()


def test_a_suspended_child_is_killed(tmp_path: Path, guard: ProcessGuard) -> None:
    """A child suspended by SIGSTOP is terminated like any other."""
    child = run("import time; time.sleep(600)", tmp_path / "log", guard)
    child.signal(signal.SIGSTOP)
    stop_children([child], lambda: False, grace=2.0)
    assert have_exited(child.pid)


def test_killing_the_parent_kills_all_descendants(tmp_path: Path) -> None:
    """After SIGKILL, the child exits and so does its child, which the kernel doesn't kill."""
    parent = subprocess.Popen(
        [sys.executable, "-c", PARENT, str(tmp_path / "log")], stdout=subprocess.PIPE
    )
    try:
        assert parent.stdout is not None
        pids = [int(word) for word in parent.stdout.readline().split()]
        assert len(pids) == 2
        assert all(map(alive, pids))
    finally:
        parent.kill()
        parent.communicate()
    assert have_exited(*pids)


def test_a_child_that_dies_is_reported_with_the_end_of_its_log(
    tmp_path: Path, guard: ProcessGuard
) -> None:
    """The error has the child's name, its exit status and its last log lines."""
    child = run("raise SystemExit('no such \\x1b[31mport')", tmp_path / "log", guard)
    with pytest.raises(ChildFailed) as exc_info:
        wait_for(lambda: False, [child], WAIT_TIMEOUT, "ready")
    assert str(exc_info.value) == (
        f"a-child exited with code 1; last lines of {tmp_path / 'log'}:\n    no such ?[31mport"
    )


def test_a_child_that_dies_without_output(tmp_path: Path, guard: ProcessGuard) -> None:
    """The error says that the log is empty."""
    with pytest.raises(ChildFailed, match=r"a-child exited with code 3; its log is empty \("):
        wait_for(
            lambda: False,
            [run("raise SystemExit(3)", tmp_path / "log", guard)],
            WAIT_TIMEOUT,
            "ready",
        )


def test_waiting_for_readiness_times_out(tmp_path: Path, guard: ProcessGuard) -> None:
    """A child that never becomes ready is reported."""
    child = run("import time; print('still', flush=True); time.sleep(9)", tmp_path / "log", guard)
    with pytest.raises(ChildFailed, match=r"timed out after 0\.5 s waiting for an answer"):
        wait_for(lambda: False, [child], 0.5, "an answer")
    stop_children([child], lambda: True)


def test_the_tail_is_short(tmp_path: Path) -> None:
    """The tail is bounded regardless of the log's size."""
    log = tmp_path / "log"
    log.write_text("".join(f"line {n}\n" for n in range(100_000)))
    assert tail(log).splitlines()[0] == "    line 99985"
    assert tail(log).splitlines()[-1] == "    line 99999"
