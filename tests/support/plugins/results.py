"""A pytest plugin whose option `--resume` remembers which tests have passed on this code.

Each version of the code has a folder in `.pytest_cache/results`. It contains `TIER.json`, which
lists the tests of a tier, and a log of each run with one line for each finished test.
"""

import contextlib
import hashlib
import json
import os
import shutil
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Generator, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Literal, NamedTuple

import pytest

from tests.support.plugins.ordering import DURATIONS, file_of, read_durations
from tests.support.plugins.skips import is_unexpected_skip
from tests.support.plugins.tiers import TIERS, Tier, keep_only, selected_tiers, tier_of

MAX_VERSIONS = 5
"""The number of versions of the code whose results are kept."""
MIN_STORED_SECONDS = 5
"""The order of shorter files makes no difference, so their durations are not stored."""

_PARTIAL_COLLECTION_OPTIONS = ("file_or_dir", "ignore", "ignore_glob", "lf", "quick", "changed")
# With these options, a test of the same name checks something else.
_INCOMPATIBLE_OPTIONS = ("--search", "--seed", "--cases", "--case-variants", "--cov")
_INPUT_VARIABLES = ("NGHTTP2_SOURCE", "PREVIOUS_IMAGE", "STAGING_DOMAIN", "WINDOWS_PYTHON")
"""The environment variables that change what the tests check."""

Outcome = Literal["passed", "allowed skip", "skipped", "failed"]


class Result(NamedTuple):
    test: str
    outcome: Outcome
    seconds: float


def passed_tests(results: Sequence[Result]) -> set[str]:
    """Return the tests whose latest result is a pass or an allowed skip."""
    latest = {result.test: result.outcome for result in results}
    return {test for test, outcome in latest.items() if outcome in ("passed", "allowed skip")}


def is_complete(
    tiers: Iterable[Tier], tests: Mapping[Tier, Sequence[str]], passed: set[str]
) -> bool:
    """Return whether every test of these tiers has passed."""
    return all(tier in tests and passed.issuperset(tests[tier]) for tier in tiers)


def verdict(tests: Mapping[Tier, Sequence[str]], results: Sequence[Result]) -> str:
    """Say in one line whether every test has passed.

    Args:
        tests: All tests of each tier that has been started.
        results: The results of all runs, oldest first.
    """
    passed = passed_tests(results)
    counts = [
        f"{tier} {len(passed.intersection(tests[tier]))}/{len(tests[tier])}"
        if tier in tests
        else f"{tier} not run"
        for tier in TIERS
    ]
    subject = "Every test" if is_complete(TIERS, tests, passed) else "Not every test"
    line = f"{subject} has passed on this code: {', '.join(counts)}."
    latest = {result.test: result.outcome for result in results}
    if skips := list(latest.values()).count("allowed skip"):
        line += f" Allowed skips: {skips}."
    if flaky := passed & {result.test for result in results if result.outcome == "failed"}:
        line += f" Passed only after failing: {len(flaky)}."
    return line


def fingerprint(root: Path) -> str:
    """Hash the commit, the files that git does not ignore, and the tests' other inputs.

    The commit matters even if the files are the same, because the release tests build from it.

    Raises:
        pytest.UsageError: `root` is not a git checkout.
    """
    listing = _git(root, "ls-files", "-z", "--cached", "--others", "--exclude-standard")
    commit = _git(root, "rev-list", "--max-count=1", "--ignore-missing", "HEAD")
    variables = [os.environ.get(name) for name in _INPUT_VARIABLES]
    digest = hashlib.sha256(repr((commit, sys.version, variables)).encode())
    for name in sorted(set(listing.split(b"\0")) - {DURATIONS.encode()}):
        path = root / os.fsdecode(name)
        if path.is_file():
            is_executable = os.access(path, os.X_OK)
            content = hashlib.sha256(path.read_bytes()).digest()
            digest.update(b"%b\0%d%b" % (name, is_executable, content))
    return digest.hexdigest()[:16]


def _git(root: Path, *arguments: str) -> bytes:
    try:
        return subprocess.run(["git", *arguments], cwd=root, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        raise pytest.UsageError(f"--resume needs git and a git checkout: {error}") from error


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--resume",
        action="store_true",
        help="record the results, and leave out the files that have already passed on this code",
    )
    parser.addoption(
        "--require-all-tiers",
        action="store_true",
        help="fail unless --resume has recorded a pass for every test of every tier",
    )
    parser.addoption(
        "--store-durations",
        action="store_true",
        help=f"update {DURATIONS} from the results that --resume has recorded",
    )


def pytest_configure(config: pytest.Config) -> None:
    if not config.getoption("resume"):
        for option in ("--require-all-tiers", "--store-durations"):
            if config.getoption(option):
                raise pytest.UsageError(f"{option} needs --resume")
        return
    for option in _INCOMPATIBLE_OPTIONS:
        if config.getoption(option, None):
            raise pytest.UsageError(f"--resume cannot be combined with {option}")
    recorder = Recorder(config)
    config.pluginmanager.register(recorder)
    config.pluginmanager.register(Selector(recorder.folder, recorder.passed_earlier))


class Selector:
    """Lists the tests of each tier, and deselects the files that have passed."""

    def __init__(self, folder: Path, passed: set[str]) -> None:
        self._folder = folder
        self._passed = passed
        self._collected_every_file = True

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self._collected_every_file = False

    # The wrapper sees the tests both before and after the other plugins select from them.
    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(
        self, config: pytest.Config, items: list[pytest.Item]
    ) -> Generator[None]:
        is_partial = any(config.getoption(name, None) for name in _PARTIAL_COLLECTION_OPTIONS)
        if self._collected_every_file and not is_partial:
            for tier in selected_tiers(config):
                tests = [item.nodeid for item in items if tier_of(item) == tier]
                (self._folder / f"{tier}.json").write_text(json.dumps(tests))
        yield
        # An unfinished file starts again, because its tests can build on each other.
        unfinished = {item.path for item in items if item.nodeid not in self._passed}
        keep_only(config, items, [item for item in items if item.path in unfinished])


class Recorder:
    """Logs each result as it arrives in the main process, and prints the verdict."""

    def __init__(self, config: pytest.Config) -> None:
        self._root = config.rootpath
        self.folder = self._root / ".pytest_cache" / "results" / fingerprint(self._root)
        self.folder.mkdir(parents=True, exist_ok=True)
        self._log = self.folder / f"{time.time_ns()}.jsonl"
        self._log.touch()
        for old in sorted(self.folder.parent.iterdir(), key=os.path.getmtime)[:-MAX_VERSIONS]:
            shutil.rmtree(old)
        self.passed_earlier = passed_tests(self._results())
        self._reports: dict[str, list[pytest.TestReport]] = defaultdict(list)
        self._verdict = ""

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        reports = self._reports[report.nodeid]
        reports.append(report)
        # A failure is logged at once, because a worker that crashes reports no teardown.
        if report.when == "teardown" or report.failed:
            seconds = sum(phase.duration for phase in reports)
            with self._log.open("a") as log:
                print(json.dumps(Result(report.nodeid, _outcome(reports), seconds)), file=log)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if fingerprint(self._root) != self.folder.name:
            self._log.unlink()
            self._verdict = "The code changed during this run, so its results were not recorded."
            session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED
            return
        tests = self._tests()
        results = self._results()
        self._verdict = verdict(tests, results)
        passed = passed_tests(results)
        has_nothing_left = is_complete(selected_tiers(session.config), tests, passed)
        if has_nothing_left and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK
        if session.config.getoption("require_all_tiers") and not is_complete(TIERS, tests, passed):
            session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED
        if session.config.getoption("store_durations"):
            self._store_durations(tests, results)

    def pytest_unconfigure(self) -> None:
        print(self._verdict)

    def _tests(self) -> dict[Tier, list[str]]:
        paths = {tier: self.folder / f"{tier}.json" for tier in TIERS}
        return {tier: json.loads(path.read_text()) for tier, path in paths.items() if path.exists()}

    def _results(self) -> list[Result]:
        results = []
        for log in sorted(self.folder.glob("*.jsonl")):
            for line in log.read_text().splitlines():
                with contextlib.suppress(ValueError):  # the last line of a run that was killed
                    results.append(Result(*json.loads(line)))
        return results

    def _store_durations(
        self, tests: Mapping[Tier, Sequence[str]], results: Sequence[Result]
    ) -> None:
        """Replace the durations of each tier that has run to its end."""
        durations = read_durations(self._root)
        measured = {result.test: result.seconds for result in results}
        for tier, names in tests.items():
            if not all(name in measured for name in names):
                continue
            totals: dict[str, float] = defaultdict(float)
            for name in names:
                totals[file_of(name)] += measured[name]
            durations[tier] = {
                file: round(total) for file, total in totals.items() if total >= MIN_STORED_SECONDS
            }
        (self._root / DURATIONS).write_text(json.dumps(durations, indent=2, sort_keys=True) + "\n")


def _outcome(reports: Sequence[pytest.TestReport]) -> Outcome:
    """Combine the reports of a test's setup, call and teardown."""
    if any(report.failed for report in reports):
        return "failed"
    if any(map(is_unexpected_skip, reports)):
        return "skipped"
    if any(report.skipped for report in reports):
        return "allowed skip"
    return "passed" if any(report.when == "call" for report in reports) else "skipped"
