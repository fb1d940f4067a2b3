"""What holds for every test: how many processes run them, and who gets a second try."""

import gc

import pytest
from _pytest.runner import runtestprotocol
from hypothesis import HealthCheck, settings

from tests import crowd
from tests.nursery import nursery

# Deadlines, and bounds on how long an example takes to be made, fail on a busy machine for no fault
# of the code. `./run prove properties` has the thorough profile.
settings.register_profile(
    "smartgw",
    deadline=None,
    max_examples=15,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.register_profile("thorough", settings.get_profile("smartgw"), max_examples=1_000)
settings.register_profile("longest", settings.get_profile("smartgw"), max_examples=10_000)
settings.load_profile("smartgw")

PROCESSES = 8
RERUN = "rerun"
MOST_SECOND_TRIES = 3
"""Of one process of the suite."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--processes",
        type=int,
        help=f"how many processes run the tests, a file in one (default: {PROCESSES} for the whole "
        "suite; a part is run by this one, where it can be debugged)",
    )


def pytest_collection(session: pytest.Session) -> None:
    """Do not look for garbage among thousands of tests: not while they are collected ..."""
    gc.disable()
    if _processes(session.config) > 1:
        nursery()  # made meanwhile, for all processes


def pytest_collection_finish() -> None:
    """... nor while they run."""
    gc.freeze()
    gc.enable()


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave what takes long to `./run prove long` when the whole suite runs."""
    if _is_whole(config):
        left = [item for item in items if item.get_closest_marker("long")]
        config.hook.pytest_deselected(items=left)
        items[:] = [item for item in items if not item.get_closest_marker("long")]


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool | None:
    """Run the tests in several processes: most of its time each of them waits."""
    if _processes(session.config) == 1 or session.testsfailed:
        return None
    crowd.run(session, _processes(session.config))
    return True


_TRIES = pytest.StashKey[list[str]]()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> bool | None:
    """Try what fails in the crowd once more, with every fixture made anew, and name it.

    Forty servers and browsers share the machine there, and now and then one is held up for longer
    than a test can wait. What fails twice has failed, and so has what fails where others did: then
    it is not the crowd. (pytest-rerunfailures does the same, and asks the controller several times
    about each test: that doubles what short ones cost.)
    """
    if not _is_whole(item.config):
        return None
    tries = item.config.stash.setdefault(_TRIES, [])
    hook, where = item.ihook, item.location
    hook.pytest_runtest_logstart(nodeid=item.nodeid, location=where)
    reports = runtestprotocol(item, log=False, nextitem=nextitem)
    failed = [report for report in reports if report.failed]
    if failed and len(tries) < MOST_SECOND_TRIES and _torn_down(item):
        tries.append(item.nodeid)
        for report in failed:
            report.outcome = RERUN  # type: ignore[assignment]  # a category of our own
            hook.pytest_runtest_logreport(report=report)
        reports = runtestprotocol(item, log=False, nextitem=nextitem)
    for report in reports:
        hook.pytest_runtest_logreport(report=report)
    hook.pytest_runtest_logfinish(nodeid=item.nodeid, location=where)
    return True


def _processes(config: pytest.Config) -> int:
    if config.option.collectonly:
        return 1
    return config.option.processes or (PROCESSES if _is_whole(config) else 1)


def _is_whole(config: pytest.Config) -> bool:
    """Return whether the whole suite runs, in a crowd."""
    return config.args_source is pytest.Config.ArgsSource.TESTPATHS and not config.option.usepdb


def _torn_down(item: pytest.Item) -> bool:
    """End every fixture, so that all are made anew; False: one of them does not end as it should,
    which is a failure of its own.
    """
    try:
        item.session._setupstate.teardown_exact(None)
    except Exception:
        return False
    return True


def pytest_report_teststatus(report: pytest.TestReport) -> tuple[str, str, str] | None:
    """Show a first try that failed as such."""
    return (RERUN, "R", "RERUN") if str(report.outcome) == RERUN else None


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Name what needed a second try, with what was wrong the first time."""
    for report in terminalreporter.getreports(RERUN):
        terminalreporter.write_sep("_", f"first try of {report.nodeid}")
        report.toterminal(terminalreporter._tw)
