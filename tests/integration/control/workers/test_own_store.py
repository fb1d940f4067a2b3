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
from tests.support.shared_counters import asking
from tests.support.state_stores import until


def program() -> str:
    found = find_valkey()
    assert found is not None
    return found


def test_it_counts_comes_back_and_ends() -> None:
    """6.6: it listens on a private socket, restarts after a crash and stops with the gateway."""

    async def run() -> None:
        store = EmbeddedValkey(program())
        await store.start()
        try:
            path = Path(store.url.removeprefix("unix://"))
            assert path.parent.stat().st_mode & 0o777 == 0o700
            async with asking(RedisTarget("standalone", (RedisAddress(path=str(path)),))) as asker:
                asker.ask("app x 1")
                assert (await asker.answers(1))[0][0] == 0
                first = store.pid
                assert first is not None
                os.kill(first, signal.SIGKILL)
                await until(lambda: not asker.up)
                await until(lambda: asker.up)
                assert store.pid not in (None, first)
            last = store.pid
            assert last is not None
        finally:
            await store.stop()
        assert not alive(last)
        assert not path.parent.exists()

    # Use uvloop as the gateway does, because it spawns processes differently from asyncio.
    uvloop.run(run())


def test_it_ends_with_a_gateway_that_is_killed() -> None:
    """6.6: no process remains after the gateway gets SIGKILL."""
    script = (
        "import asyncio, uvloop\n"
        "from smartgw.control.workers.embedded_valkey import EmbeddedValkey, find\n"
        "async def run():\n"
        "    store = EmbeddedValkey(find())\n"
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


async def test_a_program_that_is_none(tmp_path: Path) -> None:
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
