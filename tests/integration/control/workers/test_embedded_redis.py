"""Tests for the embedded Valkey server that a multi-worker gateway starts (contract 6.6)."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import uvloop

from smartgw.control.workers.embedded_valkey import EmbeddedValkey, find_valkey
from smartgw.proxy.limits.redis_discovery import RedisAddress, RedisTarget
from tests.support.gateway import wait_until
from tests.support.servers import alive
from tests.support.shared_counters import counters_client
from tests.support.state_stores import until


def valkey_executable() -> str:
    executable = find_valkey()
    assert executable is not None
    return executable


def test_the_server_starts_restarts_and_stops() -> None:
    """6.6: embedded Redis uses a private socket, restarts on a crash and stops on shutdown."""

    async def run() -> None:
        store = EmbeddedValkey(valkey_executable())
        await store.start()
        try:
            path = Path(store.url.removeprefix("unix://"))
            assert path.parent.stat().st_mode & 0o777 == 0o700
            async with counters_client(
                RedisTarget("standalone", (RedisAddress(path=str(path)),))
            ) as client:
                client.submit("app x 1")
                assert (await client.take_verdicts(1))[0][0] == 0
                first_pid = store.pid
                assert first_pid is not None
                os.kill(first_pid, signal.SIGKILL)
                await until(lambda: not client.up)
                await until(lambda: client.up)
                assert store.pid not in (None, first_pid)
            last_pid = store.pid
            assert last_pid is not None
        finally:
            await store.stop()
        assert not alive(last_pid)
        assert not path.parent.exists()

    # Use uvloop as the gateway does, because it spawns processes differently from asyncio.
    uvloop.run(run())


def test_the_server_exits_when_the_gateway_is_killed() -> None:
    """6.6: no process remains after the gateway gets SIGKILL."""
    script = (
        "import asyncio, uvloop\n"
        "from smartgw.control.workers.embedded_valkey import EmbeddedValkey, find_valkey\n"
        "async def run():\n"
        "    store = EmbeddedValkey(find_valkey())\n"
        "    await store.start()\n"
        "    print(store.pid, store.url, flush=True)\n"
        "    await asyncio.sleep(60)\n"
        "uvloop.run(run())\n"
    )
    parent = subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE, text=True)
    assert parent.stdout is not None
    pid, url = parent.stdout.readline().split()
    child, folder = int(pid), Path(url.removeprefix("unix://")).parent
    assert alive(child)
    parent.kill()
    parent.wait()
    parent.stdout.close()
    wait_until(lambda: not alive(child))
    # The next gateway to start removes it too.
    shutil.rmtree(folder, ignore_errors=True)


async def test_an_invalid_executable_is_reported(tmp_path: Path) -> None:
    """6.6: a failed start raises a descriptive error and leaves nothing behind."""
    bad = tmp_path / "valkey-server"
    bad.write_text("#!/bin/sh\nexit 3\n")
    bad.chmod(0o755)
    store = EmbeddedValkey(str(bad))
    with pytest.raises(OSError, match="exited during startup with status 3"):
        await store.start()
    assert not Path(store.url.removeprefix("unix://")).parent.exists()
    assert find_valkey({"SMARTGW_VALKEY_SERVER": str(tmp_path / "no such")}) is None
    assert find_valkey({"SMARTGW_VALKEY_SERVER": str(bad)}) == str(bad)
    await asyncio.sleep(0)
