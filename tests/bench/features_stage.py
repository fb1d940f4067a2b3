"""Runs everything that `./run bench features` measures, in a network namespace of its own.

The installation has the defaults of `smartgw init`, except for one worker, its built-in CA, its DNS
server, and rate limits that no load reaches.
"""

import contextlib
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import jwt

from smartgw.base.os.parent import die_with
from smartgw.machine.cli.options import DEFAULT_PORTS
from tests.bench import features_apps as apps
from tests.bench import features_origin as origin
from tests.bench import proc
from tests.bench.customers_stage import ADDRESS, BASE_DOMAIN, Platform, process_cpu
from tests.bench.features_load import Destination, Queries
from tests.bench.features_peers import PEERS
from tests.bench.features_rows import Feature
from tests.bench.load import DEFAULT_OPENSSL_ENV, ROOT, LoadFailed
from tests.bench.proxies import nginx_command
from tests.bench.rig import Cores, batch_scheduling, on_core
from tests.bench.site import Launch
from tests.support.dns.servers import Nsd
from tests.support.gateways.gateway import wait_until

_LIMITS = ("requests", "api_requests", "dns_queries", "dns_queries_per_day")
_DNS_PORT = 53
_ZONE = f"$TTL 300\n@ SOA ns hostmaster 1 7200 900 1209600 60\n@ NS ns\n* A {ADDRESS}\n"
_STARTUP_SECONDS = 30


@dataclass(frozen=True, slots=True)
class Cost:
    """CPU seconds for each unit of work: in all counted processes, and on the gateway's machine."""

    total: float
    gateway: float


@dataclass(frozen=True, slots=True)
class Contender:
    """A load and the proxy that it goes to. `gateway` and `others` are the processes that count."""

    title: str
    feature: Feature
    destination: Destination
    authorization: str
    gateway: Sequence[int]
    others: Sequence[int] = ()

    def sample(self) -> Cost:
        """Send the load once. Raises LoadFailed."""
        before = _cpu_by_process(self.gateway), _cpu_by_process(self.others)
        try:
            units = self.feature.load.send(self.destination, self.authorization)
        except LoadFailed as failed:
            raise LoadFailed(f"{self.title}: {failed}") from None
        gateway, others = map(_cpu_since, before)
        return Cost(total=(gateway + others) / units, gateway=gateway / units)

    def warm_up(self) -> None:
        """Fill pools and caches, and check that a guard is in effect. Raises LoadFailed."""
        load = self.feature.load
        if load.credential:
            with contextlib.suppress(LoadFailed):
                replace(load, count=8).send(self.destination)
                sys.exit(f"bench: {self.title} serves {self.feature.name} without a credential")
        shorter = replace(self.feature, load=replace(load, count=max(8, load.count // 4)))
        replace(self, feature=shorter).sample()


def _cpu_by_process(roots: Iterable[int]) -> dict[int, float]:
    seconds = {}
    for pid in (pid for root in roots for pid in proc.tree(root)):
        with contextlib.suppress(OSError):
            seconds[pid] = process_cpu(pid)
    return seconds


def _cpu_since(before: Mapping[int, float]) -> float:
    """Leave out processes that have ended meanwhile, such as Valkey's fork that saves its data."""
    return sum(now - before.get(pid, 0) for pid, now in _cpu_by_process(before).items())


class Stage:
    """The installation, its hosts, the other proxies, and the servers behind them all."""

    def __init__(self, folder: Path, cores: Cores, stack: contextlib.ExitStack) -> None:
        """Start everything. `stack` stops it."""
        self._folder = folder
        self._stack = stack
        plugins = folder / "plugins"
        plugins.mkdir()
        (plugins / "mark.py").write_text(apps.PYTHON_PLUGIN)
        env = {"SMARTGW_PLUGINS__DIR": str(plugins), **DEFAULT_OPENSSL_ENV}
        with on_core(cores.proxy), batch_scheduling():
            self.platform = stack.enter_context(Platform(folder, env=env))
            self._api_key = self._configure()
            self._hosts = {
                port: self._start_host(port)
                for port in (origin.NGINX_PORT, origin.AIOHTTP_PORT, origin.GRPC_PORT)
            }
            self._peers = {
                peer: [self._spawn(launch) for launch in peer.launches(folder, self._api_key)]
                for peer in PEERS
            }
            self._nsd = stack.enter_context(Nsd({f"{BASE_DOMAIN}.": _ZONE}))
        files = folder / "origin"
        files.mkdir()
        nginx = nginx_command(files, origin.nginx_conf(files))
        self._spawn(Launch([*nginx, "-g", "master_process off;"]))
        sdk = [sys.executable, "-m", origin.__name__, ADDRESS, self._invite([apps.SDK.name])]
        self._origin = self._spawn(Launch(sdk))
        self._wait_until_served()

    def contenders(self, feature: Feature) -> Iterator[Contender]:
        """Yield our installation, and then each other server that has the feature."""
        ours = self.ours(feature)
        yield ours
        if isinstance(feature.load, Queries):
            nsd = Destination(BASE_DOMAIN, self._nsd.port, self._folder, self._nsd.address)
            yield Contender("NSD", feature, nsd, "", [self._nsd.pid])
        for peer, pids in self._peers.items():
            if peer.serves(feature.app):
                destination = replace(ours.destination, port=peer.port)
                yield Contender(peer.title, feature, destination, ours.authorization, pids)

    def ours(self, feature: Feature) -> Contender:
        destination = Destination(feature.app.hostname, DEFAULT_PORTS["https"], self._folder)
        if isinstance(feature.load, Queries):
            destination = Destination(BASE_DOMAIN, _DNS_PORT, self._folder)
        machine = self.platform.processes()[:1]
        hosts = list(self._hosts.values())
        if feature.counts_origin:
            machine, hosts = [*machine, *hosts, self._origin], []
        authorization = self._authorization(feature.load.credential)
        return Contender("Smart Gateway", feature, destination, authorization, machine, hosts)

    def _authorization(self, credential: str) -> str:
        claims = {
            "iss": apps.ISSUER["issuer"],
            "aud": apps.ISSUER["audience"],
            "sub": "anna",
            "exp": int(time.time()) + 3_600,
        }
        return {
            "": "",
            "key": f"Bearer {self._api_key}",
            "jwt": "Bearer "
            + jwt.encode(claims, jwt.Key.load(apps.SIGNING_KEY, "ES256"), headers={"kid": "k"}),
            "password": apps.PASSWORD,
        }[credential]

    def _configure(self) -> str:
        """Register the apps and the zone, and return an API key."""
        platform = self.platform
        platform.run_checked("gateways", "set-address", f"--port=dns={_DNS_PORT}")
        settings: dict[str, object] = {f"rate_limits.{name}": 1_000_000 for name in _LIMITS}
        settings["dns.response_rate_limit"] = 1_000_000
        settings["auth.issuer"] = [{**apps.ISSUER, "roles": ["session"]}]
        platform.call("PATCH", "settings?wait=10", {"settings": settings})
        records = {app.name: app.record for app in apps.APPS}
        rules = {app.name: app.rules for app in apps.APPS if app.rules}
        platform.call("POST", "changes", {"apps": records, "rules": rules})
        platform.run_checked("zones", "wildcard")
        return str(platform.call("POST", "keys", {"apps": ["*"]})["key"])

    def _invite(self, names: Sequence[str]) -> str:
        return str(self.platform.call("POST", "join-tokens", {"apps": list(names)})["join"])

    def _start_host(self, port: int) -> int:
        names = [app.name for app in apps.APPS if app.origin == port]
        command = [sys.executable, "-m", "smartgw", "host", f"http://127.0.0.1:{port}"]
        command += [f"--join={self._invite(names)}", f"--id=host-{port}"]
        command += [f"--app={name}" for name in names]
        if port == origin.GRPC_PORT:
            command.append("--http2")
        return self._spawn(Launch(command))

    def _spawn(self, launch: Launch) -> int:
        home = dict.fromkeys(("HOME", "XDG_STATE_HOME", "XDG_CONFIG_HOME"), str(self._folder))
        with (self._folder / "processes.log").open("ab") as log:
            process = subprocess.Popen(
                launch.command,
                stdout=log,
                stderr=log,
                cwd=ROOT,
                env={**os.environ, **DEFAULT_OPENSSL_ENV, **home, **launch.env},
                preexec_fn=partial(die_with, os.getpid()),
            )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process.pid

    def _wait_until_served(self) -> None:
        def is_served() -> bool:
            for peer in PEERS:
                with socket.socket() as probe:
                    if probe.connect_ex((ADDRESS, peer.port)):
                        return False
            hostnames = (app.hostname for app in (apps.PLAIN, apps.LIVE, apps.SDK))
            return all(self.platform.visit(hostname, "/items/1") == 200 for hostname in hostnames)

        try:
            wait_until(is_served, timeout=_STARTUP_SECONDS)
        except TimeoutError:
            log = (self._folder / "processes.log").read_text()
            sys.exit(f"bench: a host or proxy has not started:\n{log[-6_000:]}")
