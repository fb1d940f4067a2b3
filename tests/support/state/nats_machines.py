"""Machines that run the real NATS step and servers, with a NATS client in place of the gateway."""

import asyncio
import contextlib
import functools
import os
import resource
import signal
import ssl
import subprocess
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from smartgw.client.client import ApiEndpoint
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.keys import load_keys, new_accounts
from smartgw.features.gateways.local.nats_auth import gateway_credentials
from smartgw.features.gateways.local.nats_health import NatsHealth
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.nats_plan import membership_settled
from smartgw.features.gateways.records import Installation, Machine, Ports
from smartgw.machine.cli.setup import prepare_machine
from smartgw.machine.supervisor.credentials import write_credentials
from smartgw.machine.supervisor.nats.move import MoveFailed
from smartgw.machine.supervisor.nats.step import NatsStep
from smartgw.machine.supervisor.plan import MachinePlan
from smartgw.machine.supervisor.steps import LocalMachine
from smartgw.state.buckets import BucketKind
from smartgw.state.jetstream import JetStreamError
from smartgw.state.keyvalue import KeyValue, NatsRequester
from smartgw_hosts.nats_client.client import NatsClient, NatsUnavailable
from tests.support.processes.servers import die_with, free_port
from tests.support.state.state_stores import until

TIMEOUT = 90.0
ROUND_SECONDS = 0.25


class Processes:
    """Implements `SupervisedServices`."""

    def __init__(self, logs: Path) -> None:
        self._logs = logs
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    async def ensure(self, name: str, command: Sequence[str]) -> None:
        if not self.is_running(name):
            self._start(name, command)

    def _start(self, name: str, command: Sequence[str]) -> None:
        with (self._logs / f"{name}.log").open("ab") as log:
            self._processes[name] = subprocess.Popen(
                command, stderr=log, preexec_fn=functools.partial(die_with, os.getpid())
            )

    async def stop(self, name: str) -> None:
        if (process := self._processes.get(name)) is not None:
            process.terminate()
            await asyncio.to_thread(process.wait)

    def reload(self, name: str) -> None:
        if self.is_running(name):
            self._processes[name].send_signal(signal.SIGHUP)

    def is_running(self, name: str) -> bool:
        return name in self._processes and self._processes[name].poll() is None

    def has_draining_gateway(self) -> bool:
        return False

    async def replace_gateway(self) -> bool:
        raise AssertionError("the NATS step never replaces the gateway")

    def freeze(self) -> None:
        for process in self._processes.values():
            process.send_signal(signal.SIGSTOP)

    def fail_writes(self, name: str) -> subprocess.Popen[bytes]:
        process = self._processes[name]
        resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (0, 0))
        return process

    def kill(self) -> None:
        for process in self._processes.values():
            process.kill()
            process.wait()


class NatsMachine:
    """A machine that, like a real one, learns the membership only while NATS lets it in."""

    def __init__(
        self, site: NatsInstallation, directory: MachineDirectory, record: Machine
    ) -> None:
        self.id = record.id
        self.directory = directory
        self.membership = site.membership
        self.failure = ""
        self._site = site
        self._record = record
        self._processes = Processes(directory.root)
        self._task: asyncio.Task[None] | None = None

    @property
    def is_running(self) -> bool:
        return self._task is not None

    @property
    def health(self) -> NatsHealth:
        return NatsHealth.load(self.directory)

    def bucket(self, kind: BucketKind = BucketKind.STATE) -> KeyValue:
        return KeyValue(self._requests, kind.bucket("smartgw"), kind, timeout=1.0)

    async def start(self) -> None:
        record = self._record
        installation = self.membership.installation
        write_credentials(self.directory, self.membership, record, now=time.time())
        credentials = gateway_credentials(load_keys(self.directory), installation, record)
        self.client = NatsClient(
            [f"tls://{record.address}:{record.ports.nats}"],
            name=self.id,
            credentials=lambda: credentials,
            tls=ssl.create_default_context(cafile=self.directory.tls_roots),
            backoff=(0.1, 0.4),
            pinned=True,
        )
        self._requests = NatsRequester(self.client, f"_INBOX.smartgw.{record.cluster}.{self.id}")
        await self.client.start()
        self._step = NatsStep()
        self._task = asyncio.create_task(self._supervise())

    def freeze(self) -> None:
        """Fall silent without closing any connection, as after a loss of power."""
        self._processes.freeze()

    def fail_writes(self) -> subprocess.Popen[bytes]:
        """Make all file writes of the current NATS process fail, and return the process."""
        return self._processes.fail_writes("nats")

    async def kill(self) -> None:
        """End the supervisor and its servers at once."""
        self._processes.kill()
        if self._task is not None:
            task, self._task = self._task, None
            task.cancel()
            await self._step.close()
            self._processes.kill()
            await self.client.stop()
            with contextlib.suppress(asyncio.CancelledError):
                await task

    def remove_locally(self, *machine_ids: str) -> None:
        """Do what `smartgw gateways remove` does when the shared state cannot be written."""
        for machine_id in machine_ids:
            self.membership = _changed(self.membership, machine_id, state="removed")

    async def _supervise(self) -> None:
        site = self._site
        while True:
            in_sync = await self._can_write()
            if in_sync and site.membership.revision > self.membership.revision:
                self.membership = site.membership
            record = self.membership.machine(self.id)
            if record is None:
                return
            write_credentials(self.directory, self.membership, record, now=time.time())
            machine = LocalMachine(
                directory=self.directory,
                membership=self.membership,
                record=record,
                services=self._processes,
                api=ApiEndpoint("unused"),
            )
            try:
                progress = await self._step.reconcile(machine)
            except MoveFailed as error:
                self.failure = str(error)
            else:
                if in_sync and progress and record.progress != (("nats", progress),):
                    site.change(self.id, progress=(("nats", progress),))
            await asyncio.sleep(ROUND_SECONDS)

    async def _can_write(self) -> bool:
        """Write a new key, and record it if NATS acknowledges the write."""
        site = self._site
        if not self.client.connected:
            return False
        key = f"{self.id}.{time.monotonic_ns()}"
        try:
            if site.acknowledged and await self.bucket().find() is None:
                site.bucket_was_missing = True
            elif not site.acknowledged:
                await self.bucket().create(1)
            await self.bucket().put(key, key.encode())
        except NatsUnavailable, JetStreamError:
            return False
        site.acknowledged.append(key)
        return True


class NatsInstallation:
    """The membership and its machines, which write to the shared state all the time.

    Attributes:
        acknowledged: The keys of all acknowledged writes.
        bucket_was_missing: Whether a gateway would have been told that the bucket does not exist.
    """

    def __init__(self, root: Path) -> None:
        account, system_account = new_accounts()
        installation = Installation(
            id="test", domain="test", nats_account=account, nats_system_account=system_account
        )
        self.membership = Membership(installation=installation, clusters=(), machines=())
        self.acknowledged: list[str] = []
        self.bucket_was_missing = False
        self._root = root
        self._machines: list[NatsMachine] = []

    def add(self, machine_id: str, cluster: str = "east") -> NatsMachine:
        """Store the record of a new machine, without starting it."""
        directory = MachineDirectory(self._root / machine_id)
        plan = MachinePlan(
            id=machine_id,
            address="127.0.0.1",
            public_address="127.0.0.1",
            ports=Ports(nats=free_port(), nats_routes=free_port()),
        )
        machines = self.membership.machines
        record = prepare_machine(
            directory, plan, cluster=cluster, state="joining" if machines else "active"
        )
        self._store((*machines, record))
        self._machines.append(NatsMachine(self, directory, record))
        return self._machines[-1]

    def change(self, machine_id: str, **changes: Any) -> None:
        self.membership = _changed(self.membership, machine_id, **changes)

    def _store(self, machines: tuple[Machine, ...]) -> None:
        revision = self.membership.revision + 1
        self.membership = replace(self.membership, machines=machines, revision=revision)

    async def settle(self) -> None:
        """Wait for NATS, then complete the pending joins and departures."""
        await self.wait_until(lambda: membership_settled(self.membership))
        self._store(tuple(replace(machine, state="active") for machine in self.membership.staying))
        revision = self.membership.revision
        running = [m for m in self._machines if m.is_running and self.membership.machine(m.id)]
        await self.wait_until(lambda: all(m.membership.revision >= revision for m in running))

    async def join(self, machine_id: str, cluster: str = "east") -> NatsMachine:
        machine = self.add(machine_id, cluster)
        await machine.start()
        await self.settle()
        return machine

    async def wait_until(self, condition: Any) -> None:
        try:
            await until(condition, TIMEOUT)
        except TimeoutError as error:
            for machine in self._machines:
                error.add_note(f"{machine.id}: {machine.health} {machine.failure} {machine._task}")
            raise

    async def check(self, machine: NatsMachine, *, replicas: int) -> None:
        """Assert that the machine accepts changes, and that no acknowledged write was ever lost."""
        count = len(self.acknowledged)
        prefix = f"{machine.id}."
        await self.wait_until(
            lambda: any(key.startswith(prefix) for key in self.acknowledged[count:])
        )
        acknowledged = set(self.acknowledged)
        assert acknowledged <= set(await machine.bucket().keys() or ())
        assert (await machine.bucket().info()).replicas == replicas
        assert not self.bucket_was_missing

    async def close(self) -> None:
        for machine in self._machines:
            await machine.kill()


def _changed(membership: Membership, machine_id: str, **changes: Any) -> Membership:
    machines = tuple(
        replace(machine, **changes) if machine.id == machine_id else machine
        for machine in membership.machines
    )
    return replace(membership, machines=machines, revision=membership.revision + 1)
