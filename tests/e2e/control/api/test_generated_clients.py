"""Clients that are generated with default options pass strict type checks, and work."""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.api import issuer
from tests.support.api.generated_client import generate_python_client
from tests.support.gateways.gateway import BASE_DOMAIN
from tests.support.gateways.tenant_gateways import Platform, run_platform
from tests.support.processes.third_party import npm_install

pytestmark = [pytest.mark.external, pytest.mark.timeout(900)]

CLIENTS = Path(__file__).parents[3] / "data/clients"


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with run_platform() as running:
        yield running


def run(folder: Path, *command: str | Path) -> None:
    subprocess.run(command, cwd=folder, check=True)


def test_python(platform: Platform, tmp_path: Path) -> None:
    python = tmp_path / "venv/bin/python"
    project = generate_python_client(tmp_path, "--url", f"{platform.url}/api/v3/openapi.json")
    # The generator only warns when it skips an operation. It cannot send the DNS media types.
    paths = platform.call_ok("GET", "openapi.json")["paths"]
    modules = {file.stem for file in project.glob("*/api/*/*.py")}
    skipped = {
        f"{method} {path}"
        for path, methods in paths.items()
        for method, operation in methods.items()
        if operation["operationId"] not in modules
    }
    assert skipped == {"post /dns-query", "put /api/v3/dns/zones/{zone}/file"}
    shutil.copy(CLIENTS / "calls.py.txt", project / "calls.py")
    run(project, sys.executable, "-m", "mypy", "--strict", "--python-executable", python, ".")
    run(project, python, "calls.py", platform.url, platform.gateway.operator_token())
    assert platform.gateway.request(f"python.{BASE_DOMAIN}", "/hello").body.strip() == b"python"


@pytest.mark.needs("node", "npm")
def test_typescript(platform: Platform, tmp_path: Path) -> None:
    shutil.copytree(CLIENTS, tmp_path, dirs_exist_ok=True)
    npm_install(tmp_path)
    run(
        tmp_path,
        "npx",
        "openapi-typescript",
        f"{platform.url}/api/v3/openapi.json",
        "-o",
        "api.d.ts",
    )
    run(tmp_path, "npx", "tsc", "--strict", "--module", "nodenext", "calls.ts")
    run(tmp_path, "node", "calls.js", platform.url, issuer.token())
    response = platform.gateway.request(f"typescript.{BASE_DOMAIN}", "/hello")
    assert response.body.strip() == b"typescript"
