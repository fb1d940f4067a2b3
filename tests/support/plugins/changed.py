"""A pytest plugin whose option `--changed` runs the tests of the files that differ from main."""

import re
import subprocess
from collections.abc import Collection, Iterator
from pathlib import Path, PurePath

import pytest

from tests.support.plugins.tiers import LEVELS

_SEPARATE_PACKAGES = ("certs", "dns", "hosts")
_SELECTED = pytest.StashKey[set[Path]]()


def tests_of(changed: Collection[PurePath], sources: dict[PurePath, str]) -> set[PurePath]:
    """Return the test files that check these files, given the Python sources below `tests`."""
    found = set[PurePath]()
    for file in changed:
        folders = set(_folders_of(file))
        found |= {path for path in sources if path == file or path.parent in folders}
        if file.name == "conftest.py" or file.is_relative_to("tests/support/plugins"):
            top = file.parent if file.name == "conftest.py" else PurePath("tests")
            found |= {path for path in sources if path.is_relative_to(top)}
        found |= _users_of(file, sources, seen=set())
    return {path for path in found if path.name.startswith("test_")}


def _folders_of(file: PurePath) -> Iterator[PurePath]:
    """Yield the folders that mirror a source file, or that test a file of the repository."""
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
        for folder in (mirror.with_suffix(""), mirror.parent):
            yield PurePath("tests", level, folder)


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
    for command in ("diff --merge-base --name-only -z main", "ls-files -oz --exclude-standard"):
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
        config.stash[_SELECTED] = {root / path for path in tests_of(changed_files(root), sources)}


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    selected = config.stash.get(_SELECTED, None)
    if selected is None or not collection_path.match("test_*.py") or collection_path in selected:
        return None
    return True


def pytest_sessionfinish(session: pytest.Session) -> None:
    has_no_tests = session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED
    if has_no_tests and session.config.getoption("changed"):
        session.exitstatus = pytest.ExitCode.OK
