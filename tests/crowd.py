"""Runs collected tests in forks of the process that collected them, all tests of a file in one.

To import and collect thousands of tests takes as much as running most of them, so it is done once.
"""

from __future__ import annotations

import os
import signal
import traceback
from collections.abc import Iterator
from dataclasses import dataclass
from multiprocessing import Pipe
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any, NoReturn

import pytest

from tests.servers import die_with

MORE = "more"
"""What a fork says instead of a report when it needs the next file."""


@dataclass(slots=True)
class Fork:
    """One process of the crowd, as its parent sees it."""

    pid: int
    last: str = "its start"
    """The test that it reported last."""


def run(session: pytest.Session, processes: int) -> None:
    """Run all collected tests. Raises as pytest does where the rest is not to be run."""
    files: dict[Path, list[pytest.Item]] = {}
    for item in session.items:
        files.setdefault(item.path, []).append(item)
    # The largest first: no long file is left for the end, and files that wait run beside others
    # that compute. In the order of their names, whole folders wait or compute together.
    todo = iter(sorted(files, key=lambda path: -path.stat().st_size))
    forks: dict[Connection, Fork] = {}
    lost: list[str] = []
    hook = session.config.hook
    try:
        for number in range(min(processes, len(files))):
            ours, theirs = Pipe()
            parent = os.getpid()
            pid = os.fork()
            if pid == 0:
                _work(session, files, theirs, parent, number)
            theirs.close()
            forks[ours] = Fork(pid)
        while forks:
            for end in wait(list(forks)):
                assert isinstance(end, Connection)
                try:
                    said = end.recv()
                except EOFError:
                    fork = forks.pop(end)
                    if code := os.waitstatus_to_exitcode(os.waitpid(fork.pid, 0)[1]):
                        lost.append(f"a process ended with {code} after {fork.last}")
                    continue
                if said == MORE:
                    end.send(next(todo, None))
                    continue
                report = hook.pytest_report_from_serializable(config=session.config, data=said)
                forks[end].last = report.nodeid
                hook.pytest_runtest_logreport(report=report)
            if session.shouldfail:
                raise session.Failed(session.shouldfail)
            if session.shouldstop:
                raise session.Interrupted(session.shouldstop)
    finally:
        # None is left but after a failure or Ctrl-C; what they have started is theirs to end.
        for fork in forks.values():
            os.kill(fork.pid, signal.SIGINT)
        for fork in forks.values():
            os.waitpid(fork.pid, 0)
    if lost:
        raise session.Interrupted("; ".join(lost))


class _Reporter:
    """Passes on to the parent what is found out about tests."""

    def __init__(self, config: pytest.Config, parent: Connection) -> None:
        self._config, self._parent = config, parent

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        hook = self._config.hook
        self._parent.send(hook.pytest_report_to_serializable(config=self._config, report=report))


def _work(
    session: pytest.Session,
    files: dict[Path, list[pytest.Item]],
    parent: Connection,
    parent_pid: int,
    number: int,
) -> NoReturn:
    """Be a fork: run file after file, until there is none."""
    code = 1
    try:
        die_with(parent_pid)
        # Linux shares the cores out among sessions. Each server has one, and all forks together
        # would get as little as one of forty servers.
        os.setsid()
        _be_apart(session.config, number)
        session.config.pluginmanager.register(_Reporter(session.config, parent))
        coming = _items(files, parent)
        item = next(coming, None)
        while item is not None:
            # What both need stays, so the next is asked for before the last of a file is run.
            following = next(coming, None)
            session.config.hook.pytest_runtest_protocol(item=item, nextitem=following)
            item = following
        code = 0
    except KeyboardInterrupt:
        session._setupstate.teardown_exact(None)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)


def _items(files: dict[Path, list[pytest.Item]], parent: Connection) -> Iterator[pytest.Item]:
    while True:
        parent.send(MORE)
        path = parent.recv()
        if path is None:
            return
        yield from files[path]


def _be_apart(config: pytest.Config, number: int) -> None:
    """Share no file with the other forks: neither captured output nor a folder of tests."""
    manager = config.pluginmanager
    manager.unregister(name="terminalreporter")
    capture: Any = manager.getplugin("capturemanager")
    capture.stop_global_capturing()
    capture.start_global_capturing()
    capture.suspend_global_capture()
    factory: Any = config._tmp_path_factory  # type: ignore[attr-defined]
    factory._basetemp = factory.getbasetemp() / str(number)
    factory._basetemp.mkdir(mode=0o700)
