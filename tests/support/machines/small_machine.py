"""A default installation on a machine that reports 512 MB, in its own network. Requires root.

Nothing enforces that size, so a test measures what the gateway's processes use.
"""

import http.client
import re
import resource
import ssl
import subprocess
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from smartgw.proxy.plugins.scrypt import SALT_BYTES, hash_password
from tests.bench.proc import memory
from tests.support.apps.installed_shop import app_host
from tests.support.apps.upstreams import Upstream
from tests.support.clients.greedy_client import CLIENT_TIMEOUT, Flood, Payload, answer, request_page
from tests.support.clients.raw_http import Downstream, InvalidResponse
from tests.support.clients.tls import TlsDownstream
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine
from tests.support.machines.networks import Machine
from tests.support.processes.resources import MIB, parse_metrics, raise_file_limit
from tests.support.processes.servers import WAIT_TIMEOUT
from tests.support.startup.sitecustomize import MEMORY_VARIABLE

MEMORY_MIB = 512
SHOP = f"shop.{DOMAIN}"
PRIVATE = f"private.{DOMAIN}"
"""An app behind a password."""
HOME = f"home.{DOMAIN}"
"""The app of the visitor, which nobody attacks."""
VISITOR = "198.51.100.2"
"""Clients can connect from any address of this /24."""
IPV6_CLIENTS = tuple(f"2001:db8:a:{subnet:x}::1" for subnet in range(1, 101))
"""One address in each of many /64 networks of one /48."""

_ADDRESS = "10.77.0.1"
_APPS: dict[str, dict[str, object]] = {
    SHOP: {},
    PRIVATE: {"policy": "staff"},
    HOME: {"limit": 1_000_000},  # A load test exceeds the default rate limit.
}
_SAMPLE_SECONDS = 0.1
_VISIT_SECONDS = 0.1
_STEADY_SAMPLES = 25
_STEADY_MIB = 5
_MIN_VISITS = 5


@dataclass(frozen=True)
class Sample:
    """Memory in MiB.

    Attributes:
        processes: The total PSS of the supervisor and all of its descendants.
        sockets: The kernel's TCP buffers. It counts them for all network namespaces together, so
            they include those of the clients, hosts and apps.
    """

    processes: float
    sockets: float

    @property
    def total(self) -> float:
        return self.processes + self.sockets


class Observations:
    """The samples of memory, and the visitor's results, which other threads keep adding to."""

    def __init__(self, first: Sample) -> None:
        self.samples = [first]
        self.visits: list[int | str] = []

    def peak(self) -> Sample:
        """Return the highest value of each kind of memory."""
        samples = self.samples.copy()
        return Sample(
            processes=max(sample.processes for sample in samples),
            sockets=max(sample.sockets for sample in samples),
        )

    def wait_until_steady(self) -> None:
        """Wait until the gateway has stopped growing, and for a few more visits."""
        min_samples = len(self.samples) + _STEADY_SAMPLES
        min_visits = len(self.visits) + _MIN_VISITS

        def is_steady() -> bool:
            sizes = [sample.processes for sample in self.samples.copy()]
            if len(sizes) < min_samples or len(self.visits) < min_visits:
                return False
            return max(sizes) < max(sizes[:-_STEADY_SAMPLES]) + _STEADY_MIB

        wait_until(lambda: is_steady() or self.failures(), description=self.summary)

    def failures(self) -> list[str]:
        """Describe how the gateway has exceeded the machine's memory or failed the visitor."""
        found = []
        if (peak := self.peak().processes) >= MEMORY_MIB:
            found.append(f"the gateway's processes took {peak:.0f} MiB")
        if failed := Counter(result for result in self.visits.copy() if result != 200):
            found.append(f"the visitor got {dict(failed)}")
        return found

    def summary(self) -> str:
        first, peak = self.samples[0], self.peak()
        return (
            f"processes {first.processes:.0f} -> {peak.processes:.0f} MiB, "
            f"sockets {first.sockets:.0f} -> {peak.sockets:.0f} MiB, "
            f"visits {dict(Counter(self.visits.copy()))}"
        )


class SmallMachine:
    """The running installation. Create it with `run_small_machine`.

    Attributes:
        servers: The server of each hostname. Each has its own tunneled host.
    """

    def __init__(self, machine: InstalledMachine, servers: dict[str, Upstream]) -> None:
        self.machine = machine
        self.servers = servers
        wait_until(lambda: machine.run("certs", "root")[0] == 0)
        root = machine.run("certs", "root")[1]
        self._http1 = ssl.create_default_context(cadata=root)
        self._http2 = ssl.create_default_context(cadata=root)
        self._http2.set_alpn_protocols(["h2"])

    def connect(
        self, hostname: str, source: str, *, http2: bool = False, receive_buffer: int | None = None
    ) -> Downstream:
        """Open a TLS connection from the address `source`."""
        return TlsDownstream(
            ("::1" if ":" in source else _ADDRESS, self.machine.ports.https),
            hostname,
            context=self._http2 if http2 else self._http1,
            source=source,
            timeout=CLIENT_TIMEOUT,
            receive_buffer=receive_buffer,
        )

    def flood(self, payload: Payload) -> Flood:
        """Return a flood that has no connections yet."""
        http2 = payload.protocol == "http2"
        connect = partial(self.connect, payload.hostname, http2=http2, receive_buffer=4_096)
        return Flood(connect, payload)

    def visit(self, hostname: str) -> int | str:
        """Request a page on a new connection, and return the status or the error."""
        try:
            with self.connect(hostname, VISITOR) as client:
                return request_page(client, hostname)
        except (OSError, InvalidResponse) as error:
            return repr(error)

    def requests_for(self, hostname: str, path: str) -> int:
        """Return how many requests for a path have reached an app since `reset`."""
        target = path.encode()
        return sum(request.raw_target == target for request in self.servers[hostname].requests)

    def metrics(self) -> dict[str, float]:
        port = self.machine.ports.internal
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_TIMEOUT)) as client:
            client.request("GET", "/metrics")
            response = client.getresponse()
            body = response.read()
        assert response.status == 200, body
        return parse_metrics(body)

    def sample(self) -> Sample:
        assert self.machine.process is not None
        pages = re.search(r"^TCP:.* mem (\d+)", Path("/proc/net/sockstat").read_text(), re.M)
        assert pages is not None
        return Sample(
            processes=memory(self.machine.process.pid).pss,
            sockets=int(pages[1]) * resource.getpagesize() / MIB,
        )

    def reset(self) -> None:
        """Wait until earlier clients are gone and every app is served, and forget past requests."""
        wait_until(lambda: self.metrics()["smartgw_upgraded_connections"] == 0)
        # The request for the metrics may itself be in flight.
        wait_until(lambda: self.metrics()["smartgw_requests_in_flight"] <= 1)
        # Any worker may accept a connection, so one success is not enough.
        expected = [200, 200, 401] * 5

        def visit_all() -> list[int | str]:
            return [self.visit(hostname) for hostname in (HOME, SHOP, PRIVATE) * 5]

        wait_until(lambda: visit_all() == expected, description=visit_all)
        for server in self.servers.values():
            server.requests.clear()

    @contextmanager
    def observed(self) -> Iterator[Observations]:
        """Keep sampling the memory and visiting `HOME` during the block."""
        seen = Observations(self.sample())
        with (
            repeating(lambda: seen.samples.append(self.sample()), _SAMPLE_SECONDS),
            repeating(lambda: seen.visits.append(self.visit(HOME)), _VISIT_SECONDS),
        ):
            yield seen


@contextmanager
def repeating(action: Callable[[], object], pause: float) -> Iterator[None]:
    """Call `action` in a thread until the block ends. If it fails, raise its exception then."""
    stopped = threading.Event()

    def repeat() -> None:
        action()
        while not stopped.wait(pause):
            action()

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(repeat)
        try:
            yield
        finally:
            stopped.set()
        future.result()


@contextmanager
def run_small_machine(folder: Path, workers: int) -> Iterator[SmallMachine]:
    """Run the installation and its apps. The calling thread is in their network meanwhile."""
    raise_file_limit()
    with ExitStack() as stack:
        # A new network gets its own fork server, so no other test's programs see this variable.
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setenv(MEMORY_VARIABLE, str(MEMORY_MIB * MIB))
        stack.enter_context(Machine().inside())
        _configure_network()
        # With a loopback address, the gateway would not listen on IPv6.
        machine = stack.enter_context(InstalledMachine(folder, address=_ADDRESS))
        machine.init("--workers", str(workers))
        users = {"anna": hash_password(b"a long test password", bytes(SALT_BYTES))}
        machine.api.put("/api/v3/policies/staff", {"plugins": [{"sign_in": {"users": users}}]})
        servers = {}
        for hostname, settings in _APPS.items():
            app_id = hostname.partition(".")[0]
            machine.api.put(f"/api/v3/apps/{app_id}?wait=10", settings)
            host = app_host(machine, folder / f"{app_id}.seed", app_id, answer)
            servers[hostname] = stack.enter_context(host)
        small = SmallMachine(machine, servers)
        wait_until(lambda: small.metrics()["smartgw_tunnels"] >= workers * len(servers))
        yield small


def _configure_network() -> None:
    commands = [
        # The kernel sizes a socket's buffers by the MTU, which on loopback is 64 KiB by default.
        "link set lo mtu 1500",
        f"address add {_ADDRESS}/24 dev lo",
        f"address add {VISITOR}/24 dev lo",
        *(f"address add {address}/128 dev lo nodad" for address in IPV6_CLIENTS),
    ]
    subprocess.run(["ip", "-batch", "-"], input="\n".join([*commands, ""]), text=True, check=True)
