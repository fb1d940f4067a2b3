"""A gateway whose memory stays full recovers without an operator, with the real timers."""

import contextlib
import os
import signal
from pathlib import Path
from typing import Any

import pytest

from smartgw.client.errors import CommandError
from smartgw.control.recovery import REPLACE_SECONDS
from tests.support.apps.installed_shop import serves_shop, tunnel_host
from tests.support.gateways.gateway import Cluster, MakeHost, wait_until, whole_gateway, workers_of
from tests.support.machines.installation import InstalledMachine, patch_at_startup

_PROCESS_MIB = 256
_LEAK = f"""\
import signal
from smartgw.base.os import memory
leaked = []
def leak(*_):
    leaked.append(b"x" * (int({_PROCESS_MIB << 20} * 0.93) - memory.resident()))
signal.signal(signal.SIGUSR1, leak)
"""


@pytest.fixture
def leaking(tmp_path: Path) -> dict[str, str]:
    """The environment in which SIGUSR1 fills a process with memory that nothing counts."""
    patch_at_startup(tmp_path, _LEAK)
    return {"PYTHONPATH": f"{tmp_path}{os.pathsep}{os.environ['PYTHONPATH']}"}


def _problems(machine: InstalledMachine) -> dict[str, Any]:
    with contextlib.suppress(CommandError):
        problems = machine.api.get("/api/v3/problems")["problems"]
        return {item["id"]: item for item in problems if item["resolved_at"] is None}
    return {}


def _status(machine: InstalledMachine) -> Any:
    return machine.api.get("/api/v3/status")


def _serving_processes(machine: InstalledMachine) -> list[int]:
    return workers_of(_status(machine)["gateway"]["pid"])


def _is_ready_without(machine: InstalledMachine, pid: int) -> bool:
    with contextlib.suppress(CommandError, OSError):
        is_recovering = "process_failing" in _problems(machine)
        is_ready = _status(machine)["readiness"]["ready"] and not is_recovering
        return is_ready and pid not in _serving_processes(machine)
    return False


@pytest.mark.parametrize(
    ("workers", "total_mib"), [(1, whole_gateway(_PROCESS_MIB)), (2, 3 * _PROCESS_MIB)]
)
def test_a_leaking_process_is_replaced(
    tmp_path: Path, leaking: dict[str, str], workers: int, total_mib: int
) -> None:
    limit = {"SMARTGW_LIMITS__MEMORY_MIB": str(total_mib)}
    with InstalledMachine(tmp_path, env=leaking | limit) as machine:
        machine.init("--workers", str(workers))
        with tunnel_host(machine, tmp_path / "host.seed"):
            wait_until(lambda: serves_shop(machine))
            victim, *others = _serving_processes(machine)
            machine.api.put("/api/v3/apps/blog", {"label": "blog"})
            os.kill(victim, signal.SIGUSR1)

            wait_until(lambda: "memory_full" in _problems(machine))
            missing = _status(machine)["readiness"]["missing"]
            assert any(line.startswith("memory: ") for line in missing)

            wait_until(lambda: "process_replaced" in _problems(machine), timeout=90)
            wait_until(lambda: _status(machine)["readiness"]["ready"])
            wait_until(lambda: all(serves_shop(machine) for _ in range(20)))
            serving = _serving_processes(machine)
            assert victim not in serving
            assert set(others) < set(serving)
            assert "once in the last hour" in _problems(machine)["process_replaced"]["message"]
            assert "did not free enough" in machine.directory.log("gateway").read_text()
            # If the replacement had counted against the last change, this crash would undo it.
            os.kill(serving[0], signal.SIGKILL)
            wait_until(lambda: _is_ready_without(machine, serving[0]))
            assert "change_not_applied" not in _problems(machine)


def test_a_manual_setup_replaces_its_worker_only_if_that_would_help(
    cluster: Cluster,
    make_host: MakeHost,
    leaking: dict[str, str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("PYTHONPATH", leaking["PYTHONPATH"])
    gateway = cluster.gateway({"limits": {"memory_mib": whole_gateway(_PROCESS_MIB)}})
    host = make_host()
    assert gateway.request(host.hostname).status == 200
    worker = gateway.worker_pid
    os.kill(worker, signal.SIGUSR1)
    wait_until(lambda: "memory_full" in gateway.problems())
    assert gateway.internal("/readyz")[0] == 503

    # The process has never had room under this limit, so a new one would be full too.
    gateway.edit_config({"limits": {"memory_mib": 32}})
    gateway.signal(signal.SIGHUP)
    wait_until(lambda: "would not help" in gateway.problems()["memory_full"]["next_step"])
    assert gateway.internal("/healthz")[0] == 200

    gateway.edit_config({"limits": {"memory_mib": whole_gateway(4 * _PROCESS_MIB)}})
    gateway.signal(signal.SIGHUP)
    wait_until(gateway.ready)
    assert gateway.request(host.hostname).status == 200
    assert "process_replaced" not in gateway.problems()
    assert gateway.worker_pid == worker


def test_a_gateway_that_is_full_from_its_start_keeps_running(cluster: Cluster) -> None:
    gateway = cluster.gateway()
    gateway.edit_config({"limits": {"memory_mib": 32}})
    gateway.kill()
    gateway.spawn()

    def seconds_full() -> float:
        with contextlib.suppress(OSError, KeyError):
            return float(gateway.problems()["memory_full"]["duration_seconds"])
        return 0.0

    wait_until(lambda: seconds_full() > REPLACE_SECONDS, timeout=90)
    assert gateway.internal("/healthz")[0] == 200
    assert gateway.internal("/readyz")[0] == 503
    assert "would not help" in gateway.problems()["memory_full"]["next_step"]
