"""`smartgw demo --inject-fault ID`: injects one of ten faults into a running demo (contract 17.6).

The faults are real: they kill or stall processes, occupy ports, and modify records and files.
"""

import contextlib
import http.client
import json
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Final

from smartgw.base.os.scratch import write_private
from smartgw.cli.client import ApiEndpoint, response_body, send_api_request
from smartgw.cli.errors import CommandError
from smartgw.commands.demo.cluster import BASE_DOMAIN

RESTART_TIMEOUT: Final = 30.0
LIMITED_CLIENT: Final = "127.0.0.77"
_DAY: Final = 86_400


@dataclass(frozen=True, slots=True)
class RunningDemo:
    """A running demo to inject faults into. `info` is the content of its demo.json."""

    folder: Path
    info: Mapping[str, Any]

    @property
    def first(self) -> Mapping[str, Any]:
        """The demo's first cluster."""
        return self.clusters[0]

    @property
    def clusters(self) -> list[Mapping[str, Any]]:
        return list(self.info["clusters"])

    @property
    def app(self) -> Mapping[str, Any]:
        """The app that the faults affect."""
        app_info: Mapping[str, Any] = self.info["apps"][0]
        return app_info

    @property
    def owner(self) -> Mapping[str, Any]:
        """The cluster that owns the affected app."""
        return next(entry for entry in self.clusters if entry["id"] == self.app["owner"])

    def call(
        self,
        method: str,
        path: str,
        body: Mapping[str, object] | None = None,
        cluster: Mapping[str, Any] | None = None,
    ) -> Any:
        """Call the API of a cluster's gateway (the first cluster by default).
        Raises CommandError.
        """
        internal = (cluster or self.first)["internal"]
        endpoint = ApiEndpoint(internal, self.info["tokens"]["service"])
        return response_body(send_api_request(endpoint, method, path, body), (200, 201, 204))

    @contextmanager
    def kill_temporarily(self, *pids: int) -> Iterator[None]:
        """Kill these processes, and have the demo restart them when the block exits."""
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        try:
            yield
        finally:
            self.restart(pids)

    def restart(self, pids: tuple[int, ...]) -> None:
        """Signal the demo to restart its exited processes, and wait until it has done so."""
        os.kill(self.info["pid"], signal.SIGUSR1)
        deadline = time.monotonic() + RESTART_TIMEOUT
        # After the restart, demo.json lists new PIDs.
        while any(f" {pid}" in _read_demo_file(self.folder) for pid in pids):
            if time.monotonic() > deadline:
                raise CommandError("timed out waiting for the demo to restart the killed processes")
            time.sleep(0.05)


def _read_demo_file(folder: Path) -> str:
    try:
        return (folder / "demo.json").read_text()
    except FileNotFoundError:
        return ""  # the demo has exited, so there is nothing to restart


# ---- the faults ----


def _nats_down(demo: RunningDemo) -> AbstractContextManager[None]:
    """Kill the NATS servers."""
    return demo.kill_temporarily(*(cluster["pids"]["nats"] for cluster in demo.clusters))


def _redis_down(demo: RunningDemo) -> AbstractContextManager[None]:
    """Kill one cluster's Valkey server."""
    return demo.kill_temporarily(demo.first["pids"]["valkey"])


def _cluster_unreachable(demo: RunningDemo) -> AbstractContextManager[None]:
    """Kill the gateway and the hosts of the cluster that owns an app."""
    pids = demo.owner["pids"]
    return demo.kill_temporarily(*pids["gateway"], *pids["hosts"].values())


@contextmanager
def _host_unverified(demo: RunningDemo) -> Iterator[None]:
    """Kill a host and let another program take over its port."""
    host, pid = list(demo.owner["pids"]["hosts"].items())[-1]
    address = str(demo.call("GET", f"/api/v3/hosts/{host}", cluster=demo.owner)["address"])
    port = int(address.rpartition(":")[2])
    # The gateway only notices the killed host while clients are sending requests.
    with _background_requests(demo, "127.0.0.78", 5.0, demo.owner), demo.kill_temporarily(pid):
        server = _listen(port)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
            server.server_close()


class _OtherProgram(BaseHTTPRequestHandler):
    """A server without POST support, which responds to every challenge with 501."""

    def log_message(self, format: str, *args: object) -> None:
        """Suppress request logging."""


def _listen(port: int) -> ThreadingHTTPServer:
    """Start a server on a port that has just been released."""
    deadline = time.monotonic() + 5
    while True:
        try:
            return ThreadingHTTPServer(("127.0.0.1", port), _OtherProgram)
        except OSError:  # the killed process still holds the port
            if time.monotonic() > deadline:
                raise
            time.sleep(0.01)


@contextmanager
def _clients_rate_limited(demo: RunningDemo) -> Iterator[None]:
    """Send more requests from one address than its limit allows."""
    refused = threading.Event()
    with contextlib.ExitStack() as stack:
        for _ in range(4):
            stack.enter_context(_background_requests(demo, LIMITED_CLIENT, 50.0, refused=refused))
        refused.wait()
        yield


@contextmanager
def _app_slow(demo: RunningDemo) -> Iterator[None]:
    """Repeatedly pause a host while clients send requests to the app."""
    pid = list(demo.owner["pids"]["hosts"].values())[-1]

    def slow_down(stop: threading.Event) -> None:
        # Let the gateway learn the app's normal latency first.
        stop.wait(12)
        while not stop.is_set():
            os.kill(pid, signal.SIGSTOP)
            stop.wait(0.9)
            os.kill(pid, signal.SIGCONT)
            time.sleep(0.03)

    with contextlib.ExitStack() as stack:
        for number in range(8):
            stack.enter_context(
                _background_requests(demo, f"127.0.1.{number + 1}", 5.0, demo.owner)
            )
        stack.enter_context(_in_background(slow_down))
        yield


def _background_requests(
    demo: RunningDemo,
    client: str,
    rate: float,
    cluster: Mapping[str, Any] | None = None,
    refused: threading.Event | None = None,
) -> AbstractContextManager[None]:
    """Send `rate` requests per second to the app from `client`. Set `refused` after a 429."""
    address = (cluster or demo.first)["http"]

    def send(stop: threading.Event) -> None:
        connection = http.client.HTTPConnection(address, timeout=10, source_address=(client, 0))
        while not stop.wait(1 / rate):
            try:
                connection.request("GET", "/echo", headers={"Host": demo.app["hostname"]})
                response = connection.getresponse()
                response.read()
                if response.status == 429 and refused is not None:
                    refused.set()
            except (OSError, http.client.HTTPException):
                connection.close()
        connection.close()

    return _in_background(send)


@contextmanager
def _in_background(run: Callable[[threading.Event], None]) -> Iterator[None]:
    """Run a function in a thread, and set its stop event when the block exits."""
    stop = threading.Event()
    thread = threading.Thread(target=run, args=(stop,))
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


@contextmanager
def _replace_temporarily(
    path: Path, text: str, after: Callable[[], None] = lambda: None
) -> Iterator[None]:
    """Temporarily replace a file's content, calling `after` after the change and the restore."""
    before = path.read_text()
    write_private(path, text)
    after()
    try:
        yield
    finally:
        write_private(path, before)
        after()


@contextmanager
def _certificate_expiring(demo: RunningDemo) -> Iterator[None]:
    """Replace the certificate with one that expires in 9 days."""
    from smartgw_certs.local import LEAF_LIFETIME, load_local_ca

    ca = load_local_ca((demo.folder / "ca.pem").read_bytes(), (demo.folder / "ca.key").read_bytes())
    signed_at = time.time() - LEAF_LIFETIME.total_seconds() + 9.5 * _DAY
    chain, key = ca.sign([BASE_DOMAIN, f"*.{BASE_DOMAIN}"], signed_at)
    with (
        _replace_temporarily(demo.folder / "site.key", key.decode()),
        _replace_temporarily(demo.folder / "site.pem", chain.decode()),
    ):
        yield


@contextmanager
def _domain_unverified(demo: RunningDemo) -> Iterator[None]:
    """Claim a domain, but publish its TXT record under the wrong name."""
    domain = "www.example.test"
    claim = f"/api/v3/apps/{demo.app['app_id']}/domains/{domain}"
    records = demo.call("PUT", claim, {})["expected"]
    value = next(entry["value"] for entry in records if entry["proof"] == "txt")
    wrong_record = f"/api/v3/dns/zones/example.test/rrsets/{domain}./TXT"
    demo.call("PUT", wrong_record, {"ttl": 5, "rdata": [json.dumps(value)]})
    try:
        demo.call("POST", f"{claim}/check")
        yield
    finally:
        demo.call("DELETE", claim)
        demo.call("DELETE", wrong_record)


@contextmanager
def _config_rejected(demo: RunningDemo) -> Iterator[None]:
    """Write an invalid value to a gateway's configuration and trigger a reload."""
    file = demo.folder / f"{demo.first['id']}-gateway.toml"
    text = file.read_text().replace('"127.0.0.0/8"', '"127.0.0.0/88"')
    (pid,) = demo.first["pids"]["gateway"]
    with _replace_temporarily(file, text, lambda: os.kill(pid, signal.SIGHUP)):
        yield


@contextmanager
def _hostname_shadowed(demo: RunningDemo) -> Iterator[None]:
    """Add a TXT record at an app's hostname, which shadows the wildcard record."""
    record = f"/api/v3/dns/zones/{BASE_DOMAIN}/rrsets/{demo.app['hostname']}./TXT"
    demo.call("PUT", record, {"ttl": 60, "rdata": ['"hello"']})
    try:
        yield
    finally:
        demo.call("DELETE", record)


FAULTS: Final[Mapping[str, Callable[[RunningDemo], AbstractContextManager[None]]]] = {
    "nats_down": _nats_down,
    "host_unverified": _host_unverified,
    "cluster_unreachable": _cluster_unreachable,
    "redis_down": _redis_down,
    "clients_rate_limited": _clients_rate_limited,
    "certificate_expiring": _certificate_expiring,
    "domain_unverified": _domain_unverified,
    "app_slow": _app_slow,
    "config_rejected": _config_rejected,
    "hostname_shadowed": _hostname_shadowed,
}
"""The fault injectors, keyed by the problem ID that `smartgw status` then reports."""


def inject_fault(fault: str, folder: Path, dir_option: str) -> int:
    """Inject a fault until Ctrl-C or SIGTERM, then undo it.

    `dir_option` is the `--dir` option to show in suggested commands.

    Raises:
        CommandError: No demo is running in the directory.
    """
    try:
        info = json.loads((folder / "demo.json").read_bytes())
    except FileNotFoundError:
        raise CommandError(
            f"no demo is running in {folder}; start one with: smartgw demo"
        ) from None
    stopped = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stopped.set())
    with FAULTS[fault](RunningDemo(folder, info)):
        print(
            f"Injected {fault}. Check: smartgw status{dir_option}. Press Ctrl-C to undo it.",
            flush=True,
        )
        stopped.wait()
    print("repaired", flush=True)
    return 0
