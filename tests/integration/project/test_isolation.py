"""Tests find nothing of the caller's setup, leave nothing behind, and end at their timeout."""

import os
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from smartgw.base.os.scratch import ENDPOINT_FILE, ScratchFolder
from smartgw_hosts.files import write_atomic
from tests.support.demo.running_demo import plant_demo
from tests.support.paths import REPO
from tests.support.processes.servers import free_port
from tests.support.startup.sitecustomize import ROOT_VARIABLE, SYSTEM_PATHS

PROBE = """
import os
from pathlib import Path
from smartgw.cli.main import make_parser
from smartgw.client import client, local_gateway
from smartgw_hosts import system

assert client.select_gateway(make_parser().parse_args(["hosts"])).address == "127.0.0.1:1"
assert local_gateway.SYSTEM_DIRECTORY.is_relative_to(os.environ["TMPDIR"])
assert "KUBECONFIG" not in os.environ
assert not Path("~/.kube/config").expanduser().exists()
assert not system.config_directory().exists()
assert Path("~/.config/pip/pip.conf").expanduser().read_text() == "the caller's"
system.state_directory().mkdir(parents=True, exist_ok=True)
"""

PROBING_TESTS = f"""
import subprocess, sys

def test_in_process():
    exec({PROBE!r})

def test_in_a_subprocess():
    subprocess.run([sys.executable, "-c", {PROBE!r}], check=True)
"""

HANGING_TESTS = """
import asyncio, contextlib, time
import pytest, uvloop
from tests.support.plugins import timeouts

@pytest.fixture
def stuck_teardown():
    yield
    time.sleep(600)

def test_event_loop():
    with pytest.raises(SystemExit):
        uvloop.run(asyncio.sleep(600))

def test_teardown(stuck_teardown):
    assert False

def test_unstoppable():
    timeouts.GRACE_SECONDS = 0.1
    while True:
        with contextlib.suppress(BaseException):
            time.sleep(600)
"""


def run_pytest(folder: Path, source: str, *options: str, **env: str) -> tuple[int, str]:
    """Run tests from `folder`, in an environment that is not isolated yet."""
    (folder / "test_inner.py").write_text(source)
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-v", *options],
        cwd=folder,
        env={
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(REPO),
            "PYTHONPYCACHEPREFIX": sys.pycache_prefix or "",
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            **env,
        },
        capture_output=True,
        text=True,
        timeout=120,
    )
    return result.returncode, result.stdout + result.stderr


@pytest.mark.extended
def test_the_callers_setup_is_neither_found_nor_changed(tmp_path: Path) -> None:
    home, temporary = tmp_path / "home", tmp_path / "tmp"
    temporary.mkdir()
    for name in (".kube/config", ".config/smartgw/contexts.json", ".config/pip/pip.conf"):
        (home / name).parent.mkdir(parents=True)
        (home / name).write_text("the caller's")
    before = set(home.rglob("*"))
    plant_demo(tmp_path, "127.0.0.1:9")
    (tmp_path / "conftest.py").write_text(
        "from tests.support.isolation import isolate\n"
        "isolate()\n"
        "pytest_plugins = ['tests.support.plugins.fixtures']\n"
    )
    with ScratchFolder(temporary) as gateway:
        write_atomic(gateway.path / ENDPOINT_FILE, "127.0.0.1:8 installation")
        code, output = run_pytest(
            tmp_path,
            PROBING_TESTS,
            f"--basetemp={tmp_path / 'base'}",
            HOME=str(home),
            TMPDIR=str(temporary),
            XDG_STATE_HOME=str(home / "state"),
            KUBECONFIG=str(home / ".kube/config"),
            SMARTGW_ENDPOINT="127.0.0.1:7",
        )
    assert code == 0, output
    assert set(home.rglob("*")) == before
    assert list(temporary.iterdir()) == []


@pytest.mark.parametrize("module", SYSTEM_PATHS)
def test_system_paths_are_redirected(module: str) -> None:
    for name in SYSTEM_PATHS[module]:
        assert getattr(import_module(module), name).is_relative_to(os.environ[ROOT_VARIABLE])


@pytest.mark.extended
def test_hanging_tests_end(tmp_path: Path) -> None:
    plugins = ("-p", "pytest_timeout", "-p", "tests.support.plugins.timeouts")
    code, output = run_pytest(tmp_path, HANGING_TESTS, *plugins, "--timeout=0.5")
    assert code == 1
    assert "test_event_loop FAILED" in output
    assert "test_teardown ERROR" in output
    assert "in test_unstoppable" in output  # the stack at which the process was ended


def test_another_test_process_does_not_get_a_reserved_port() -> None:
    reserved = free_port()
    script = f"""
from tests.support import isolation
isolation.isolate()
from tests.support.processes import servers
servers._PORTS = iter(range({reserved}, 65_536))
print(servers.free_port())
"""
    assert int(subprocess.check_output([sys.executable, "-c", script], cwd=REPO)) > reserved
