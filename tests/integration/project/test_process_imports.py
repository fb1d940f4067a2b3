"""Each process loads only what it uses, unless visitors could wait for an import."""

import ast
import importlib.util
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from smartgw.base.lazy_imports import PACKAGES

CONTROL_PLANE = {"acme", "aiohttp.web", "dns", "prometheus_client", "smartgw.app"}
OPTIONAL = {"jwt", "lexicon", "opentelemetry", "publicsuffixlist", "yaml"}


def output_of(command: list[str], code: str) -> list[str]:
    """Run code in a process that has started as `smartgw COMMAND`. Return the printed words."""
    script = f"import sys; from smartgw.__main__ import main; {code}"
    return subprocess.check_output([sys.executable, "-c", script, *command], text=True).split()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("command", "code", "unwanted"),
    [
        (
            "host",
            "import smartgw.cli.host.main, smartgw_hosts.tunnel.agent",
            CONTROL_PLANE | {"aiohttp", "cryptography", "pydantic", "redis"},
        ),
        (
            "run",
            "from smartgw.machine.supervisor.main import STEPS; [create() for create in STEPS]",
            CONTROL_PLANE | {"aiohttp.client", "redis", "smartgw.features.apps.records", "tomlkit"},
        ),
        (
            "worker",
            "import smartgw.proxy.worker.main",
            CONTROL_PLANE | {"aiohttp", "redis"},
        ),
        (
            "serve",
            "from smartgw.base import lazy_imports; lazy_imports.install();"
            "import smartgw.app; smartgw.app.load_kinds()",
            {"acme", "aiohttp.client", "dns.resolver", "redis", "tomlkit"},
        ),
        (
            "backup",
            "from smartgw.cli import backup, restore; backup.prepare_for_records()",
            {"acme", "aiohttp", "cryptography", "redis", "smartgw.app", "smartgw.control.core"},
        ),
    ],
    ids=["host", "supervisor", "worker", "control process", "backup"],
)
def test_unused_libraries_are_not_imported(command: str, code: str, unwanted: set[str]) -> None:
    loaded = output_of([command], f"{code}; print(*sys.modules)")
    assert not (unwanted | OPTIONAL).intersection(loaded)


def test_a_command_that_calls_the_api_loads_little() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        endpoint = f"127.0.0.1:{listener.getsockname()[1]}"
        listener.shutdown(socket.SHUT_RD)  # it keeps the port, and refuses connections
        command = ["apps", "list", "--endpoint", endpoint, "--token", "none"]
        loaded = output_of(command, "main(); print(*sys.modules)")
    assert "http.client" in loaded
    assert not {"asyncio", "nacl", "pydantic"}.intersection(loaded)


@pytest.mark.parametrize(
    ("command", "is_deferred"),
    [("apps", True), ("host", False), ("serve", False), ("worker", False), ("version", False)],
)
def test_which_commands_defer_imports(command: str, is_deferred: bool) -> None:
    code = "import smartgw.base.build.compiler; print('importlib.metadata' not in sys.modules)"
    assert output_of([command], code) == [str(is_deferred)]


@pytest.mark.parametrize("package", PACKAGES)
def test_no_lazy_package_exports_the_name_of_a_submodule(package: str) -> None:
    """After `lazy from .sign import sign`, loading the submodule would replace the function."""
    spec = importlib.util.find_spec(package)
    assert spec is not None
    clashes = [
        f"{path}: {alias.name}"
        for path in Path(str(spec.origin)).parent.rglob("__init__.py")
        for node in ast.parse(path.read_bytes()).body
        if isinstance(node, ast.ImportFrom) and node.module
        for alias in node.names
        if node.module.rpartition(".")[2] == (alias.asname or alias.name)
        and path.with_name(f"{alias.asname or alias.name}.py").exists()
    ]
    assert clashes == []
