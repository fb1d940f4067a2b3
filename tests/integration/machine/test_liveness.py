"""Tells a hung server from one that is slow or still starting."""

import asyncio
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from smartgw.machine.supervisor import liveness
from smartgw.machine.supervisor.liveness import Activity, Failure, Probe, find_failure

SERVER = """\
import os, socket, sys, time
listener = socket.socket(socket.AF_UNIX)
listener.bind(sys.argv[1])
listener.listen()
print(flush=True)
client, _ = listener.accept()
"""


@pytest.mark.parametrize(
    ("behavior", "failure"),
    [
        ("client.send(client.recv(4))", None),
        ("client.close()", None),
        ("client.send(b'FULL since noon')", Failure.REPORTED),
        ("pass", Failure.HUNG),
        ("while True: pass", Failure.HUNG),
        (f"os.kill(os.getpid(), {signal.SIGSTOP})", Failure.HUNG),
    ],
)
def test_only_a_silent_or_failed_server_is_replaced(
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
    behavior: str,
    failure: Failure | None,
) -> None:
    monkeypatch.setattr(liveness, "_TICK_SECONDS", 0.02)
    if failure is Failure.HUNG:
        monkeypatch.setattr(liveness, "HUNG_SECONDS", 0.1)
    path = tmp_path_factory.mktemp("probe") / "socket"
    command = [sys.executable, "-c", f"{SERVER}{behavior}\ntime.sleep(120)", str(path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout is not None
            server.stdout.readline()
            probe = Probe(path, b"PING", failure=b"FULL")
            assert asyncio.run(find_failure(server.pid, probe)) == failure
        finally:
            server.kill()


async def test_a_server_that_does_not_listen_yet_is_not_hung(tmp_path: Path) -> None:
    assert await find_failure(1, Probe(tmp_path / "missing", b"PING")) is None


@pytest.mark.parametrize(
    ("busy", "used", "expected"), [(False, 0, 1), (True, 0, 0), (True, 0.25, 0.25), (True, 8, 1)]
)
def test_waiting_for_a_cpu_or_a_disk_does_not_count(
    busy: bool, used: float, expected: float
) -> None:
    before = Activity(busy=True, cpu_seconds=10)
    after = Activity(busy=busy, cpu_seconds=10 + used)
    assert liveness.seconds_available(before, after, tick=1) == expected
