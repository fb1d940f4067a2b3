"""A pytest plugin whose option `--changed` runs the tests of the files that differ from main."""

import re
import subprocess
from collections.abc import Iterator
from itertools import islice
from pathlib import Path, PurePath

import pytest

from tests.support.plugins.tiers import LEVELS

_SEPARATE_PACKAGES = ("certs", "dns", "hosts")
_AFFECT_EVERYTHING = ("pyproject.toml", "requirements.lock", "requirements-dev.lock")
_DATA = PurePath("tests/data")
_SELECTED = pytest.StashKey[dict[PurePath, set[Path]]]()


def tests_of(file: PurePath, sources: dict[PurePath, str]) -> set[PurePath]:
    """Return the test files that check a file, given the Python sources below `tests`."""
    tests = {path for path in sources if path.name.startswith("test_")}
    if file.name in _AFFECT_EVERYTHING:
        return tests
    affected = {file, *_users_of(file, sources, seen=set())}
    if file.is_relative_to(_DATA) and file != _DATA:
        name = re.compile(rf"[\"/]{re.escape(file.relative_to(_DATA).parts[0])}[\"/]")
        for path in (path for path, text in sources.items() if name.search(text)):
            affected |= {path, *_users_of(path, sources, seen=set())}
    trees = {path.parent for path in affected if path.name == "conftest.py"}
    if file.is_relative_to("tests/support/plugins"):
        trees.add(PurePath("tests"))
    folders = set(_mirrors_of(file, {path.parent for path in tests}))
    return {
        path
        for path in tests
        if path in affected or path.parent in folders or not trees.isdisjoint(path.parents)
    }


def _mirrors_of(file: PurePath, folders: set[PurePath]) -> Iterator[PurePath]:
    """Yield, for each level, the nearest of these folders that mirrors a file outside `tests`."""
    top, *rest = file.parts
    if top == "tests":
        return
    if top == "smartgw":
        mirror = PurePath(*rest)
    elif top in _SEPARATE_PACKAGES and rest[0] == f"smartgw_{top}":
        mirror = PurePath(top, *rest[1:])
    else:
        mirror = PurePath("project", file.name)
    for level in LEVELS:
        nearest_first = (mirror.with_suffix(""), *mirror.parents)
        candidates = (PurePath("tests", level, folder) for folder in nearest_first)
        yield from islice(filter(folders.__contains__, candidates), 1)


def _users_of(file: PurePath, sources: dict[PurePath, str], seen: set[PurePath]) -> set[PurePath]:
    """Return the files that import a module. For the tests' own modules, follow those too."""
    if file.suffix != ".py":
        return set()
    parts = file.with_suffix("").parts
    *package, name = parts[1:] if parts[0] in _SEPARATE_PACKAGES else parts
    parent = re.escape(".".join(package))
    imports = re.compile(rf"{parent}(\.| import (\([^)]*|.*)\b){re.escape(name)}\b")
    users = {path for path, text in sources.items() if imports.search(text)} - seen
    seen |= users
    if parts[0] == "tests":
        for user in users:
            if not user.name.startswith("test_"):
                _users_of(user, sources, seen)
    return seen


def changed_files(root: Path) -> list[PurePath]:
    """Return the files that differ from where this branch left main, committed or not."""
    names = b""
    for command in (
        "diff --merge-base --name-only --no-renames -z main",
        "ls-files -oz --exclude-standard",
    ):
        try:
            git = ["git", *command.split()]
            names += subprocess.run(git, cwd=root, capture_output=True, check=True).stdout
        except (OSError, subprocess.CalledProcessError) as error:
            raise pytest.UsageError(f"--changed needs git and a branch main: {error}") from error
    return [PurePath(name.decode()) for name in names.split(b"\0") if name]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--changed",
        action="store_true",
        help="run only the tests of the files that differ from main",
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("changed"):
        root = config.rootpath
        sources = {
            PurePath(path.relative_to(root)): path.read_text()
            for path in root.glob("tests/**/*.py")
        }
        config.stash[_SELECTED] = {
            file: {root / path for path in tests_of(file, sources)} for file in changed_files(root)
        }


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if _SELECTED not in config.stash or not collection_path.match("test_*.py"):
        return None
    is_selected = any(collection_path in tests for tests in config.stash[_SELECTED].values())
    return None if is_selected else True


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    selected = terminalreporter.config.stash.get(_SELECTED, None)
    if selected == {}:
        terminalreporter.write_line("No file differs from main.")
    for file, tests in (selected or {}).items():
        if not tests:
            terminalreporter.write_line(f"--changed found no tests for {file}", yellow=True)


def pytest_sessionfinish(session: pytest.Session) -> None:
    has_no_tests = session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED
    if has_no_tests and session.config.getoption("changed"):
        session.exitstatus = pytest.ExitCode.OK
