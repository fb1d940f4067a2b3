"""Tests for the command that is suggested when an optional dependency is missing."""

import json
import shlex
import sys
from pathlib import Path

import pytest

from smartgw.base.build.extras import install_command
from smartgw.base.build.installer import BUNDLE

INSTALLER_COMMAND = "./install --role gateway (in a clone or a release)"


@pytest.fixture
def metadata(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the metadata folder of an installation that pip made from `tmp_path/my clone`."""
    source = tmp_path / "my clone"
    source.mkdir()
    folder = tmp_path / "smart_gateway-0.1.0.dist-info"
    folder.mkdir()
    (folder / "METADATA").write_text("Name: smart-gateway\nVersion: 0.1.0\n")
    (folder / "INSTALLER").write_text("pip\n")
    (folder / "direct_url.json").write_text(json.dumps({"url": source.as_uri(), "dir_info": {}}))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    return folder


def test_pip_is_given_the_path_that_it_installed_from(metadata: Path) -> None:
    target = f"{metadata.parent}/my clone[gateway,embedded]"
    command = shlex.split(install_command("gateway,embedded"))
    assert command == [sys.executable, "-m", "pip", "install", target]


def test_an_editable_installation_by_uv_stays_one(metadata: Path) -> None:
    origin = {"url": metadata.parent.as_uri(), "dir_info": {"editable": True}}
    (metadata / "direct_url.json").write_text(json.dumps(origin))
    (metadata / "INSTALLER").write_text("uv")
    target = f"{metadata.parent}[native]"
    command = shlex.split(install_command("native"))
    assert command == ["uv", "pip", "install", "--python", sys.executable, "-e", target]


def test_without_its_source_the_project_is_not_installed_by_name(metadata: Path) -> None:
    (metadata.parent / "my clone").rmdir()
    assert install_command("gateway") == INSTALLER_COMMAND
    (metadata / "direct_url.json").unlink()
    assert install_command("gateway") == INSTALLER_COMMAND


def test_the_installer_completes_its_own_environments(metadata: Path) -> None:
    (metadata.parent / BUNDLE).mkdir()
    assert install_command("gateway") == INSTALLER_COMMAND
    assert install_command("tunnel").startswith("./install --role host ")
