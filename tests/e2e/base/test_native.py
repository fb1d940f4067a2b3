"""The compiled data path is used only when it matches the source, and status reports it."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from smartgw.base.build import compiler, native
from smartgw.cli.main import main
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.machine.supervisor.native import native_environment
from tests.support.gateways.gateway import Cluster, wait_until
from tests.support.processes.servers import free_port

needs_compiler = pytest.mark.needs("cc")
# Compiling takes over a minute, unless `smartgw compile` has already run, as it has in CI.
needs_compiled = needs_compiler if native.build_dir().is_dir() else pytest.mark.slow


def _run(*arguments: str, **env: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *arguments],
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, **env},
    )


@pytest.mark.parametrize("variable", ["CC", "LDFLAGS"])
def test_variable_with_unclosed_quote_is_reported(
    variable: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error is reported up front, without a traceback."""
    monkeypatch.setenv(variable, "-DNAME=it's")
    with pytest.raises(compiler.CompileError, match=f"cannot parse {variable} "):
        compiler.build(tmp_path / "out")


def test_every_compiled_module_exists() -> None:
    """`smartgw compile` lists only existing project modules, without duplicates."""
    missing = [str(path) for path in native.sources().values() if not path.is_file()]
    assert not missing
    assert len(set(native.MODULES)) == len(native.MODULES)


def test_source_change_invalidates_compiled_code(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Compiled code is used only if it was built from the current source."""
    before = native.build_dir()
    changed = tmp_path / "proxy.py"
    changed.write_text("# another text\n")
    sources = {**native.sources(), "smartgw.proxy.proxy": changed}
    monkeypatch.setattr(native, "sources", lambda: sources)
    assert native.build_dir() != before
    assert not native.install()


def test_commands_report_a_background_build(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def reported(*command: str) -> object:
        main([*command, "--json"])
        return json.loads(capsys.readouterr().out)["compiled"]

    monkeypatch.setattr(native, "sources", dict)  # so that no build in the environment matches
    monkeypatch.delenv(native.VARIABLE, raising=False)
    monkeypatch.setenv("SMARTGW_DIR", str(tmp_path))
    assert reported("version") is reported("compile", "--check") is False
    location = native_environment(MachineDirectory(tmp_path))[native.VARIABLE]
    native.build_dir(location).mkdir(parents=True)
    assert reported("version") is reported("compile", "--check") is True
    monkeypatch.setenv(native.VARIABLE, "off")
    assert reported("version") is False


@needs_compiled
@needs_compiler
def test_compiled_data_path_is_built_and_used() -> None:
    """After `smartgw compile`, every listed module is loaded in compiled form."""
    compilation = _run("-m", "smartgw", "compile")
    assert compilation.returncode == 0, compilation.stderr
    script = (
        "from smartgw.base.build import native; assert native.install()\n"
        "import importlib\n"
        "for name in native.MODULES: print(importlib.import_module(name).__file__)"
    )
    files = _run("-c", script)
    assert files.returncode == 0, files.stderr
    assert len(files.stdout.splitlines()) == len(native.MODULES)
    assert all(line.endswith(".so") for line in files.stdout.splitlines())


_SEND_TO_WORKER_SCRIPT = """
from smartgw.base.build import native; assert native.install()
from smartgw.proxy.auth.api_keys import ApiKey

from smartgw.features.apps.access_config import read_access_config
from smartgw.proxy.worker.channel import FrameDecoder, encode
from smartgw.routing.access_config import UnitBudgets
from smartgw.routing.app_config import AppConfig

callers = [{"issuer": "staff", "role": "reader"}]
catalog = {"models": {"small": [{"id": "one", "app": "shop"}]}}
sent = {
    "policy": AppConfig(access=read_access_config({"callers": callers, "catalog": catalog})),
    "key": ApiKey("key", "digest", (), budget=UnitBudgets(day=5)),
}
assert FrameDecoder().feed(encode(sent)) == [sent]
"""


@needs_compiled
@needs_compiler
def test_access_configs_and_budgets_reach_a_compiled_worker() -> None:
    """Plain `pickle` cannot restore an instance of a frozen compiled class."""
    assert _run("-m", "smartgw", "compile").returncode == 0
    result = _run("-c", _SEND_TO_WORKER_SCRIPT)
    assert result.returncode == 0, result.stderr


@needs_compiled
@needs_compiler
@pytest.mark.parametrize(("switch", "compiled"), [("", True), ("off", False)])
def test_status_reports_whether_code_is_compiled(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, switch: str, compiled: bool
) -> None:
    """Status shows which build is running, and SMARTGW_NATIVE=off selects Python."""
    monkeypatch.setenv("SMARTGW_NATIVE", switch)
    assert _run("-m", "smartgw", "compile").returncode == 0
    gateway = cluster.gateway()
    try:
        endpoint = f"127.0.0.1:{gateway.internal_port}"
        status = _run("-m", "smartgw", "status", "--json", "--endpoint", endpoint)
        assert json.loads(status.stdout)["gateways"][0]["status"]["gateway"]["compiled"] is compiled
    finally:
        gateway.stop()


@pytest.mark.skipif(sys.platform != "linux", reason="only reported on Linux")
def test_status_tells_a_public_gateway_how_to_use_compiled_code(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The problem names its fix, and the gateway stays ready."""
    monkeypatch.setenv("SMARTGW_NATIVE", "off")
    listen = {"edge": [f"0.0.0.0:{free_port()}"], "edge_networks": ["127.0.0.0/8"]}
    gateway = cluster.gateway({"listen": listen})
    try:
        wait_until(lambda: "not_compiled" in gateway.problems())
        assert gateway.internal("/readyz")[0] == 200
        status = _run("-m", "smartgw", "status", "--endpoint", f"127.0.0.1:{gateway.internal_port}")
        assert status.returncode == 0
        assert "Remove SMARTGW_NATIVE=off" in " ".join(status.stdout.split())
    finally:
        gateway.stop()
