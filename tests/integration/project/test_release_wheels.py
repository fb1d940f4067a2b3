"""Tests the sdist and pure wheels. Compiled wheels are tested in tests/e2e/release."""

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest

from infra.release import artifacts
from smartgw.base.build import record
from tests.support.paths import REPO
from tests.support.project.lock_files import pins

pytestmark = pytest.mark.extended


def build(target: str, source: Path, out: Path, **env: str) -> Path:
    """Run the build backend and return the file that it produces."""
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


def test_install_guide_refers_to_files_in_the_sdist(source: Path) -> None:
    guide = artifacts.install_guide(source)
    paths = re.findall(r"`(docs/\S+)`", guide)
    assert "docs/start/production.md" in paths
    assert all((source / path).is_file() for path in paths)
    assert not re.search(r"\]\((?!#|https:)", guide)


def test_clone_and_sdist_give_the_same_wheel(source: Path, wheel: Path, tmp_path: Path) -> None:
    """Without compilation, a clone and an sdist produce byte-identical wheels."""
    assert wheel.name.endswith("-py3-none-any.whl")
    assert build("wheel", source, tmp_path, CC="no-compiler").read_bytes() == wheel.read_bytes()


def test_the_record_notices_each_change(wheel: Path, tmp_path: Path) -> None:
    """A wheel records its source and reports every file that differs from it."""
    shutil.unpack_archive(wheel, tmp_path, "zip")
    reported, clone = (
        json.loads(version(tmp_path, "--verify", "--json").stdout),
        record.from_source(),
    )
    assert (reported["source"], reported["commit"] or "") == (clone.digest, clone.commit)
    assert reported["differences"] == {}
    file = tmp_path / "smartgw/app.py"
    file.write_bytes(file.read_bytes()[:-1] + b" ")
    (tmp_path / "smartgw_dns/server.py").rename(tmp_path / "smartgw_dns/server.pyc")
    (tmp_path / "smartgw/watch").symlink_to(tmp_path / "smartgw_dns")
    result = version(tmp_path, "--verify")
    assert result.returncode == 1
    assert result.stdout.splitlines()[-4:] == [
        "changed smartgw/app.py",
        "added   smartgw/watch",
        "missing smartgw_dns/server.py",
        "added   smartgw_dns/server.pyc",
    ]
    assert record.from_source(tmp_path).commit == ""
    (tmp_path / record.RECORD).write_text("[]")
    assert "cannot be read" in version(tmp_path).stderr
    (tmp_path / record.RECORD).unlink()
    assert version(tmp_path, "--verify").returncode == 1


def test_the_sdk_is_small(source: Path, tmp_path: Path) -> None:
    """The SDK wheel is smaller than 256 KiB."""
    assert build("wheel", source / "hosts", tmp_path).stat().st_size < 256 * 1024


def test_the_sdk_has_every_module_that_it_imports(source, tmp_path):
    with zipfile.ZipFile(build("wheel", source / "hosts", tmp_path)) as wheel:
        files = {name: wheel.read(name).decode() for name in wheel.namelist()}
    modules = {
        re.sub(r"(/__init__)?\.py$", "", name).replace("/", ".") for name in files if ".py" in name
    }
    imported = re.findall(r"^ *from (smartgw\S*) import", "".join(files.values()), re.MULTILINE)
    assert "smartgw_hosts.agent" in imported
    assert set(imported) <= modules


def test_all_parts_have_one_version() -> None:
    """The SDK wheel also has the same dependencies as the pure wheel."""
    main_project, sdk = (
        tomllib.loads((folder / "pyproject.toml").read_text())["project"]
        for folder in (REPO, REPO / "hosts")
    )
    for key in ("version", "dependencies", "requires-python"):
        assert sdk[key] == main_project[key], "hosts/pyproject.toml"
    for extra, requirements in sdk["optional-dependencies"].items():
        # The SDK runs on the app's event loop.
        shared = [
            item
            for item in main_project["optional-dependencies"][extra]
            if not item.startswith("uvloop")
        ]
        assert requirements == shared
    for name in ("infra/helm/Chart.yaml", "infra/helm/values.yaml"):
        versions = re.findall(
            r"(?m)^(?:version: |appVersion: |image: .+:)(.+)", (REPO / name).read_text()
        )
        assert set(versions) == {main_project["version"]}, name


def test_releases_are_built_by_the_tools_that_are_tested() -> None:
    """Both lock files have the same compiler and build backend."""
    release, tested = pins("infra/release/requirements.lock"), pins("requirements-dev.lock")
    for tool in ("hatchling", "mypy", "setuptools"):
        assert release[tool] == tested[tool]


def test_the_requirements_have_hashes_but_no_development_tools() -> None:
    hashed = set(re.findall(r"(?m)^(\S+)==.+\n +--hash", "".join(artifacts.requirements(REPO))))
    assert {"shtab", "valkey", "hatchling"} <= hashed
    assert not {"ruff", "pytest"} & hashed


def test_docs_never_suggest_installing_by_name(source: Path) -> None:
    """The docs never install by name, which anyone could own on a public index."""
    by_name = re.compile(r"install (-\S+ )*['\"`]?smart[-_]gateway")
    texts = [*source.rglob("*.py"), *source.rglob("*.md")]
    assert [path.name for path in texts if by_name.search(path.read_text())] == []
