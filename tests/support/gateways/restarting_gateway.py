"""A gateway that persists its hosts on disk, for tests of restarts and crashes."""

import json
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

from tests.support.gateways.gateway import (
    Cluster,
    Config,
    Gateway,
    Publisher,
    wait_until,
)


class PersistentGateway(Gateway):
    """A gateway whose state directory outlives it. With `busy`, it writes continuously."""

    def __init__(
        self, cluster: Cluster, folder: Path, *, busy: bool = False, **overrides: Any
    ) -> None:
        changes: Config = {
            "state": {"dir": str(folder)},
            "processes": {"shutdown_delay": 0.0, "drain_timeout": 1.0},
            **overrides,
        }
        super().__init__(cluster, changes)
        self.busy = busy
        cluster.gateways.append(self)

    def command(self) -> list[str]:
        command = super().command()
        return (
            [sys.executable, "-m", "tests.support.gateways.snapshot_writer", *command[3:]]
            if self.busy
            else command
        )

    def readiness(self) -> dict[str, Any]:
        report: dict[str, Any] = json.loads(self.internal("/readyz")[1])
        return report

    def snapshot(self) -> dict[str, Any]:
        """Return the snapshot section of the gateway's status."""
        report: dict[str, Any] = json.loads(self.internal("/api/v3/status")[1])["state"]["snapshot"]
        return report

    def spawn_and_wait(self) -> None:
        """Start the gateway and wait until it is live, even if it is not ready."""
        self.spawn()
        wait_until(self._is_live, description="the gateway to become live")

    def _is_live(self) -> bool:
        try:
            return self.internal("/healthz")[0] == 200
        except OSError:
            return False

    def readiness_mentions(self, text: str) -> bool:
        """Return whether any missing or degraded item in the readiness report contains `text`."""
        readiness = self.readiness()
        return any(text in line for line in (*readiness["missing"], *readiness["degraded"]))


def restart_nats(cluster: Cluster) -> None:
    """Restart NATS and reconnect the hosts."""
    cluster.nats.start()
    cluster.publisher.close()
    cluster.publisher = Publisher(cluster.nats.port)
    cluster.speed_up_heartbeats()


def kill_during_writes(cluster: Cluster, folder: Path, times: int) -> None:
    """Kill a gateway repeatedly, finally with NATS down, and check that it restarts cleanly."""
    gateway = PersistentGateway(cluster, folder, busy=True)
    gateway.start()
    hosts = [cluster.host() for _ in range(3)]
    wait_until(lambda: gateway.snapshot()["generation"] > 10)
    # The empty app registry is persisted too, and a restart is incomplete without it.
    wait_until((folder / "desired").exists, description="the registered apps to be persisted")
    generation = 0
    for number in range(times):
        time.sleep(0.003 * number % 0.1)
        gateway.kill()
        if number == times - 1:
            cluster.nats.kill()
        gateway.spawn_and_wait()
        wait_until(lambda: all(gateway.state(h.host_id) == "healthy" for h in hosts))
        hostname = hosts[0].hostname
        wait_until(partial(_serves, gateway, hostname), description="an app is served")
        snapshot = gateway.snapshot()
        assert snapshot["restored"]["hosts"] == 3
        assert (snapshot["refused"], snapshot["error"]) == (None, None)
        assert snapshot["generation"] >= generation
        generation = snapshot["generation"]
        if number < times - 1:
            wait_until(partial(_has_written_since, gateway, generation))
    assert list(folder.glob("*refused*")) == []


def _serves(gateway: PersistentGateway, hostname: str) -> bool:
    return gateway.request(hostname).status == 200


def _has_written_since(gateway: PersistentGateway, generation: int) -> bool:
    return int(gateway.snapshot()["generation"]) > generation + 1
