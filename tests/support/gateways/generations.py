"""Successive generations of a gateway on the same addresses, for black-box tests.

These helpers start the next `smartgw serve` with the same configuration, stop a generation, and
inspect its processes.
"""

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.support.gateways.gateway import Cluster, Config, Gateway, wait_until
from tests.support.processes.programs import run
from tests.support.processes.servers import WAIT_TIMEOUT, Server, alive, die_with
from tests.support.state.jetstream_api import restored_from_backup
from tests.support.state.state_stores import BUCKET

FAST_SHUTDOWN: Config = {"processes": {"shutdown_delay": 0, "drain_timeout": 2.0}}
"""Settings for a fast shutdown, since there is no load balancer to wait for."""


class Successor(Gateway):
    """The generation that replaces a gateway, with the same config, addresses and cluster."""

    def __init__(self, predecessor: Gateway) -> None:
        super().__init__(predecessor.cluster, {"state": {"bucket": predecessor.bucket}})
        self.shared_settings = predecessor.shared_settings
        self.port = predecessor.port
        self.internal_port = predecessor.internal_port
        self.config = predecessor.config

    def ready(self) -> bool:
        return "took over" in self.log() and super().ready()


def gateway_with_handover(cluster: Cluster, changes: Config | None = None) -> Gateway:
    """Create a gateway that can hand over to a `Successor`. The cluster does not wait for it."""
    return Gateway(cluster, changes).start()


def signal_and_wait(
    server: Server, signum: signal.Signals = signal.SIGTERM, timeout: float = WAIT_TIMEOUT
) -> int:
    """Send a signal and wait for the exit code."""
    server.signal(signum)
    return exit_code(server, timeout)


def exit_code(server: Server, timeout: float = WAIT_TIMEOUT) -> int:
    """Wait for the process to exit and return its exit code."""
    process = server._process
    assert process is not None
    return process.wait(timeout)


def status(gateway: Gateway) -> dict[str, Any]:
    """Return the gateway's status."""
    code, body = gateway.internal("/api/v3/status")
    assert code == 200, body
    found: dict[str, Any] = json.loads(body)
    return found


def metric(gateway: Gateway, name: str) -> float:
    """Return the value of a sample in /metrics, given its full name with labels."""
    code, body = gateway.internal("/metrics")
    assert code == 200, body
    for line in body.decode().splitlines():
        if line.startswith(f"{name} "):
            return float(line.rpartition(" ")[2])
    raise AssertionError(f"no {name}")


def workers(gateway: Gateway) -> list[dict[str, Any]]:
    """Return the workers listed in the gateway's status."""
    return list(status(gateway)["workers"])


def drain(gateway: Gateway, *args: str, undo: bool = False) -> tuple[int, str]:
    """Drain this gateway, or the host in `args`, and return the exit code and output."""
    code, output, errors = run(
        "hosts" if args and not args[0].startswith("-") else "gateways",
        "undrain" if undo else "drain",
        "--endpoint",
        f"127.0.0.1:{gateway.internal_port}",
        *args,
    )
    return code, output + errors


def restore(gateways: Sequence[Gateway], app: str) -> None:
    """Modify the app at this API path, then restore a backup and wait for the change to revert."""

    def limits() -> set[int]:
        return {json.loads(gateway.internal(app)[1])["limit"] for gateway in gateways}

    predecessor = limits()
    with restored_from_backup(gateways[0].cluster.nats, BUCKET):
        gateways[0].internal(app, "PUT", {"limit": max(predecessor) + 1})
        wait_until(lambda: limits() == {max(predecessor) + 1})
    wait_until(lambda: limits() == predecessor, description="the backup to be restored")


class SocketActivatedGateway(Gateway):
    """A gateway with systemd-style socket activation. The sockets outlive the process."""

    def __init__(self, cluster: Cluster, changes: Config | None = None) -> None:
        super().__init__(cluster, changes)
        self.sockets = [_listening_socket(self.port), _listening_socket(self.internal_port)]
        # The addresses in the config file differ from those of the inherited sockets.
        text = self.config.read_text().replace(f"127.0.0.1:{self.port}", "127.0.0.1:1")
        self.config.write_text(text.replace(f"127.0.0.1:{self.internal_port}", "127.0.0.1:2"))

    def command(self) -> list[str]:
        first, second = (sock.fileno() for sock in self.sockets)
        # The descriptors must become 3 and 4, and the PID is only known after the fork.
        script = (
            f"exec 3<&{first} 4<&{second}; "
            'export LISTEN_FDS=2 LISTEN_FDNAMES=http:internal LISTEN_PID=$$; exec "$@"'
        )
        return ["bash", "-c", script, "bash", *super().command()]

    def spawn(self) -> None:
        self.cluster.prepare(self)
        parent = os.getpid()
        with open(self.folder / "log", "ab") as log:
            self._process = subprocess.Popen(
                self.command(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                pass_fds=[sock.fileno() for sock in self.sockets],
                preexec_fn=lambda: die_with(parent),
            )

    def stop(self) -> None:
        super().stop()
        for sock in self.sockets:
            sock.close()


def _listening_socket(port: int) -> socket.socket:
    sock = socket.socket()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.bind(("127.0.0.1", port))
    sock.listen(4096)
    return sock


def children(pid: int) -> set[int]:
    """Return the PIDs of a process's children."""
    text = ""
    for listing in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            text += listing.read_text()
    return set(map(int, text.split()))


def wait_for_exit(pids: Sequence[int], timeout: float = WAIT_TIMEOUT) -> None:
    """Wait until all of the processes have exited."""
    wait_until(lambda: not any(map(alive, pids)), timeout, f"{pids} to end")


def clean_up_gateways(*gateways: Gateway) -> None:
    """Stop gateways and remove their files."""
    for gateway in gateways:
        with contextlib.suppress(ProcessLookupError, OSError):
            gateway.stop()
        shutil.rmtree(gateway.folder, ignore_errors=True)


def file_descriptors(pid: int) -> int:
    """Return the number of file descriptors that a process has open."""
    return len(os.listdir(f"/proc/{pid}/fd"))
