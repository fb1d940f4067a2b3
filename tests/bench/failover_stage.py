"""Two regions on simulated machines, set up with the commands of the guides."""

import contextlib
import json
import os
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

import dns.exception
import dns.message
import dns.query

from tests.bench.failover_load import RATE, TIMEOUT, AddressCache, Load, in_background
from tests.chaos.installation import find_token, retry
from tests.support.gateways.gateway import wait_until
from tests.support.machines.internet import (
    COMMAND_TIMEOUT,
    Internet,
    LinuxMachine,
    can_create_namespaces,
)
from tests.support.paths import REPO
from tests.support.workload.app import PREFIX
from tests.support.workload.traffic import Workload

PROGRAMS = ("ip", "tc", "unshare", "nsenter", "named", "pebble")
DOMAIN = "apps.example.test"
GATEWAYS = ("east-1", "east-2", "west-1")
EAST = ("east-1", "east-2", "east-shop-1", "east-shop-2")
_WEST = ("west-1", "west-shop-1")
_HOSTNAME = f"shop.{DOMAIN}"
_ROUND_TRIP = 0.1
_DNS_INTERVAL = 0.2


def require_simulated_machines() -> None:
    """Exit unless this computer can simulate machines."""
    if missing := [program for program in PROGRAMS if not shutil.which(program)]:
        sys.exit(f"bench: {', '.join(missing)} not found; run .ci/install --all")
    if not can_create_namespaces():
        sys.exit("bench: simulating machines requires root")


def _region(machine: str) -> str:
    return machine.partition("-")[0]


class Stage:
    """The machines of one round. The client is close to both regions."""

    def __init__(self, internet: Internet) -> None:
        self._internet = internet
        self._root = internet.trust.with_name("gateway-root.pem")
        self._tokens: dict[str, str] = {}
        self._client = internet.add_machine("client").network
        regions = [[internet.add_machine(name) for name in names] for names in (EAST, _WEST)]
        internet.separate(regions, round_trip=_ROUND_TRIP)
        for machine in internet.machines.values():
            machine.env["OPENSSL_CONF"] = os.devnull  # Ignore the TLS policy of this computer.

    def __getitem__(self, name: str) -> LinuxMachine:
        return self._internet.machines[name]

    def install(self) -> None:
        """Set up the gateways and the app `shop`, whose hosts are invited but not started."""
        self["east-1"].start(
            f"exec smartgw init --domain {DOMAIN} --cluster east --port dns=53"
        ).wait_for("smartgw invite gateway")
        for name in GATEWAYS[1:]:
            token = find_token(self._administer("smartgw invite gateway"))
            self[name].start(
                f"exec smartgw join {token} --cluster {_region(name)} --port dns=53"
            ).wait_for(f"*.{DOMAIN}.")
        for name in GATEWAYS:
            self._internet.add_record(f"*.{DOMAIN}", "A", self[name].address)
        document = json.dumps({"apps": {"shop": {"owner": "east"}}})
        self._administer(f"echo '{document}' | smartgw apply -")
        self._administer("smartgw zones wildcard")
        self._root.write_text(self._administer("smartgw certs root"))
        for name in (*EAST, *_WEST):
            if name not in GATEWAYS:
                app = f"cd {REPO} && exec python -m tests.support.workload.app 3000 {name}"
                self[name].start(app).wait_for("Running on")
                invite = f"smartgw invite host --app shop --cluster {_region(name)}"
                self._tokens[name] = find_token(self._administer(invite))
        self._wait_for_gateways()

    def start_hosts(self, *names: str) -> None:
        """Start tunneled hosts, and wait until they have connected."""
        jobs = [
            self[name].start(f"exec smartgw host http://127.0.0.1:3000 --join {self._tokens[name]}")
            for name in names
        ]
        for job in jobs:
            job.wait_for(f"https://{_HOSTNAME}")

    def cut_power(self, *names: str) -> None:
        """Turn off machines at the same moment."""
        with ThreadPoolExecutor(len(names)) as threads:
            for future in [threads.submit(self[name].power_off) for name in names]:
                future.result()

    def repair_gateway(self, name: str) -> None:
        """Boot a gateway's machine, and wait until the installation is healthy again."""
        self[name].power_on()
        self[name].start("exec smartgw run")
        retry(lambda: self[name].run("smartgw status"))
        self._wait_for_gateways()

    def load(self, *gateways: str) -> contextlib.AbstractContextManager[Load]:
        """Send requests to these gateways until the block ends."""
        return self._load([self[name].address for name in gateways].copy)

    @contextlib.contextmanager
    def load_through_dns(self) -> Iterator[Load]:
        """Send requests to every address that a resolver could have cached."""
        cache = AddressCache()

        def refresh() -> None:
            addresses, ttl = self._resolve()
            cache.add(addresses, ttl, time.monotonic())

        def keep_refreshing(stop: threading.Event) -> None:
            while not stop.wait(_DNS_INTERVAL):
                refresh()

        refresh()
        with (
            in_background(self._client, keep_refreshing),
            self._load(lambda: cache.addresses(time.monotonic())) as load,
        ):
            yield load

    @contextlib.contextmanager
    def _load(self, addresses: Callable[[], Sequence[str]]) -> Iterator[Load]:
        workload = Workload(
            _HOSTNAME,
            lambda: [(address, 443) for address in addresses()],
            tls=self._root,
            rate=RATE,
            write_path=f"{PREFIX}/reply",
            timeout=TIMEOUT,
        )
        with workload.running(self._client):
            yield Load(workload)

    def _administer(self, line: str) -> str:
        """Repeat a command until it succeeds, because changes pause after a machine joins."""
        return retry(lambda: self["east-1"].run(line))

    def _wait_for_gateways(self) -> None:
        wait_until(
            lambda: len(self._resolve()[0]) == len(GATEWAYS),
            timeout=COMMAND_TIMEOUT,
            description="DNS to return every gateway",
        )

    def _resolve(self) -> tuple[list[str], int]:
        """Return the app's addresses and their TTL, from the name server that never fails."""
        query = dns.message.make_query(_HOSTNAME, "A")
        with self._client.inside(), contextlib.suppress(dns.exception.Timeout):
            if answer := dns.query.udp(query, self["west-1"].address, timeout=2).answer:
                return [str(record) for record in answer[0]], answer[0].ttl
        return [], 0
