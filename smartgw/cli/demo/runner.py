"""Runs `smartgw run` for each of the demo's machines, and `smartgw host` for each of its hosts."""

import asyncio
import json
import os
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from smartgw.cli.demo import setup
from smartgw.cli.demo.app import DemoApp, SharedCounter, serve
from smartgw.cli.demo.layout import (
    APPS,
    BASE_DOMAIN,
    CHAT,
    WIKI,
    DemoHost,
    DemoMachine,
    Layout,
    PortAllocator,
)
from smartgw.client import progress
from smartgw.client.errors import CommandError
from smartgw.client.local_gateway import DEMO_FILE
from smartgw.features.gateways.local.status import read_status
from smartgw.machine.cli.waiting import fetch_membership
from smartgw.machine.supervisor.processes import Process
from smartgw.machine.supervisor.services import smartgw_command
from smartgw.machine.supervisor.systemd import LEFT_EXIT_CODE
from smartgw_hosts.files import write_atomic
from smartgw_hosts.ownership.clusters import owner

_STEP_SECONDS: Final = 180.0
_STOP_SECONDS: Final = 5.0


@dataclass(slots=True)
class _Program:
    """A `smartgw` command. If it exits, it stays down so that the user can watch the failover."""

    name: str
    arguments: list[str]
    log: Path
    process: Process = field(init=False)


class Demo:
    """The running demo. The kernel kills its programs, and they kill theirs, if it is killed."""

    def __init__(self, layout: Layout, hosts_per_cluster: int) -> None:
        self._layout = layout
        self._hosts = [
            DemoHost(
                id=f"{cluster}-{index + 1}",
                cluster=cluster,
                apps=(*APPS, CHAT),
                version=f"{1 + index % 2}.0",
                direct=index % 2 == 0,
            )
            for cluster in layout.ports
            for index in range(hosts_per_cluster)
        ]
        self._hosts.append(DemoHost(id="laptop", cluster=owner(WIKI, layout.ports), apps=(WIKI,)))
        self._programs: dict[str, _Program] = {}
        self._apps = AsyncExitStack()
        self._tokens: dict[str, str] = {}
        self._ready = False

    async def create(self) -> None:
        """Set up and start a new installation. Raises CommandError."""
        folder = self._layout.folder
        first, *others = self._layout.machines
        self._layout.reset()
        setup.init_machine(first, folder)
        self._start_machine(first)
        await self._wait("creating the first cluster", partial(_is_active, first))
        await self._wait("creating the CA", partial(setup.save_root_certificate, first.api, folder))
        for machine in others:
            step = f"joining cluster {machine.cluster}"
            await self._wait(step, partial(setup.join_machine, machine, first, folder))
            self._start_machine(machine)
            await self._wait(step, partial(_is_active, machine))
        await self._wait("adding apps", partial(setup.add_samples, first.api, folder))
        await self._start_hosts()
        for machine in self._layout.machines:
            await self._wait("checking the routes", partial(_has_routes, machine, self._layout))
        self._layout.save()

    async def resume(self) -> None:
        """Start an earlier demo's installation as the user left it. Raises CommandError."""
        for machine in self._layout.machines:
            self._start_machine(machine)
        for machine in self._layout.machines:
            await self._wait(f"starting cluster {machine.cluster}", partial(_is_active, machine))
        await self._start_hosts()

    def publish(self) -> dict[str, Any]:
        """Write demo.json, through which commands find the demo, and return its content."""
        self._ready = True
        self._tokens = self._tokens or setup.sample_tokens(self._layout.folder)
        machines = self._layout.machines
        running = [item for item in machines if self._programs[item.id].process.code is None]
        info = {
            "pid": os.getpid(),
            "machine": (running or machines)[0].directory.root.name,
            "base_domain": BASE_DOMAIN,
            "clusters": [self._describe(machine) for machine in machines],
            "apps": [
                {
                    "app_id": app_id,
                    "hostname": f"{app_id}.{BASE_DOMAIN}",
                    "owner": owner(app_id, self._layout.ports),
                }
                for app_id in APPS
            ],
            "tokens": self._tokens,
            "ca": str(self._layout.folder.resolve() / "ca.pem"),
        }
        write_atomic(self._layout.folder / DEMO_FILE, json.dumps(info, indent=2) + "\n")
        return info

    def restart_exited(self) -> None:
        Process.reap()
        for program in self._programs.values():
            if self._ready and program.process.code is not None:
                self._start(program)
                self.publish()
                print(f"restarted {program.name} (pid {program.process.pid})", flush=True)

    async def stop(self) -> None:
        """Stop the hosts before the machines, so that they can announce their shutdown."""
        self._ready = False
        (self._layout.folder / DEMO_FILE).unlink(missing_ok=True)
        for command in ("host", "run"):
            group = [
                item.process for item in self._programs.values() if item.arguments[0] == command
            ]
            for process in group:
                process.signal(signal.SIGINT)
            await asyncio.gather(*(process.wait_or_kill(_STOP_SECONDS) for process in group))
        await self._apps.aclose()

    def _describe(self, machine: DemoMachine) -> dict[str, Any]:
        hosts = [host.id for host in self._hosts if host.cluster == machine.cluster]
        return {
            "id": machine.cluster,
            **{
                name: machine.address(name) for name in ("http", "https", "internal", "nats", "dns")
            },
            "api_hostname": f"api.{BASE_DOMAIN}",
            "pids": {
                "machine": self._programs[machine.id].process.pid,
                "hosts": {host_id: self._programs[host_id].process.pid for host_id in hosts},
            },
        }

    def _start_machine(self, machine: DemoMachine) -> None:
        arguments = ["run", f"--dir={machine.directory.root}"]
        self._start(_Program(machine.id, arguments, machine.directory.log("supervisor")))

    async def _start_hosts(self) -> None:
        machines = self._layout.machines
        ports = PortAllocator(port for machine in machines for port in machine.ports.values())
        for machine in machines:
            for host in self._hosts:
                if host.cluster == machine.cluster:
                    await self._start_host(host, machine, ports)
        for machine in machines:
            await self._wait("connecting hosts", partial(self._has_hosts, machine))

    async def _start_host(self, host: DemoHost, machine: DemoMachine, ports: PortAllocator) -> None:
        folder = self._layout.hosts_folder
        token = folder / f"{host.id}.token"
        if not token.exists():
            await self._wait("inviting hosts", partial(setup.invite_host, machine.api, host, token))
        app = DemoApp(
            host.cluster, host.id, host.version, host.apps, SharedCounter(folder, host.cluster)
        )
        listener = socket.create_server(("127.0.0.1", 0))
        await self._apps.enter_async_context(serve(app.application(), listener))
        arguments = [
            "host",
            f"http://127.0.0.1:{listener.getsockname()[1]}",
            f"--join-file={token}",
            f"--id={host.id}",
            f"--key={folder / host.id}.seed",
            f"--app-version={host.version}",
            "--shutdown-timeout=1",  # an open page has streams that never end
        ]
        if host.direct:
            arguments.append(f"--listen=127.0.0.1:{ports.choose()}")
        self._start(_Program(host.id, arguments, folder / f"{host.id}.log"))

    def _has_hosts(self, machine: DemoMachine) -> bool:
        listed = machine.api.get(f"/api/v3/hosts?gateway={machine.cluster}/{machine.id}")["hosts"]
        joined = {host["host_id"] for host in listed if host["state"] in ("healthy", "drained")}
        expected = {host.id for host in self._hosts if host.cluster == machine.cluster}
        return joined >= expected and machine.api.request("GET", "/readyz").status == 200

    def _start(self, program: _Program) -> None:
        program.process = Process.start(
            smartgw_command(sys.executable, *program.arguments), program.log
        )
        program.process.on_exit = lambda _: self._report_exit(program)
        self._programs[program.name] = program

    def _report_exit(self, program: _Program) -> None:
        if self._ready:
            self.publish()
            outcome = program.process.describe_exit(program.log)
            fix = f"to restart it, run: kill -USR1 {os.getpid()}"
            if program.process.code == LEFT_EXIT_CODE:
                fix = f"to start over, stop the demo and delete {self._layout.folder.resolve()}"
            print(f"{program.name} {outcome}; {fix}", file=sys.stderr, flush=True)

    async def _wait(self, step: str, attempt: Callable[[], bool | None]) -> None:
        """Repeat `attempt` while it returns False or fails, as it may while NATS is regrouping."""
        progress.show(f"{step} ...")
        fix = f"see the logs in {self._layout.folder.resolve()}, or delete it to start over"
        deadline = time.monotonic() + _STEP_SECONDS
        cause = ""
        while time.monotonic() < deadline:
            try:
                if await asyncio.to_thread(attempt) is not False:
                    return
            except (CommandError, OSError) as error:
                cause = f" ({error})"
            for program in self._programs.values():
                if program.process.code is not None:
                    outcome = program.process.describe_exit(program.log)
                    raise CommandError(f"{program.name} {outcome}; {fix}")
            await asyncio.sleep(0.2)
        raise CommandError(f"timed out {step}{cause}; {fix}")


def _is_active(machine: DemoMachine) -> bool:
    status = read_status(machine.directory)
    if status is not None and status.errors:
        raise CommandError(status.describe_errors())
    if status is None or not status.ready:
        return False
    return any(item.id == machine.id for item in fetch_membership(machine.api).active)


def _has_routes(machine: DemoMachine, layout: Layout) -> bool:
    """Return whether a gateway routes each app to its owner's hosts, without sending traffic."""
    for app_id in (*APPS, WIKI):
        route = machine.api.get(f"/api/v3/explain?host={app_id}.{BASE_DOMAIN}&method=POST")
        targets = [item["cluster"] for item in route["attempts"] if not item["circuit_open"]]
        if route["reason"] or owner(app_id, layout.ports) not in targets:
            return False
    return True
