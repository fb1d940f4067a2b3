"""A pytest plugin that fails an end-to-end test when a process logs an unexpected traceback.

The helpers that start processes register their logs with `ProcessLog`. After each phase of a test
(setup, call and teardown), the plugin reads what those logs have gained, so a process that belongs
to a module-scoped fixture fails the test during which it logged the traceback. Processes that
inherit the test's standard error are covered through pytest's capture.

A test that causes a traceback on purpose declares it with a regular expression:

    @pytest.mark.expected_traceback("ZeroDivisionError")

The declaration lasts until the end of the test file, because a shared process may write its log
after the test has finished.
"""

import re
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.support.processes import process_logs

MAX_REPORTED = 3
_PRODUCT_FRAME = re.compile(r'File "(?:[^"]*/)?smartgw\w*/(?!tests/|\.venv/)')

_expected: dict[Path, set[str]] = {}
_from_setup: list[str] = []


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "expected_traceback(*patterns): a process may log a traceback that matches"
    )


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    process_logs.enable(item.get_closest_marker("e2e") is not None)
    for marker in item.iter_markers("expected_traceback"):
        _expected.setdefault(item.path, set()).update(marker.args)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if item.get_closest_marker("e2e") is None:
        return report
    found = [*_from_setup, *process_logs.take_tracebacks()]
    _from_setup.clear()
    for _, text in report.get_sections(f"Captured stderr {report.when}"):
        # Scripted servers in the test process also print here when a client disconnects.
        inherited = filter(_PRODUCT_FRAME.search, process_logs.find_tracebacks(text))
        found.extend(f"standard error:\n{traceback}" for traceback in inherited)
    patterns = _expected.get(item.path, ())
    unexpected = [text for text in found if not any(re.search(p, text) for p in patterns)]
    if not unexpected:
        return report
    message = "\n".join(
        [
            f"Unexpected traceback in a process log ({len(unexpected)} in total). If the test "
            "causes it on purpose, add @pytest.mark.expected_traceback(PATTERN).\n",
            *unexpected[:MAX_REPORTED],
        ]
    )
    if report.failed:
        report.sections.append(("Unexpected tracebacks", message))
    elif report.when == "setup":
        _from_setup.extend(unexpected)  # Report them as a failure of the test itself.
    else:
        report.outcome = "failed"
        report.longrepr = message
    return report
