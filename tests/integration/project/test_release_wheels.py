"""17.33: sdist and plain wheels. `tests/e2e/drills/wheels.py` tries the compiled ones."""

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from infra.release import artifacts
from smartgw.base.build import record
from tests.support.lock_files import pins
from tests.support.paths import REPO


def build(target: str, source: Path, out: Path, **env: str) -> Path:
    """Return the file that the build backend makes."""
    command = (sys.executable, "-m", "hatchling", "build", "-t", target, "-d", str(out))
    subprocess.run(command, cwd=source, env=os.environ | env, check=True)
    (file,) = out.iterdir()
    return file


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("sdist")
    return artifacts.unpack(build("sdist", REPO, folder), folder)


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build("wheel", REPO, tmp_path_factory.mktemp("wheel"))


def version(site: Path, *options: str) -> subprocess.CompletedProcess[str]:
    """Run `smartgw --version` of an unpacked wheel."""
    command = (sys.executable, "-m", "smartgw", "--version", *options)
    return subprocess.run(command, cwd=site, capture_output=True, text=True)


def test_clone_and_sdist_give_the_same_wheel(source: Path, wheel: Path, tmp_path: Path) -> None:
    """17.33: a clone compiles nothing, nor does an sdist without a compiler; the bytes agree."""
    assert wheel.name.endswith("-py3-none-any.whl")
    assert build("wheel", source, tmp_path, CC="no-compiler").read_bytes() == wheel.read_bytes()


def test_the_record_notices_each_change(wheel: Path, tmp_path: Path) -> None:
    """17.33: a wheel names the source of its clone, and each file that differs from it."""
    shutil.unpack_archive(wheel, tmp_path, "zip")
    told, clone = json.loads(version(tmp_path, "--verify", "--json").stdout), record.of_source()
    assert (told["source"], told["commit"] or "") == (clone.digest, clone.commit)
    assert told["differences"] == {}
    file = tmp_path / "smartgw/app.py"
    file.write_bytes(file.read_bytes()[:-1] + b" ")
    (tmp_path / "smartgw_dns/server.py").rename(tmp_path / "smartgw_dns/server.pyc")
    (tmp_path / "smartgw/watch").symlink_to(tmp_path / "smartgw_dns")
    done = version(tmp_path, "--verify")
    assert done.returncode == 1
    assert done.stdout.splitlines()[-4:] == [
        "changed smartgw/app.py",
        "added   smartgw/watch",
        "missing smartgw_dns/server.py",
        "added   smartgw_dns/server.pyc",
    ]
    assert record.of_source(tmp_path).commit == ""
    (tmp_path / record.RECORD).write_text("[]")
    assert "cannot be read" in version(tmp_path).stderr
    (tmp_path / record.RECORD).unlink()
    assert version(tmp_path, "--verify").returncode == 1


def test_the_sdk_is_small(source: Path, tmp_path: Path) -> None:
    """17.33: its wheel is below 256 KiB."""
    assert build("wheel", source / "hosts", tmp_path).stat().st_size < 256 * 1024


def test_all_parts_have_one_version() -> None:
    """17.33: and the SDK's wheel needs what the plain one needs."""
    whole, sdk = (
        tomllib.loads((folder / "pyproject.toml").read_text())["project"]
        for folder in (REPO, REPO / "hosts")
    )
    for key in ("version", "dependencies", "requires-python"):
        assert sdk[key] == whole[key], "hosts/pyproject.toml"
    assert sdk["optional-dependencies"]["tunnel"] == whole["optional-dependencies"]["tunnel"]
    for name in ("infra/helm/Chart.yaml", "infra/helm/values.yaml"):
        found = re.findall(
            r"(?m)^(?:version: |appVersion: |image: .+:)(.+)", (REPO / name).read_text()
        )
        assert set(found) == {whole["version"]}, name


def test_releases_are_built_by_the_tools_that_are_tested() -> None:
    """17.33: both lock files have the same compiler and build backend."""
    release, tested = pins("infra/release/requirements.lock"), pins("requirements-dev.lock")
    for tool in ("hatchling", "mypy", "setuptools"):
        assert release[tool] == tested[tool]


def test_the_requirements_are_for_every_python() -> None:
    """17.33: they have hashes, and the backports that this Python does not need, but no tools."""
    hashed = set(re.findall(r"(?m)^(\S+)==.+\n +--hash", artifacts.requirements(REPO)))
    assert {"async-timeout", "backports-zstd", "linkify-it-py", "valkey"} <= hashed
    assert not {"hatchling", "mypy", "pytest"} & hashed


def test_nobody_is_told_to_install_by_name(source: Path) -> None:
    """17.33: on a public index, the project's name may be anybody's."""
    by_name = re.compile(r"install (-\S+ )*['\"`]?smart[-_]gateway")
    texts = [*source.rglob("*.py"), *source.rglob("*.md")]
    assert [path.name for path in texts if by_name.search(path.read_text())] == []
