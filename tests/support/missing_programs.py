"""A pytest plugin that skips tests whose external program is not installed.

A test declares a program with `@pytest.mark.needs("curl")`, or implicitly by calling `find_binary`,
as the server classes do. With `--require-programs`, which CI passes, such a test fails instead.
"""

from collections.abc import Generator

import pytest

from tests.support.servers import MissingProgram, find_binary

INSTALL_COMMAND = ".ci/install"
_REASON = "Skipped: missing program: "


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--require-programs",
        action="store_true",
        help="fail tests whose external program is missing instead of skipping them",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "needs(*programs): skipped if a program is not installed")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    for marker in item.iter_markers("needs"):
        for program in marker.args:
            find_binary(program)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    error = call.excinfo.value if call.excinfo else None
    if isinstance(error, MissingProgram) and not item.config.getoption("require_programs"):
        path, line, _ = item.reportinfo()
        report.outcome = "skipped"
        report.longrepr = (str(path), (line or 0) + 1, _REASON + error.program)
    return report


@pytest.hookimpl(trylast=True)
def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reasons = [report.longrepr[2] for report in terminalreporter.getreports("skipped")]
    programs = [reason.removeprefix(_REASON) for reason in reasons if reason.startswith(_REASON)]
    if programs:
        tests = "1 test that needs" if len(programs) == 1 else f"{len(programs)} tests that need"
        terminalreporter.write_line(
            f"Skipped {tests} {', '.join(sorted(set(programs)))}. "
            f"To install the missing programs on Debian or Ubuntu, run: {INSTALL_COMMAND}",
            yellow=True,
        )
