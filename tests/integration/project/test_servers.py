"""Tests that the test servers start, freeze, restart and clean up after themselves."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import nats
import pytest

from tests.support.paths import REPO
from tests.support.processes.servers import WAIT_TIMEOUT, Nats, Valkey, alive, find_binary


async def test_nats_starts_and_stops() -> None:
    """A real nats-server runs on a free loopback port until the block exits."""
    async with Nats("max_payload: 4096") as server:
        client = await nats.connect(server.url)
        assert client.max_payload == 4096
        await client.close()
        pid, folder = server.pid, server.folder
    assert not alive(pid)
    assert not folder.exists()


def test_a_killed_server_comes_back_on_its_port() -> None:
    """kill() and start() keep the port; freeze() leaves it open and silent."""
    with Nats() as server:
        port = server.port
        server.kill()
        assert not server.running
        server.start()
        assert server.port == port
        server.freeze()
        assert not server.ready()
        server.thaw()
        assert server.ready()


def test_valkey_answers_and_comes_back_empty() -> None:
    """Valkey persists nothing, so it is empty after kill() and start()."""
    with Valkey() as server:
        assert server.request("SET", "a", "b") == "+OK\r\n"
        assert server.request("GET", "a") == "$1\r\nb\r\n"
        server.kill()
        server.start()
        assert server.request("GET", "a") == "$-1\r\n"
        pid = server.pid
    assert not alive(pid)


def test_a_startup_failure_includes_the_log() -> None:
    with pytest.raises(RuntimeError, match="Parse error"), Nats("nonsense: {"):
        pass


def test_a_missing_binary_names_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    with pytest.raises(FileNotFoundError, match="SMARTGW_NO_SUCH"):
        find_binary("no-such-server", "SMARTGW_NO_SUCH")


@pytest.mark.skipif(sys.platform != "linux", reason="PR_SET_PDEATHSIG is Linux's")
def test_a_server_dies_with_its_parent(tmp_path: Path) -> None:
    """No process is left behind, even after SIGKILL."""
    code = "from tests.support.processes.servers import Nats; print(Nats().start().pid, flush=True)"
    root = REPO
    with subprocess.Popen(
        [sys.executable, "-c", f"{code}; import time; time.sleep(60)"],
        cwd=root,
        env=os.environ | {"TMPDIR": str(tmp_path)},
        stdout=subprocess.PIPE,
    ) as parent:
        assert parent.stdout is not None
        pid = int(parent.stdout.readline())
        assert alive(pid)
        parent.send_signal(signal.SIGKILL)
    deadline = time.monotonic() + WAIT_TIMEOUT
    while alive(pid):
        if time.monotonic() > deadline:
            os.kill(pid, signal.SIGKILL)
            pytest.fail("the server outlived its parent")
        time.sleep(0.02)
