"""Tests for `./run` and the lock files that it installs from."""

import ast
import importlib.metadata
import os
import re
import runpy
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import packaging
import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from smartgw.base.build.installer import _OLDEST_PYTHON, DIRECTORY_VARIABLE, PYTHON_ADVICE
from tests.support.paths import REPO
from tests.support.project.lock_files import pins

LOCKS = ("requirements.lock", "requirements-dev.lock")
OTHER_LOCKS = [str(path.relative_to(REPO)) for path in sorted(REPO.glob("infra/*/*.lock"))]
SITE_PACKAGES = f".venv/lib/python3.{sys.version_info.minor}/site-packages"


@pytest.mark.parametrize("lock", [*LOCKS, *OTHER_LOCKS])
def test_a_lock_holds_hashes_and_no_addresses(lock: str) -> None:
    """Layout: a lock file pins every package by hash and contains no index URL."""
    text = (REPO / lock).read_text()
    assert "://" not in text
    assert not re.search(r"^\s*--(?!hash=sha256:[0-9a-f]{64}( \\)?$)", text, re.MULTILINE)
    assert "infra/locks/update" in text, "that command must generate every lock file"
    assert pins(lock)


def requirements_of(lock: str) -> list[Requirement]:
    """Return a lock file's pins with their markers."""
    lines = re.findall(r"(?m)^(\S+==.+) \\$", (REPO / lock).read_text())
    return list(map(Requirement, lines))


def test_uv_sync_installs_the_development_lock() -> None:
    """Otherwise uv and `./run` undo each other's work. If this fails, run infra/locks/update."""
    project = tomllib.loads((REPO / "pyproject.toml").read_text())
    groups = project["dependency-groups"]
    assert "locked" in project["tool"]["uv"]["default-groups"]
    assert list(map(Requirement, groups["locked"])) == requirements_of("requirements-dev.lock")


def test_the_locks_hold_what_the_project_needs() -> None:
    """The runtime lock covers the gateway and its servers. The dev lock covers everything."""
    project = tomllib.loads((REPO / "pyproject.toml").read_text())
    lists = project["project"]["optional-dependencies"] | project["dependency-groups"]

    def names(*extras: str) -> set[str]:
        requirements = [*project["project"]["dependencies"], *project["build-system"]["requires"]]
        for extra in extras:
            requirements += lists[extra]
        # Lock files use normalized names (PEP 503), such as mypy-extensions for mypy_extensions.
        normalized = (
            re.split(r"[<>=\[]", item)[0].lower().replace(".", "-") for item in requirements
        )
        return set(normalized)

    runtime, development = (pins(lock) for lock in LOCKS)
    in_image = names("gateway", "embedded", "kubernetes")
    assert in_image <= runtime.keys()
    assert names("gateway", "embedded", "native", "dev") <= development.keys()
    assert runtime.items() <= development.items()
    assert not (names("native", "dev") - in_image) & runtime.keys()


def test_the_lock_includes_all_transitive_dependencies() -> None:
    """Installers use only the lock file, so it must be complete.

    The test relies on the development lock being installed.
    """
    locked = pins("requirements-dev.lock")
    missing = []
    pending = [(name, "") for name in locked]
    seen = set(pending)
    while pending:
        name, extra = pending.pop()
        try:
            dependencies = importlib.metadata.requires(name) or ()
        except importlib.metadata.PackageNotFoundError:
            continue  # applies to another platform or Python version
        for line in dependencies:
            requirement = Requirement(line)
            if requirement.marker and not requirement.marker.evaluate({"extra": extra}):
                continue
            requirements = canonicalize_name(requirement.name)
            if (
                requirements not in locked
                or locked[requirements].split()[0] not in requirement.specifier
            ):
                missing.append(f"{name} needs {line}")
            new_requirements = {(requirements, item) for item in ("", *requirement.extras)} - seen
            seen |= new_requirements
            pending += new_requirements
    assert missing == []


def fake_environment(folder: Path, lock: str) -> None:
    """Make `run` in `folder` treat this Python as an environment with the lock's packages."""
    for name in ("run", "pyproject.toml", *LOCKS):
        shutil.copy(REPO / name, folder)
    (folder / "smartgw/cli").mkdir(parents=True)
    shutil.copy(REPO / "smartgw/cli/main.py", folder / "smartgw/cli")
    (folder / ".venv/bin").mkdir(parents=True)
    (folder / ".venv/bin/python").symlink_to(sys.executable)
    write_script(folder / ".venv/bin/smartgw", "echo served")
    site = folder / SITE_PACKAGES
    (site / "smart_gateway-0.1.0.dist-info").mkdir(parents=True)
    (site / "_editable_impl_smart_gateway.pth").write_text(f"{folder}\n")
    (site / "packaging").symlink_to(Path(packaging.__file__).parent)
    for pin in requirements_of(lock):
        if pin.marker is None or pin.marker.evaluate():
            (version,) = pin.specifier
            (site / f"{pin.name.replace('-', '_')}-{version.version}.dist-info").mkdir()


def write_script(path: Path, line: str) -> None:
    path.unlink(missing_ok=True)
    path.write_text(f"#!/bin/sh\n{line}\n")
    path.chmod(0o755)


def record_installs(folder: Path) -> Path:
    """Replace the environment's Python with a script, and return the log of its pip commands."""
    log = folder / "pip.log"
    log.touch()
    write_script(folder / ".venv/bin/python", f'[ "$2" != pip ] || echo "$@" >> "{log}"')
    return log


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """Return a directory that contains `run` and a complete environment."""
    fake_environment(tmp_path, "requirements-dev.lock")
    return tmp_path


def run(checkout: Path, *argv: str) -> subprocess.CompletedProcess[str]:
    """Call `./run` with this Python and with PYTHONDONTWRITEBYTECODE set."""
    environment = os.environ | {"PYTHONDONTWRITEBYTECODE": "1", "RUN_WITHOUT_UV": "1"}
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
    """Other commands run inside the environment, and their exit code is passed on."""
    program = "import os, sys; print(os.environ['VIRTUAL_ENV']); sys.exit(7)"
    result = run(checkout, "python", "-c", program)
    assert result.returncode == 7
    assert result.stdout.strip() == str(checkout / ".venv")
    assert result.stderr == ""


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
    """The demo and `smartgw` install only the runtime dependencies."""
    fake_environment(tmp_path, "requirements.lock")
    record_installs(tmp_path)
    result = run(tmp_path, *argv)
    assert ("installing development tools" in result.stderr) is installs
    assert installs or result.stdout == "served\n"


@pytest.mark.extended
@pytest.mark.parametrize(
    ("change", "repair"),
    [
        ("rm -r pytest-*", "requirements-dev.lock"),
        ("mv pytest-* pytest-1.0.dist-info", "requirements-dev.lock"),
        ("rm -r cffi-*", "requirements-dev.lock"),  # its pin has a marker
        ("rm -r packaging*", "requirements-dev.lock"),
        ("rm -r smart_gateway-*", " -e "),
        ("rm *.pth", " -e "),  # as `pip install .` does
        ("echo /another/clone > _editable_impl_smart_gateway.pth", " -e "),
        ("rm ../../../bin/smartgw", " -e "),
        ("touch -t 200001010000 smart_gateway-*", " -e "),  # older than pyproject.toml
        ("mkdir ipython-9.0.dist-info", None),
    ],
)
def test_a_changed_environment_is_repaired(checkout: Path, change: str, repair: str | None) -> None:
    """Only the part that another tool changed is installed again, and additions are kept."""
    log = record_installs(checkout)
    assert run(checkout, "true").returncode == 0
    assert log.read_text() == ""
    subprocess.run(["sh", "-c", change], cwd=checkout / SITE_PACKAGES, check=True)
    assert run(checkout, "true").returncode == 0
    if repair:
        (command,) = log.read_text().splitlines()
        assert repair in command
    else:
        assert log.read_text() == ""


def test_bytecode_is_kept_inside_the_environment(checkout: Path) -> None:
    """Layout: bytecode is cached, but never in a source directory."""
    (checkout / "imported.py").touch()
    result = run(checkout, "python", "-c", "import imported; print(imported.__spec__.cached)")
    assert Path(result.stdout.strip()).is_relative_to(checkout / ".venv")
    assert Path(result.stdout.strip()).exists()
    assert not (checkout / "__pycache__").exists()


def test_an_unknown_command_is_reported(checkout: Path) -> None:
    """A misspelled command gets a one-line error."""
    result = run(checkout, "no-such-command")
    assert result.returncode == 127
    assert "no-such-command" in result.stderr
    assert result.stderr.count("\n") == 1


@pytest.mark.parametrize(
    ("typed", "suggestion"),
    [("dmeo", "demo"), ("tests", "test"), ("smartgv", "smartgw"), ("status", "smartgw status")],
)
def test_a_typo_installs_nothing(tmp_path: Path, typed: str, suggestion: str) -> None:
    """The closest command is suggested immediately, before any installation."""
    fake_environment(tmp_path, "requirements.lock")
    result = run(tmp_path, typed)
    expected = f"run: there is no command {typed}; did you mean ./run {suggestion}?\n"
    assert (result.returncode, result.stderr) == (127, expected)


def test_help_needs_no_environment(tmp_path: Path) -> None:
    """Help is printed immediately, and a missing command is a usage error."""
    shutil.copy(REPO / "run", tmp_path)
    assert run(tmp_path, "--help").stdout.startswith("usage: ./run COMMAND")
    assert run(tmp_path).returncode == run(tmp_path, "").returncode == 2
    assert not (tmp_path / ".venv").exists()


@pytest.mark.extended
@pytest.mark.parametrize("script", ["run", "install"])
def test_an_older_python_starts_a_newer_one_or_says_how(script: str, tmp_path: Path) -> None:
    program = (
        "import runpy, sys\nsys.version_info = (3, 14, 8)\n"
        f"runpy.run_path('{script}', run_name='__main__')"
    )
    shims, programs = tmp_path / "shims", tmp_path / "bin"
    shims.mkdir()
    programs.mkdir()

    def start() -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-c", program, "--help"]
        env = {"PATH": f"{shims}:{programs}", DIRECTORY_VARIABLE: str(tmp_path / "installed")}
        return subprocess.run(
            command, cwd=REPO, env=env, capture_output=True, text=True, timeout=30
        )

    (programs / "python3.14").symlink_to(sys.executable)
    (shims / "python3.15").symlink_to("/bin/false")
    result = start()
    assert result.returncode == 1
    assert "needs Python 3.15 or newer" in result.stderr
    assert PYTHON_ADVICE in result.stderr

    (programs / "python3.15").symlink_to(sys.executable)
    assert start().stdout.startswith("usage: ")


@pytest.mark.parametrize(
    "script",
    ["run", "install", "smartgw/base/build/installer.py", "smartgw/base/build/download.py"],
)
def test_python_3_8_can_parse_the_scripts_that_start_a_newer_one(script: str) -> None:
    ast.parse((REPO / script).read_text(), feature_version=(3, 8))


def test_the_scripts_require_the_projects_python() -> None:
    project = tomllib.loads((REPO / "pyproject.toml").read_text())["project"]
    for oldest in (runpy.run_path(str(REPO / "run"))["OLDEST_PYTHON"], _OLDEST_PYTHON):
        assert project["requires-python"] == f">={oldest[0]}.{oldest[1]}"
