"""A gateway from `smartgw init`, Envoy and HAProxy in front of apps that each have one bad host."""

import json
import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from http.client import HTTPConnection

from tests.bench import degraded_proxies
from tests.bench.degraded_app import HEALTH_PATH, PORT
from tests.bench.failover_stage import DOMAIN
from tests.bench.plot import OURS
from tests.chaos.installation import find_token, retry
from tests.support.machines.internet import Internet
from tests.support.paths import REPO

FAULTS = {
    "none": "Has no fault",
    "errors-all": "Returns 500 for everything",
    "errors-half": "Returns 500 for half",
    "not-found": "Returns 404 at once",
    "truncates": "Cuts its responses short",
    "slow": "Takes 2 s instead of 50 ms",
    "hangs": "Never answers",
    "loss": "Loses 20% of its packets",
    "mtu": "Loses its large packets",
}
"""What the bad host does. The first row shows whether the computer was too busy to measure."""
PORTS = {OURS: 443, "envoy": degraded_proxies.ENVOY_PORT, "haproxy": degraded_proxies.HAPROXY_PORT}
VISITOR_ADDRESSES = tuple(f"10.18.0.{number}" for number in range(101, 109))
_DROPPED_PACKETS = {"loss": "numgen random mod 100 < 20", "mtu": "meta length > 1400"}
"""The nftables match for each fault of the network. Each has a machine of the same name."""
_BROKEN = "broken"
"""The machine for the faults of the app itself."""
_ROUND_TRIP = 0.02
_FIRST_HOST_PORT = 9000


@dataclass(frozen=True, slots=True)
class App:
    """The app for one fault at one rate, which is in requests per second through each proxy."""

    fault: str
    rate: int

    @property
    def name(self) -> str:
        return f"{self.fault}-{self.rate}"

    @property
    def hostname(self) -> str:
        return f"{self.name}.{DOMAIN}"


class Machines:
    """The machines of one round. Apps share them, but share no host process or connection."""

    def __init__(self, internet: Internet, names: Sequence[str]) -> None:
        self.gateway = internet.add_machine("gateway")
        self.visitors = internet.add_machine("visitors")
        self._internet = internet
        self._machines = {name: internet.add_machine(name) for name in names}
        self._apps_by_port: list[str] = []
        self._token = ""
        internet.separate([[self.gateway], list(self._machines.values())], _ROUND_TRIP)
        for address in VISITOR_ADDRESSES:
            self.visitors.change_address(address, keep_old=True)
        for machine in internet.machines.values():
            machine.env["OPENSSL_CONF"] = os.devnull  # Ignore the TLS policy of this computer.

    def start_gateway(self, apps: Sequence[str], *, workers: int) -> None:
        """Start the app servers and Smart Gateway, and invite the hosts of `apps`."""
        self._internet.add_record(f"*.{DOMAIN}", "A", self.gateway.address)
        init = self.gateway.start(f"exec smartgw init --domain {DOMAIN} --workers {workers}")
        for machine in self._machines.values():
            server = machine.start(f"cd {REPO} && exec python -m tests.bench.degraded_app")
            server.wait_for("Running on")
        init.wait_for("smartgw invite gateway")
        options = " ".join(f"--app {app}" for app in apps)
        invite = f"smartgw invite host {options} --uses {len(apps) * len(self._machines)}"
        self._token = find_token(retry(lambda: self.gateway.run(invite)))
        self._apps_by_port = list(apps)

    def start_host(self, app: str, machine: str, *, direct: bool) -> None:
        """Start a host, and wait until it serves."""
        command = f"exec smartgw host {PORT} --join {self._token} --upstream-check {HEALTH_PATH}"
        if direct:
            command += f" --listen 0.0.0.0:{_FIRST_HOST_PORT + self._apps_by_port.index(app)}"
        host = self._machines[machine].start(f"{command} --app {app} --id {app}-{machine}")
        host.wait_for(f"https://{app}.{DOMAIN}")

    def configure_server(self, machine: str, path: str, settings: object) -> None:
        """Send settings to a machine's app server."""
        with (
            self._machines[machine].network.inside(),
            closing(HTTPConnection("127.0.0.1", PORT, timeout=10)) as connection,
        ):
            connection.request("PUT", path, json.dumps(settings))
            assert connection.getresponse().status == 200


class Stage(Machines):
    """All three proxies, and apps that each have one host on a faulty machine."""

    def __init__(self, internet: Internet, apps: Sequence[App], hosts: int) -> None:
        self._apps = apps
        self._good = [f"good-{number}" for number in range(1, hosts)]
        super().__init__(internet, (*self._good, _BROKEN, *_DROPPED_PACKETS))

    def machines_of(self, app: App) -> list[str]:
        """Return the names of the machines that run an app's hosts."""
        return [*self._good, app.fault if app.fault in _DROPPED_PACKETS else _BROKEN]

    def install(self, *, workers: int, direct: bool) -> None:
        """Start the apps, Smart Gateway and its hosts."""
        self.start_gateway([app.name for app in self._apps], workers=workers)
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(partial(self._start_hosts, direct=direct), self._apps))

    def _start_hosts(self, app: App, *, direct: bool) -> None:
        for machine in self.machines_of(app):
            self.start_host(app.name, machine, direct=direct)

    def start_other_proxies(self, *, workers: int, timeout: float) -> None:
        """Start Envoy and HAProxy, which give each attempt `timeout` seconds."""
        backends = {
            app.hostname: [self._machines[name].address for name in self.machines_of(app)]
            for app in self._apps
        }
        files = {
            degraded_proxies.CERTIFICATE: "".join(self._internet.issue_certificate(DOMAIN)),
            "envoy.json": degraded_proxies.envoy_config(backends, timeout=timeout),
            "haproxy.cfg": degraded_proxies.haproxy_config(
                backends, timeout=timeout, workers=workers
            ),
        }
        for name, content in files.items():
            (self.gateway.disk / "home" / name).write_text(content)
        envoy = f"exec envoy --config-path envoy.json --concurrency {workers} --disable-hot-restart"
        self.gateway.start(envoy).wait_for("starting workers")
        self.gateway.run("haproxy -c -f haproxy.cfg")
        self.gateway.start("exec haproxy -db -f haproxy.cfg")

    def inject_faults(self, apps: Sequence[App]) -> None:
        """Break one host of each app, for the rest of the round."""
        faults = {app.hostname: app.fault for app in apps}
        for name, match in _DROPPED_PACKETS.items():
            if name not in faults.values():
                continue
            ends = (self.gateway, self._machines[name])
            # Packets are dropped where they arrive, so that the sender gets no error.
            for source, target in (ends, ends[::-1]):
                rule = f"ip saddr {source.address} {match} drop"
                chain = f"chain faulty {{ type filter hook input priority 0; {rule}; }}"
                target.run(f"nft 'table ip fault_{name} {{ {chain}; }}'")
        self.configure_server(_BROKEN, "/faults", faults)
