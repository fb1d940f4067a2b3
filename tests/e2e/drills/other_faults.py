"""Additional real faults that `on_call` injects into a running demo (contract 17.7)."""

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from http.client import HTTPConnection, HTTPException
from typing import Final

from smartgw.commands.demo.faults import RunningDemo, _in_background, _replace_temporarily
from smartgw.features.apps.records import app_key
from smartgw.state import jetstream
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.protocol.messages import Message, MessageKind, encode
from tests.support.gateway import Publisher, seed_file
from tests.support.programs import SMARTGW
from tests.support.servers import free_port

CLIENT: Final = "127.0.0.79"
_SLOW_CLOCK_SCRIPT: Final = """
import runpy, time
right = time.time_ns
time.time_ns = lambda: right() - 100 * 10**9
runpy.run_module("smartgw", run_name="__main__", alter_sys=True)
"""
"""Runs `smartgw` with a clock that is behind."""


@contextmanager
def _clients(demo: RunningDemo, path: str = "/echo", rate: float = 10.0) -> Iterator[None]:
    """Send requests to the app through its owner cluster."""

    def send(stop: threading.Event) -> None:
        while not stop.wait(1 / rate):
            connection = HTTPConnection(demo.owner["http"], timeout=10, source_address=(CLIENT, 0))
            with suppress(OSError, HTTPException):
                connection.request("GET", path, headers={"Host": demo.app["hostname"]})
                connection.getresponse().read()
            connection.close()

    with _in_background(send):
        yield


def _smartgw(demo: RunningDemo, *arguments: str) -> None:
    """Run a command for the demo."""
    argv = [*SMARTGW, *arguments, "--dir", str(demo.folder)]
    subprocess.run(argv, check=True, stdout=subprocess.DEVNULL)


@contextmanager
def _host(demo: RunningDemo, host_id: str, key: str, *start: str) -> Iterator[None]:
    """Run an extra host for the app. `key` names a file in the demo's directory."""
    nats_options = [
        part for cluster in demo.clusters for part in ("--nats", f"nats://{cluster['nats']}")
    ]
    argv = [
        *(start or SMARTGW),
        *("host", f"http://{demo.owner['internal']}", "--app", demo.app["app_id"]),
        *("--cluster", demo.owner["id"], "--host-id", host_id),
        *("--key", str(demo.folder / key), "--listen", f"127.0.0.1:{free_port()}", *nats_options),
    ]
    with subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.send_signal(signal.SIGTERM)


@contextmanager
def _app_down(demo: RunningDemo) -> Iterator[None]:
    """Gracefully stop all hosts in a cluster."""
    pids = tuple(demo.owner["pids"]["hosts"].values())
    for pid in pids:
        os.kill(pid, signal.SIGTERM)
    try:
        yield
    finally:
        demo.restart(pids)


@contextmanager
def _app_suspended(demo: RunningDemo) -> Iterator[None]:
    """Suspend an app that is in use."""
    _smartgw(demo, "apps", "suspend", demo.app["app_id"])
    try:
        with _clients(demo):
            yield
    finally:
        _smartgw(demo, "apps", "resume", demo.app["app_id"])


@contextmanager
def _host_clock_skew(demo: RunningDemo) -> Iterator[None]:
    """Run an enrolled host whose clock is wrong."""
    name = "late-1"
    seed_file(demo.folder / f"{name}.seed", name)
    arguments = ("--key", str(demo.folder / f"{name}.seed"), "--app", demo.app["app_id"])
    _smartgw(demo, "enrollments", "create", name, "--cluster", demo.owner["id"], *arguments)
    with _host(demo, name, f"{name}.seed", sys.executable, "-c", _SLOW_CLOCK_SCRIPT):
        yield


@contextmanager
def _forged_messages(demo: RunningDemo) -> Iterator[None]:
    """Publish messages that the host did not sign."""
    host_id = next(iter(demo.owner["pids"]["hosts"]))
    nats_options = Publisher(int(demo.owner["nats"].rpartition(":")[2]))

    def forge(stop: threading.Event) -> None:
        for number in range(1, 1_000):
            now = int(time.time() * 1000)
            message = Message(MessageKind.LEAVE, host_id, now, number, now, None)
            nats_options.publish(*encode(message, demo.owner["id"], Identity.from_seed(bytes(32))))
            if stop.wait(0.5):
                return

    with _in_background(forge):
        yield
    nats_options.close()


@contextmanager
def _host_duplicate(demo: RunningDemo) -> Iterator[None]:
    """Run a second process with the key of a host."""
    host_id, pid = next(iter(demo.owner["pids"]["hosts"].items()))
    with _host(demo, host_id, f"{host_id}.seed"):
        yield
    # The original process receives requests again after it restarts.
    with demo.kill_temporarily(pid):
        pass


@contextmanager
def _host_not_enrolled(demo: RunningDemo) -> Iterator[None]:
    """Run a host that is not enrolled."""
    seed_file(demo.folder / "unenrolled.seed", "unenrolled")
    with _host(demo, "unenrolled", "unenrolled.seed"):
        yield


@contextmanager
def _hosts_unreachable(demo: RunningDemo) -> Iterator[None]:
    """Kill a host that is in use."""
    pid = next(iter(demo.owner["pids"]["hosts"].values()))
    with _clients(demo), demo.kill_temporarily(pid):
        yield


@contextmanager
def _restart_required(demo: RunningDemo) -> Iterator[None]:
    """Change a setting that a reload ignores."""
    file = demo.folder / f"{demo.first['id']}-gateway.toml"
    text = file.read_text().replace("shutdown_delay = 0", "shutdown_delay = 0\nworkers = 2")
    (pid,) = demo.first["pids"]["gateway"]
    with _replace_temporarily(file, text, lambda: os.kill(pid, signal.SIGHUP)):
        yield


@contextmanager
def _state_unreadable(demo: RunningDemo) -> Iterator[None]:
    """Write a record that no gateway can read."""
    nats_options = Publisher(int(demo.first["nats"].rpartition(":")[2]))
    subject = jetstream.subject("smartgw", app_key("broken"))
    nats_options.publish(subject, b"{}")
    yield
    nats_options.publish(subject, b"", b"NATS/1.0\r\nKV-Operation: DEL\r\n\r\n")
    nats_options.flush()
    nats_options.close()


def _corrupt_file(name: str) -> Callable[[RunningDemo], AbstractContextManager[None]]:
    """Return a fault that corrupts a file. `{}` in `name` is replaced by the owner's ID."""

    @contextmanager
    def damage(demo: RunningDemo) -> Iterator[None]:
        with _replace_temporarily(demo.folder / name.format(demo.owner["id"]), "[nonsense"):
            yield

    return damage


OTHER_FAULTS: Final[Mapping[str, Callable[[RunningDemo], AbstractContextManager[None]]]] = {
    "app_down": _app_down,
    "app_failing": partial(_clients, path="/status/500"),
    "app_suspended": _app_suspended,
    "host_clock_skew": _host_clock_skew,
    "directory_down": _corrupt_file("clusters.json"),
    "enrollment_rejected": _corrupt_file("{}-enrollment.toml"),
    "forged_messages": _forged_messages,
    "host_duplicate": _host_duplicate,
    "host_not_enrolled": _host_not_enrolled,
    "hosts_unreachable": _hosts_unreachable,
    "issuer_down": _corrupt_file("issuer.jwks.json"),
    "restart_required": _restart_required,
    "state_unreadable": _state_unreadable,
}
"""Fault injectors, keyed by problem ID."""
OTHER_DETECTION_DELAYS: Final[dict[str, tuple[float, float]]] = {
    # Hosts that leave gracefully get time to return, because a restart is not a problem. Recovery
    # includes their startup.
    "app_down": (10.0, 10.0),
    # Detection needs 20 requests and is based on the last minute.
    "app_failing": (3.0, 65.0),
    "app_suspended": (1.0, 2.0),
    # A process has to start first, and a silent host gets 30 s to return.
    "host_clock_skew": (5.0, 35.0),
    "directory_down": (2.0, 2.0),
    "enrollment_rejected": (2.0, 2.0),
    "forged_messages": (1.0, 62.0),
    "host_duplicate": (20.0, 35.0),
    "host_not_enrolled": (5.0, 35.0),
    "hosts_unreachable": (3.0, 5.0),
    "issuer_down": (2.0, 2.0),
    "restart_required": (1.0, 1.0),
    "state_unreadable": (1.0, 1.0),
}
"""See `on_call.DETECTION_DELAYS`."""
