"""A pytest plugin that skips tests whose external program is not installed.

A test declares a program with `@pytest.mark.needs("curl")`, or implicitly by starting it or calling
`find_binary`. With `--require-programs`, which CI passes, such a test fails instead.
"""

import os
import subprocess
from collections.abc import Generator, Iterator
from typing import Any

import pytest

from tests.support.plugins.tiers import selected_tiers, tier_of
from tests.support.processes import system_packages
from tests.support.processes.servers import find_binary
from tests.support.processes.system_packages import PACKAGES, MissingProgram

_REASON = "Skipped: missing program: "


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--require-programs",
        action="store_true",
        help="fail tests whose external program is missing instead of skipping them",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "needs(*programs): skipped if a program is not installed")


@pytest.fixture(scope="session", autouse=True)
def _check_subprocesses() -> Iterator[None]:
    """Treat starting a program from a system package like declaring it."""
    start = subprocess.Popen.__init__

    def check_and_start(self: subprocess.Popen[Any], args: Any, *rest: Any, **options: Any) -> None:
        program = os.fsdecode(args[0] if isinstance(args, list | tuple) else args)
        system_packages.check_allowed(os.path.basename(program))
        try:
            start(self, args, *rest, **options)
        except FileNotFoundError as error:
            if program in PACKAGES and error.filename == program:
                raise MissingProgram(program) from error
            raise

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(subprocess.Popen, "__init__", check_and_start)
        yield


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    system_packages.forbidden = tier_of(item) == "default"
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
        report.longrepr = (str(path), (line or 0) + 1, f"{_REASON}{error}")
    return report


@pytest.hookimpl(trylast=True)
def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reasons = [report.longrepr[2] for report in terminalreporter.getreports("skipped")]
    missing = [reason.removeprefix(_REASON) for reason in reasons if reason.startswith(_REASON)]
    if not missing:
        return
    tests = "1 test" if len(missing) == 1 else f"{len(missing)} tests"
    option = " --all" if selected_tiers(terminalreporter.config) & {"slow", "external"} else ""
    lines = [
        f"Skipped {tests} because of missing programs:",
        *(f"  {reason}" for reason in sorted(set(missing))),
        f"To install them on Debian or Ubuntu, run: .ci/install{option}",
    ]
    terminalreporter.write_line("\n".join(lines), yellow=True)
