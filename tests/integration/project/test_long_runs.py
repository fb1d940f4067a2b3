"""How a long run orders its files, continues after an interruption and treats skips."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import REPO
from tests.support.plugins.ordering import DURATIONS, read_durations
from tests.support.plugins.skips import ALLOWED

HEADER = """
import os, pathlib, time, pytest
def note(event):
    with open("events", "a") as events:
        print(event, file=events)
is_broken = os.path.exists("broken")
"""
PLUGINS = ("tiers", "ordering", "skips", "results", "workers")


class Project:
    """A checkout whose tests note what they do, and fail while the file `broken` exists."""

    def __init__(self, pytester: pytest.Pytester) -> None:
        self._pytester = pytester
        self.root = pytester.path
        self.broken = self.root / "broken"

    def write(self, name: str, *lines: str) -> None:
        self._pytester.makepyfile(**{f"tests/{name}": HEADER + "\n".join(lines)})

    def run(self, *arguments: str) -> tuple[int, list[str], str]:
        """Return the exit code, the noted events and the last line of the output."""
        events = self.root / "events"
        events.write_text("")
        # A new process is slow to start, so only the tests that choose their workers use one.
        if "-n" in arguments:
            result = self._pytester.runpytest_subprocess("-p", "timeout", *arguments)
        else:
            result = self._pytester.runpytest_inprocess("-n", "0", *arguments)
        return result.ret, events.read_text().split(), result.outlines[-1]


@pytest.fixture
def project(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> Project:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTHONPATH", str(REPO), prepend=os.pathsep)
    plugins = " ".join(f"-p tests.support.plugins.{name}" for name in PLUGINS)
    pytester.makeini(
        f"[pytest]\nfilterwarnings = ignore::pytest.PytestWarning\naddopts = {plugins}"
    )
    (pytester.path / ".gitignore").write_text("/*\n!/tests\n__pycache__\n")
    subprocess.run(["git", "init", "-q"], check=True)
    return Project(pytester)


@pytest.mark.needs("git")
class TestRuns:
    def test_the_longest_file_starts_first(self, project: Project) -> None:
        for name in "abc":
            project.write(f"test_{name}", f"def test_it(): note('{name}')")
        durations = {"default": {"tests/test_b.py": 10, "tests/test_c.py": 20}}
        (project.root / DURATIONS).write_text(json.dumps(durations))
        assert project.run()[1] == ["c", "b", "a"]

    def test_only_files_with_time_limits_run_alone(self, project: Project) -> None:
        for name in "ab":
            project.write(
                f"test_{name}",
                "pytestmark = [pytest.mark.alone, pytest.mark.timeout(3)]",
                "def test_1(): note('enter'); time.sleep(0.2)",
                "def test_2(): time.sleep(0.2); note('leave')",
            )
        for name in "cd":
            project.write(
                f"test_{name}",
                "@pytest.mark.timeout(60)",
                "def test_it():",
                "    note('start')",
                "    while pathlib.Path('events').read_text().count('start') < 2: time.sleep(0.05)",
                "    time.sleep(3.5); note('end')",
            )
        code, events, _ = project.run("-n", "3")
        assert code == 0
        assert " ".join(events).count("enter leave") == 2
        assert "start start end end" in " ".join(events)

    @pytest.mark.parametrize("workers", ["0", "1"])
    def test_a_killed_run_continues(self, project: Project, workers: str) -> None:
        project.write("test_a", "def test_it(): note('a')")
        project.write(
            "test_b",
            "def test_1(): note('b1')",
            "def test_2(): os._exit(9) if is_broken else note('b2')",
        )
        options = ("--resume", "-n", workers)
        project.broken.touch()
        assert project.run(*options)[0] != 0
        project.broken.unlink()
        assert project.run(*options)[:2] == (0, ["b1", "b2"])
        assert project.run(*options)[:2] == (0, [])
        project.write("helper", "changed = True")
        assert project.run(*options)[:2] == (0, ["a", "b1", "b2"])

    def test_a_crash_fails_its_test_and_spares_the_other_files(self, project: Project) -> None:
        project.write("test_a", "def test_1(): os._exit(9)", "def test_2(): note('a')")
        project.write("test_b", "def test_it(): note('b')")
        code, events, summary = project.run("-n", "1")
        assert (code, events) == (1, ["b"])
        assert "1 failed, 1 passed" in summary

    @pytest.mark.parametrize(
        "source",
        [
            "def test_it(subtests):\n    with subtests.test(): assert False",
            "class Cycle:\n    def __del__(self): 1 / 0\n"
            "def test_it():\n    cycle = Cycle(); cycle.self = cycle",
        ],
        ids=["a subtest", "a finalizer"],
    )
    def test_a_worker_loses_no_failure(self, project: Project, source: str) -> None:
        project.write("test_a", source)
        assert (
            project.run("-n", "1", "-W", "error::pytest.PytestUnraisableExceptionWarning")[0] == 1
        )

    def test_a_worker_that_is_stopped_early_cleans_up(self, project: Project) -> None:
        project.write(
            "test_a",
            "@pytest.fixture(scope='module')",
            "def server(): note('start'); yield; note('stop')",
            "def test_1(server):",
            "    try: note('wait'); time.sleep(600)",
            "    except KeyboardInterrupt: pass",
            "def test_2(server): note('too late')",
        )
        project.write(
            "test_b",
            "def test_it():",
            "    while 'wait' not in pathlib.Path('events').read_text(): time.sleep(0.05)",
            "    assert False",
        )
        assert project.run("-n", "2", "-x")[:2] == (1, ["start", "wait", "stop"])

    def test_the_verdict_needs_every_test_of_every_tier(self, project: Project) -> None:
        project.write("test_a", "def test_1(): pass", "def test_2(): assert not is_broken")
        for tier in ("extended", "slow", "external"):
            project.write(f"test_{tier}", f"@pytest.mark.{tier}", "def test_it(): pass")
        assert project.run("--resume", "-k", "test_1")[2] == (
            "Not every test has passed on this code: "
            "default 1/2, extended 0/1, slow not run, external not run."
        )
        assert project.run("--resume", "--require-all-tiers", "-m", "slow")[0] == 1
        everything = ("--resume", "--require-all-tiers", "-m", "slow or external or not slow")
        project.broken.touch()
        assert project.run(*everything)[2].startswith("Not every test")
        project.broken.unlink()
        assert project.run(*everything)[2] == (
            "Every test has passed on this code: "
            "default 2/2, extended 1/1, slow 1/1, external 1/1. Passed only after failing: 1."
        )
        assert project.run(*everything)[0] == 0

    @pytest.mark.parametrize(
        "source",
        [
            "def test_it(): pytest.skip('no CRDs')",
            "def test_it(): pytest.xfail('known')",
            "pytest.skip('no CRDs', allow_module_level=True)",
        ],
    )
    def test_a_skip_is_not_a_pass(self, project: Project, source: str) -> None:
        project.write("test_a", "def test_it(): pass")
        project.write("test_b", source)
        code, _, verdict = project.run("--resume")
        assert code == 0
        assert "default 1/2" in verdict or "default not run" in verdict
        assert project.run("--resume", "--strict-skips")[0] in (1, 2)

    def test_a_listed_skip_is_allowed(self, project: Project) -> None:
        source = "def test_it(): pytest.skip('root reads every file')"
        project.write("unit/settings/test_config", source)
        code, _, verdict = project.run("--resume", "--strict-skips")
        assert code == 0
        assert verdict.endswith("Allowed skips: 1.")

    def test_a_run_counts_only_if_the_code_stays_the_same(self, project: Project) -> None:
        project.write("test_a", "def test_it(): note('a'); pathlib.Path('tests/new.py').touch()")
        code, _, verdict = project.run("--resume")
        assert code == 1
        assert verdict.startswith("The code changed during this run")
        (project.root / "tests/new.py").unlink()
        assert project.run("--resume")[1] == ["a"]


def test_the_durations_and_the_allowed_skips_name_existing_files() -> None:
    files = set(ALLOWED).union(*read_durations(REPO).values())
    assert [file for file in files if not Path(REPO, file).exists()] == []
