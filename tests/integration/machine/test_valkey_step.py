"""The Valkey step with real servers and the gateway's own budget client."""

import asyncio
import contextlib
import errno
import gc
import shutil
import socket
import ssl
import tempfile
import threading
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from smartgw.client.client import ApiEndpoint
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.keys import new_accounts
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import Installation, MachineState, Ports
from smartgw.machine.cli.setup import prepare_machine
from smartgw.machine.supervisor.credentials import write_credentials
from smartgw.machine.supervisor.plan import MachinePlan
from smartgw.machine.supervisor.steps import LocalMachine
from smartgw.machine.supervisor.valkey import links, step
from smartgw.machine.supervisor.valkey.links import Links
from smartgw.proxy.limits.budget_counters import BudgetCounters
from smartgw.proxy.limits.budgets import Budget, Charged
from smartgw.proxy.limits.meter import Meter
from smartgw.proxy.limits.redis_client import ReplyStream
from smartgw.proxy.limits.redis_connection import StoreError
from smartgw.proxy.limits.redis_discovery import RedisAddress, RedisTarget
from smartgw.proxy.limits.shared_counters import SharedCounters
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import WindowTable
from smartgw.telemetry.counters import Counters
from smartgw_hosts.tasks import cancel_and_wait
from tests.support.gateways.gateway import wait_until
from tests.support.processes.servers import WAIT_TIMEOUT, free_port
from tests.support.state.nats_machines import Processes
from tests.support.state.state_stores import until

pytestmark = pytest.mark.extended

LIMIT = 1_000


def meter_at(path: Path) -> Meter:
    counters = Counters()
    target = RedisTarget("standalone", (RedisAddress(path=str(path)),))
    meter = Meter(WindowTable(Span.of(60), 1_000), counters)
    meter.app_store = BudgetCounters(SharedCounters(target, "east", 1, 60, counters), WAIT_TIMEOUT)
    return meter


async def charge(meter: Meter, units: int) -> int | None:
    """Charge a daily budget, and return the units used, or None if Valkey is unavailable."""
    outcome = await meter.charge([Budget(("day", "chat", "key"), LIMIT, None, units)], for_app=True)
    return LIMIT - outcome.left[0].remaining if isinstance(outcome, Charged) else None


async def until_used(meter: Meter, units: int) -> None:
    async with asyncio.timeout(WAIT_TIMEOUT):
        while await charge(meter, 0) != units:  # noqa: ASYNC110 - changed by other processes
            await asyncio.sleep(0.02)


class Node:
    """A machine that runs only the Valkey step. `gateway` dials what a gateway would dial."""

    def __init__(self, site: Site, machine_id: str) -> None:
        self.id = machine_id
        self.directory = MachineDirectory(site.root / machine_id)
        self.processes = Processes(self.directory.root)
        self.primary: str | None = None
        self.error = ""
        self.gateway = meter_at(self.directory.redis_socket)
        self.own_server = meter_at(self.directory.valkey_socket)
        self._site = site
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = asyncio.create_task(self._supervise())

    async def power_off(self) -> None:
        await cancel_and_wait(self._task)
        self.processes.kill()
        self.primary = None

    async def _supervise(self) -> None:
        valkey = step.ValkeyStep()
        try:
            while True:
                membership = self._site.membership
                record = membership.machine(self.id)
                assert record is not None
                machine = LocalMachine(
                    directory=self.directory,
                    membership=membership,
                    record=record,
                    services=self.processes,
                    api=ApiEndpoint("unused"),
                )
                try:
                    self.primary = await valkey.reconcile(machine)
                    self.error = ""
                except OSError as error:
                    self.error = str(error)
                await asyncio.sleep(0.05)
        finally:
            await valkey.close()


class Site:
    def __init__(self, root: Path) -> None:
        account, system_account = new_accounts()
        installation = Installation(
            id="test", domain="test", nats_account=account, nats_system_account=system_account
        )
        self.root = root
        self.membership = Membership(installation=installation, clusters=(), machines=())
        self.nodes: list[Node] = []

    async def join(self, machine_id: str, cluster: str = "east") -> Node:
        node = Node(self, machine_id)
        plan = MachinePlan(
            id=machine_id,
            address="127.0.0.1",
            public_address="127.0.0.1",
            ports=Ports(redis=free_port()),
        )
        record = prepare_machine(node.directory, plan, cluster=cluster, state="active")
        self.membership = replace(self.membership, machines=(*self.membership.machines, record))
        write_credentials(node.directory, self.membership, record, now=time.time())
        self.nodes.append(node)
        node.start()
        await until(lambda: node.primary)
        return node

    def set_state(self, node: Node, state: MachineState) -> None:
        machines = tuple(
            replace(machine, state=state) if machine.id == node.id else machine
            for machine in self.membership.machines
        )
        self.membership = replace(self.membership, machines=machines)

    async def dial(
        self, node: Node, *, identity: Node | None
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to a machine's Valkey port with another machine's certificate, or with none."""
        context = ssl.create_default_context(cafile=node.directory.tls_roots)
        if identity is not None:
            context.load_cert_chain(identity.directory.tls_certificate, identity.directory.tls_key)
        record = self.membership.machine(node.id)
        assert record is not None
        return await asyncio.open_connection(record.address, record.ports.redis, ssl=context)

    async def is_admitted(self, node: Node, *, identity: Node | None) -> bool:
        with contextlib.suppress(OSError):
            reader, writer = await self.dial(node, identity=identity)
            try:
                writer.write(b"PING\r\n")
                return await reader.readline() == b"+PONG\r\n"
            finally:
                writer.transport.abort()
        return False


@pytest.fixture
async def site(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(step, "PROBE_SECONDS", 0.1)
    monkeypatch.setattr(step, "COPY_SECONDS", 0.6)
    site = Site(Path(tempfile.mkdtemp()))  # short enough for socket paths
    yield site
    for node in site.nodes:
        for meter in (node.gateway, node.own_server):
            assert meter.app_store is not None
            await meter.app_store.stop()
        await node.power_off()
    shutil.rmtree(site.root)


async def test_budgets_survive_the_loss_and_the_departure_of_the_primary(site: Site) -> None:
    first, second, third = [await site.join(name) for name in "abc"]
    await until(lambda: all(node.primary == "a" for node in site.nodes))
    assert [await charge(node.gateway, 10) for node in site.nodes] == [10, 20, 30]
    await until_used(second.own_server, 30)

    await first.power_off()
    await until(lambda: second.primary == third.primary == "b")
    await until_used(third.gateway, 30)
    assert await charge(third.gateway, 5) == 35

    # The machine returns with an outdated count, and neither takes over nor lowers the count.
    first.start()
    await until(lambda: first.primary == "b")
    await until_used(first.own_server, 35)

    # A charge that no machine has copied yet is handed over.
    assert await charge(second.gateway, 5) == 40
    site.set_state(second, "leaving")
    await until(lambda: first.primary == second.primary == third.primary != "b")
    await until_used(first.gateway, 40)
    await until_used(third.gateway, 40)
    assert await charge(third.gateway, 1) == 41
    await until_used(second.gateway, 41)  # its connection to the local server was closed


async def test_a_switch_that_fails_does_not_split_the_budgets(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = [await site.join(name) for name in "ab"]
    await until(lambda: second.primary == "a")
    replace_link = links._replace_link

    def fail_on_second(link: Path, target: str) -> None:
        if link == second.directory.redis_socket:
            raise OSError(errno.ENOSPC, "full")
        replace_link(link, target)

    monkeypatch.setattr(links, "_replace_link", fail_on_second)
    site.set_state(first, "leaving")
    await until(lambda: "full" in second.error and first.primary == "b")
    site.set_state(first, "active")
    await until(lambda: first.primary == "a")

    await until_used(first.gateway, 0)
    assert await charge(first.gateway, 100) == 100
    await until_used(second.gateway, 100)
    await until_used(second.own_server, 100)
    assert await charge(second.gateway, 5) == 105
    assert await charge(first.gateway, 0) == 105


async def test_a_switch_that_waits_for_the_disk_is_not_blamed_on_valkey(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = [await site.join(name) for name in "ab"]
    await until(lambda: second.primary == "a")
    is_stalled, disk_works, replace_link = threading.Event(), threading.Event(), links._replace_link

    def stalled(link: Path, target: str) -> None:
        is_stalled.set()
        disk_works.wait(WAIT_TIMEOUT)
        replace_link(link, target)

    monkeypatch.setattr(links, "_replace_link", stalled)
    await first.power_off()
    await until(is_stalled.is_set)
    monkeypatch.setattr(step, "UNRESPONSIVE_SECONDS", 0.0)
    await asyncio.sleep(0.2)
    error = second.error
    disk_works.set()
    assert not error
    await until(lambda: second.primary == "b")


async def test_a_single_machine_keeps_its_budgets_when_valkey_crashes(site: Site) -> None:
    node = await site.join("a")
    assert await charge(node.gateway, 7) == 7
    snapshot = node.directory.data / "valkey" / "dump.rdb"
    await until(lambda: snapshot.exists() and b"chat" in snapshot.read_bytes())
    node.processes.kill()
    await until_used(node.gateway, 7)


@pytest.mark.parametrize("can_save", [True, False])
async def test_valkey_saves_before_it_stops_but_stops_even_if_it_cannot(
    site: Site, monkeypatch: pytest.MonkeyPatch, can_save: bool
) -> None:
    monkeypatch.setattr(step, "COPY_SECONDS", 3_600.0)
    node = await site.join("a")
    assert await charge(node.gateway, 7) == 7
    if not can_save:
        (node.directory.data / "valkey" / "dump.rdb").mkdir()
    async with asyncio.timeout(WAIT_TIMEOUT):
        await node.processes.stop(step.VALKEY)
    if can_save:
        await until_used(node.gateway, 7)


async def test_the_relay_works_while_the_supervisors_are_blocked(site: Site) -> None:
    """A blocking client stops this event loop, as a write to a stalled disk would."""
    first, second, third = [await site.join(f"gw-{number}") for number in (1, 2, 3)]
    await until(lambda: second.primary == third.primary == first.id)

    def ping() -> bool:
        with socket.socket(socket.AF_UNIX) as client, contextlib.suppress(ConnectionError):
            client.settimeout(WAIT_TIMEOUT)
            client.connect(str(third.directory.redis_socket))
            client.sendall(b"PING\r\n")
            return client.recv(100) == b"+PONG\r\n"
        return False

    wait_until(ping)
    first.processes.kill()
    wait_until(ping, description="a failover without the supervisors' event loop")


async def test_a_switch_between_other_machines_writes_nothing(tmp_path: Path) -> None:
    directory = MachineDirectory(tmp_path)
    directory.create()
    links = Links(directory, "a")
    await links.route_to("b")
    directory.redis_socket.with_suffix(".new").mkdir()  # makes a write fail
    await links.route_to("c")
    assert directory.redis_socket.resolve() == directory.redis_relay_socket


async def test_only_current_machines_of_the_cluster_are_admitted(site: Site) -> None:
    first, second, third = [await site.join(name) for name in "abc"]
    other_cluster = await site.join("d", "west")
    await until(lambda: second.primary == third.primary == "a")
    assert other_cluster.primary == "d"
    assert await site.is_admitted(first, identity=second)
    assert not await site.is_admitted(first, identity=None)
    assert not await site.is_admitted(first, identity=other_cluster)

    streams = [await site.dial(first, identity=node) for node in (second, third)]
    for reader, writer in streams:
        writer.write(b"PING\r\n")
        await reader.readline()
    site.set_state(second, "removed")
    with contextlib.suppress(ConnectionError):
        assert await streams[0][0].read() == b""
    assert not await site.is_admitted(first, identity=second)
    reader, writer = streams[1]
    writer.write(b"PING\r\n")
    assert await reader.readline() == b"+PONG\r\n"
    for _, writer in streams:
        writer.transport.abort()


async def test_commands_go_only_to_the_machine_with_the_pinned_key(site: Site) -> None:
    _, second, _ = [await site.join(name) for name in "abc"]
    await until(lambda: second.primary == "a")
    await second.power_off()
    first, own, third = site.membership.machines
    with_swapped_port = replace(third, ports=first.ports)
    links = Links(second.directory, second.id)
    await links.update([first, own, with_swapped_port])
    try:
        async with links.client("a") as genuine, links.client("c") as impostor:
            assert await genuine.ping()
            with pytest.raises(StoreError, match="another machine answers"):
                await impostor.ping()
    finally:
        await links.close()


async def test_a_machine_cannot_reconfigure_another_machines_server(site: Site) -> None:
    first, second = [await site.join(name) for name in "ab"]
    await until(lambda: second.primary == "a")
    reader, writer = await site.dial(first, identity=second)
    for command in ("CONFIG SET protected-mode no", "REPLICAOF NO ONE", "ACL SETUSER other on"):
        writer.write(f"{command}\r\n".encode())
        assert (await reader.readline()).startswith(b"-NOPERM"), command
    writer.transport.abort()


async def test_closing_the_listener_during_an_accept_leaks_no_socket(site: Site) -> None:
    node = await site.join("a")
    await node.power_off()
    (record,) = site.membership.machines
    for iterations in range(5):
        links = Links(node.directory, node.id)
        await links.update([record, replace(record, id="b")])
        with socket.create_connection((record.address, record.ports.redis)) as client:
            client.setblocking(False)
            client.shutdown(socket.SHUT_WR)
            for _ in range(iterations):
                await asyncio.sleep(0)
            await links.close()
            await asyncio.sleep(0)
            gc.collect()  # A leaked socket causes a ResourceWarning, which fails the test.
            with contextlib.suppress(ConnectionError):
                async with asyncio.timeout(WAIT_TIMEOUT):
                    assert await asyncio.get_running_loop().sock_recv(client, 1) == b""


async def test_a_dial_canceled_right_after_its_handshake_leaks_no_socket(site: Site) -> None:
    _, second = [await site.join(name) for name in "ab"]
    await until(lambda: second.primary == "a")
    await second.power_off()
    links = Links(second.directory, second.id)
    await links.update(site.membership.machines)
    sockets = []

    class Canceled(ReplyStream):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            super().connection_made(transport)
            sockets.append(transport.get_extra_info("socket"))
            asyncio.get_running_loop()._remove_reader(sockets[0].fileno())  # as if the peer hung
            dial.cancel()

    dial = asyncio.create_task(links._dial("a", Canceled))
    await asyncio.wait([dial])
    await links.close()
    assert [sock.fileno() for sock in sockets] == [-1]


async def test_a_canceled_update_leaves_no_listener(site: Site) -> None:
    node = await site.join("a")
    await node.power_off()
    (record,) = site.membership.machines
    for iterations in range(5):
        links = Links(node.directory, node.id)
        update = asyncio.create_task(links.update([record, replace(record, id="b")]))
        for _ in range(iterations):
            await asyncio.sleep(0)
        await cancel_and_wait(update)
        await links.close()
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(record.address, record.ports.redis)
        with pytest.raises((ConnectionRefusedError, FileNotFoundError)):
            await asyncio.open_unix_connection(node.directory.redis_relay_socket)


async def test_the_step_fails_while_the_local_server_hangs(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, standby = [await site.join(name) for name in "ab"]
    await until(lambda: standby.primary == "a")
    await until_used(standby.own_server, 0)
    monkeypatch.setattr(step, "UNRESPONSIVE_SECONDS", 1.0)
    standby.processes.freeze()
    await until(lambda: "not responding" in standby.error)
    standby.processes.kill()
    await until(lambda: not standby.error)
