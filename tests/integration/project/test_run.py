"""12.6: tests for `./run` and the lock files that it installs from."""

import importlib.metadata
import os
import re
import runpy
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.lock_files import pins
from tests.support.paths import REPO

LOCKS = ("requirements.lock", "requirements-dev.lock")


@pytest.mark.parametrize("lock", LOCKS)
def test_a_lock_holds_hashes_and_no_addresses(lock: str) -> None:
    """Layout: a lock file pins every package by hash and contains no index URL."""
    text = (REPO / lock).read_text()
    assert "://" not in text
    assert not re.search(r"^\s*--(?!hash=sha256:[0-9a-f]{64}( \\)?$)", text, re.MULTILINE)
    assert pins(lock)


def test_the_locks_hold_what_the_project_needs() -> None:
    """12.6: the runtime lock covers the gateway and its servers. The dev lock covers everything."""
    project = tomllib.loads((REPO / "pyproject.toml").read_text())

    def names(*extras: str) -> set[str]:
        found = [*project["project"]["dependencies"], *project["build-system"]["requires"]]
        for extra in extras:
            found += project["project"]["optional-dependencies"][extra]
        # Lock files use normalized names (PEP 503), such as backports-zstd for backports.zstd.
        read = (re.split(r"[<>=\[]", each)[0].lower().replace(".", "-") for each in found)
        return set(read) - {"smart-gateway"}

    runtime, development = (pins(lock) for lock in LOCKS)
    assert names("gateway", "embedded") <= runtime.keys()
    assert names("gateway", "embedded", "native", "dev") <= development.keys()
    assert runtime.items() <= development.items()
    assert not (names("native", "dev") - names("gateway", "embedded")) & runtime.keys()


def test_the_lock_holds_all_that_its_packages_need() -> None:
    """12.6: installers use only the lock file, so it must be complete.

    The test relies on the development lock being installed.
    """
    locked = pins("requirements-dev.lock")
    missing = []
    waiting = [(name, "") for name in locked]
    seen = set(waiting)
    while waiting:
        name, extra = waiting.pop()
        try:
            needs = importlib.metadata.requires(name) or ()
        except importlib.metadata.PackageNotFoundError:
            continue  # applies to another platform or Python version
        for line in needs:
            need = Requirement(line)
            if need.marker and not need.marker.evaluate({"extra": extra}):
                continue
            found = canonicalize_name(need.name)
            if found not in locked or locked[found].split()[0] not in need.specifier:
                missing.append(f"{name} needs {line}")
            asked = {(found, each) for each in ("", *need.extras)} - seen
            seen |= asked
            waiting += asked
    assert missing == []


def make(folder: Path, lock: str) -> None:
    """Make `run` in `folder` treat this Python as an environment with the lock's packages."""
    for name in ("run", "pyproject.toml", *LOCKS):
        shutil.copy(REPO / name, folder)
    (folder / "smartgw/commands").mkdir(parents=True)
    shutil.copy(REPO / "smartgw/commands/main.py", folder / "smartgw/commands")
    (folder / ".venv/bin").mkdir(parents=True)
    (folder / ".venv/bin/python").symlink_to(sys.executable)
    made = runpy.run_path(str(folder / "run"))
    Path(made["stamp"](lock)).write_text(made["fingerprint"](lock))


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """Return a directory that contains `run` and a complete environment."""
    make(tmp_path, "requirements-dev.lock")
    return tmp_path


def run(checkout: Path, *argv: str) -> subprocess.CompletedProcess[str]:
    """Call `./run` with this Python and with PYTHONDONTWRITEBYTECODE set."""
    environment = os.environ | {"PYTHONDONTWRITEBYTECODE": "1"}
    environment.pop("PYTHONPYCACHEPREFIX", None)  # set by the `./run` that started this test
    return subprocess.run(
        [sys.executable, "run", *argv],
        cwd=checkout,
        capture_output=True,
        text=True,
        timeout=90,
        env=environment,
    )


def test_other_commands_run_inside_the_environment(checkout: Path) -> None:
    """12.6: other commands run inside the environment, and their exit code is passed on."""
    program = "import os, sys; print(os.environ['VIRTUAL_ENV']); sys.exit(7)"
    done = run(checkout, "python", "-c", program)
    assert done.returncode == 7
    assert done.stdout.strip() == str(checkout / ".venv")
    assert done.stderr == ""


@pytest.mark.parametrize(
    ("argv", "installs"),
    [
        (["smartgw", "--version"], False),
        (["demo", "--help"], False),
        (["smartgw", "compile", "--check"], True),
        (["python", "-c", ""], True),
        (["lint"], True),
    ],
)
def test_only_development_installs_its_tools(
    tmp_path: Path, argv: list[str], installs: bool
) -> None:
    """12.6: the demo and `smartgw` install only the runtime dependencies."""
    make(tmp_path, "requirements.lock")
    # This environment cannot install anything, so any attempt is detected.
    (tmp_path / ".venv/bin/python").unlink()
    (tmp_path / ".venv/bin/python").write_text("#!/bin/sh\nexit 0\n")
    (tmp_path / ".venv/bin/smartgw").write_text("#!/bin/sh\necho served\n")
    for program in ("python", "smartgw"):
        (tmp_path / ".venv/bin" / program).chmod(0o755)
    done = run(tmp_path, *argv)
    assert ("installing development tools" in done.stderr) is installs
    assert installs or done.stdout == "served\n"


def test_bytecode_is_kept_inside_the_environment(checkout: Path) -> None:
    """Layout: bytecode is cached, but never in a source directory."""
    (checkout / "imported.py").touch()
    done = run(checkout, "python", "-c", "import imported; print(imported.__cached__)")
    assert Path(done.stdout.strip()).is_relative_to(checkout / ".venv")
    assert Path(done.stdout.strip()).exists()
    assert not (checkout / "__pycache__").exists()


def test_a_command_that_is_none(checkout: Path) -> None:
    """12.6: a misspelled command gets a one-line error."""
    done = run(checkout, "no-such-command")
    assert done.returncode == 127
    assert "no-such-command" in done.stderr
    assert done.stderr.count("\n") == 1


@pytest.mark.parametrize(
    ("typed", "meant"),
    [("dmeo", "demo"), ("tests", "test"), ("smartgv", "smartgw"), ("status", "smartgw status")],
)
def test_a_slip_installs_nothing(tmp_path: Path, typed: str, meant: str) -> None:
    """12.6, 17.23: the closest command is suggested immediately, before any installation."""
    make(tmp_path, "requirements.lock")
    done = run(tmp_path, typed)
    said = f"run: there is no command {typed}; did you mean ./run {meant}?\n"
    assert (done.returncode, done.stderr) == (127, said)


def test_help_needs_no_environment(tmp_path: Path) -> None:
    """12.6: help is printed immediately, and a missing command is a usage error."""
    shutil.copy(REPO / "run", tmp_path)
    assert run(tmp_path, "--help").stdout.startswith("usage: ./run COMMAND")
    assert run(tmp_path).returncode == run(tmp_path, "").returncode == 2
    assert not (tmp_path / ".venv").exists()


def test_an_older_python_is_told_what_is_needed() -> None:
    """Layout: an older Python can parse `run` far enough to say that 3.11 is required."""
    program = (
        "import runpy, sys\nsys.version_info = (3, 9, 2); sys.version = '3.9.2 (main)'\n"
        "runpy.run_path('run', run_name='__main__')"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=REPO, capture_output=True, text=True, timeout=30
    )
    assert done.returncode == 1
    assert "needs Python 3.11 or newer, this is 3.9.2" in done.stderr
