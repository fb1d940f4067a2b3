"""A pytest plugin that adds `--cases PATH`, which runs outside case files instead of the suite."""

from collections import defaultdict
from collections.abc import Generator
from pathlib import Path

import pytest

_TEST_FILE = Path(__file__).parents[2] / "cases" / "test_case_files.py"
_UNRECOGNIZED = pytest.StashKey[list[Path]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("case files")
    group.addoption(
        "--cases",
        action="append",
        metavar="PATH",
        help="run this file or folder of cases instead of the test suite; can be repeated",
    )
    group.addoption(
        "--case-variants",
        action="store_true",
        help="with --cases, also run raw HTTP over TLS and through a tunnel, and DNS over UDP",
    )


def case_paths(config: pytest.Config) -> list[Path]:
    """Return the absolute paths that were given with `--cases`."""
    return [config.invocation_params.dir / path for path in config.getoption("cases") or ()]


@pytest.hookimpl(wrapper=True)
def pytest_cmdline_main(config: pytest.Config) -> Generator[None, int, int]:
    """Select the test file that runs the cases."""
    if case_paths(config):
        if config.getoption("file_or_dir"):
            raise pytest.UsageError("--cases takes one path; repeat the option for more")
        config.args = [str(_TEST_FILE)]
    return (yield)


def pytest_sessionstart(session: pytest.Session) -> None:
    for path in case_paths(session.config):
        if not path.exists():
            raise pytest.UsageError(f"--cases: {path} does not exist")
        # The runners import most of the gateway, which other test runs should not pay for.
        from tests.support.cases import kinds

        case_files = kinds.find_case_files(path)
        if not case_files:
            raise pytest.UsageError(
                f"--cases: found no case files in {path}; "
                "docs/internals/testing.md lists their names and formats"
            )
        unrecognized = session.config.stash.setdefault(_UNRECOGNIZED, [])
        unrecognized.extend(kinds.unrecognized_files(path, case_files))


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    if case_paths(config):
        _report_unrecognized(terminalreporter, config.stash[_UNRECOGNIZED])
        _report_counts(terminalreporter)


def _report_unrecognized(terminal: pytest.TerminalReporter, files: list[Path]) -> None:
    by_folder = defaultdict(list)
    for file in files:
        by_folder[file.parent].append(file.name)
    if files:
        terminal.section("files that were not recognized")
    for folder, names in by_folder.items():
        terminal.line(f"{folder}: {', '.join(names)}")


def _report_counts(terminal: pytest.TerminalReporter) -> None:
    terminal.section("cases")
    passed = failed = 0
    for report in (*terminal.getreports("passed"), *terminal.getreports("failed")):
        counts = dict(report.user_properties)
        if not counts:  # The test timed out or was aborted.
            counts = {"passed": 0, "failed": 1}
        name = report.nodeid.partition("[")[2].removesuffix("]")
        terminal.line(f"{name}: {counts['passed']} passed, {counts['failed']} failed")
        passed += counts["passed"]
        failed += counts["failed"]
    terminal.line(f"All cases: {passed} passed, {failed} failed", bold=True)
