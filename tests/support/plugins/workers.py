"""A pytest plugin that runs test files in parallel, in forks of the process that collected them.

Collecting the suite takes as long as running half of its unit tests, so it must happen only once.
Files start in the order of collection. They are never split, because the tests of a file can build
on each other.
"""

import gc
import multiprocessing
import os
import select
import signal
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from multiprocessing.connection import Connection, wait
from pathlib import Path

import pytest
from _pytest.runner import runtestprotocol
from _pytest.unraisableexception import collect_unraisable

from tests.support import isolation
from tests.support.plugins.ordering import runs_alone
from tests.support.plugins.tiers import tier_of
from tests.support.processes.nursery import nursery
from tests.support.processes.servers import die_with

WORKERS_PER_CORE = 3
"""Most tests of the default tier spend their time waiting for servers and timers."""
BUSY_WORKERS_PER_CORE = 2
"""The other tiers start gateways, machines and browsers. More of those would only starve each
other, until they miss the product's own timeouts.
"""
MAX_WORKERS = 12
EXIT_SECONDS = 30.0

type File = list[pytest.Item]


def pytest_addoption(parser: pytest.Parser) -> None:
    # `addoption` reserves lowercase short options for pytest itself.
    parser.getgroup("workers")._addoption(
        "-n",
        "--workers",
        type=int,
        metavar="N",
        help="run N test files at a time, or with 0, run every test in this process",
    )


def count_workers(config: pytest.Config, files: Sequence[File]) -> int:
    """Return the number of workers. A single file needs none, so `--pdb` and `-s` work."""
    if (chosen := config.getoption("workers")) is not None:
        return chosen
    if len(files) < 2 or config.getoption("usepdb"):
        return 0
    is_default_tier = all(tier_of(item) == "default" for file in files for item in file)
    per_core = WORKERS_PER_CORE if is_default_tier else BUSY_WORKERS_PER_CORE
    return min(per_core * len(os.sched_getaffinity(0)), MAX_WORKERS)


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool | None:
    by_path: dict[Path, File] = {}
    for item in session.items:
        by_path.setdefault(item.path, []).append(item)
    files = list(by_path.values())
    count = count_workers(session.config, files)
    if not count or session.testsfailed or session.config.getoption("collectonly"):
        return None  # pytest's own loop also reports errors in the collection
    if any(item.get_closest_marker("e2e") for item in session.items):
        nursery()  # otherwise, each worker would start its own
    if terminal := session.config.pluginmanager.getplugin("terminalreporter"):
        terminal.showfspath = False  # the files' results alternate, so each would start a line
    pool = Pool(session, files)
    try:
        pool.run([n for n, file in enumerate(files) if not runs_alone(file)], count)
        pool.run([n for n, file in enumerate(files) if runs_alone(file)], 1)
    finally:
        has_ended_well = pool.close()
    if not has_ended_well:
        raise session.Failed("a worker failed or hung after its last test, for example on a thread")
    return True


class Worker:
    """A process that runs the files whose numbers it receives, and sends each test's reports.

    Attributes:
        remaining: The tests of its current file that it has not reported yet.
    """

    def __init__(self, session: pytest.Session, files: Sequence[File]) -> None:
        self.remaining: deque[pytest.Item] = deque()
        self.connection, other_end = multiprocessing.Pipe()
        folder = session.config._tmp_path_factory.mktemp("w")
        self.process = multiprocessing.get_context("fork").Process(
            target=_work, args=(session.config, files, other_end, folder, os.getpid())
        )
        self.process.start()
        other_end.close()


class Pool:
    """Hands out the files, and reports their results as if they had run in this process."""

    def __init__(self, session: pytest.Session, files: Sequence[File]) -> None:
        self._session = session
        self._files = files
        self._idle: list[Worker] = []
        self._busy: dict[Connection, Worker] = {}

    def run(self, numbers: Sequence[int], at_a_time: int) -> None:
        """Run these files, and return when all have finished."""
        waiting = deque(numbers)
        while waiting or self._busy:
            while waiting and len(self._busy) < at_a_time:
                self._start(waiting.popleft())
            for connection in wait(list(self._busy)):
                self._receive(self._busy[connection])
            if self._session.shouldfail:
                raise self._session.Failed(self._session.shouldfail)

    def close(self) -> bool:
        """End all workers, which stop their servers first. Return whether they all ended well."""
        workers = [*self._idle, *self._busy.values()]
        for worker in workers:
            with suppress(ConnectionError):
                worker.connection.send(None)
        for worker in self._busy.values():
            os.kill(worker.process.pid, signal.SIGINT)
        deadline = time.monotonic() + EXIT_SECONDS
        for worker in workers:
            worker.process.join(max(0, deadline - time.monotonic()))
            worker.process.kill()
            worker.process.join()
            worker.connection.close()
        return not any(worker.process.exitcode for worker in workers)

    def _start(self, number: int) -> None:
        worker = self._idle.pop() if self._idle else Worker(self._session, self._files)
        worker.remaining.extend(self._files[number])
        worker.connection.send(number)
        self._busy[worker.connection] = worker

    def _receive(self, worker: Worker) -> None:
        config = self._session.config
        item = worker.remaining.popleft()
        try:
            reports = [
                config.hook.pytest_report_from_serializable(config=config, data=data)
                for data in worker.connection.recv()
            ]
        except EOFError, ConnectionError:
            reports = [self._crash_report(worker, item)]
        else:
            if not worker.remaining:
                self._idle.append(self._busy.pop(worker.connection))
        config.hook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
        for report in reports:
            config.hook.pytest_runtest_logreport(report=report)
        config.hook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)

    def _crash_report(self, worker: Worker, item: pytest.Item) -> pytest.TestReport:
        del self._busy[worker.connection]
        worker.connection.close()
        worker.process.join()
        nursery().kill_programs_of(worker.process.pid)
        message = (
            f"The worker exited with status {worker.process.exitcode} during this test, "
            f"so the file's other {len(worker.remaining)} tests did not run."
        )
        return pytest.TestReport(item.nodeid, item.location, {}, "failed", message, "call")


class Sender:
    """In a worker, sends the reports to the main process instead of logging them."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._subtests: list[pytest.TestReport] = []

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._subtests.append(report)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> bool:
        config = item.config
        self._subtests = []
        setup, *others = runtestprotocol(item, log=False, nextitem=nextitem)
        self._connection.send(
            [
                config.hook.pytest_report_to_serializable(config=config, report=report)
                for report in (setup, *self._subtests, *others)
            ]
        )
        return True


def _work(
    config: pytest.Config, files: Sequence[File], connection: Connection, folder: Path, parent: int
) -> None:
    die_with(parent)
    # Ctrl-C reaches only the main process, which then interrupts each worker once.
    os.setpgid(0, 0)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # The worker needs its own copy of everything that the main process keeps in files.
    isolation.use_new_folders()
    config._tmp_path_factory._basetemp = folder
    if capture := config.pluginmanager.getplugin("capturemanager"):
        capture.stop_global_capturing()
        capture.start_global_capturing()
        capture.suspend_global_capture()
    config.pluginmanager.register(Sender(connection))
    stop = select.poll()
    stop.register(connection, select.POLLIN)
    try:
        while (number := connection.recv()) is not None:
            file = files[number]
            for item, following in zip(file, [*file[1:], None], strict=True):
                # The product's commands catch KeyboardInterrupt, but the request to stop remains.
                if stop.poll(0):
                    raise KeyboardInterrupt
                config.hook.pytest_runtest_protocol(item=item, nextitem=following)
        gc.collect()
        collect_unraisable(config)
    except KeyboardInterrupt:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        files[0][0].session._setupstate.teardown_exact(None)
