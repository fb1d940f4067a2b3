"""Tests the generated NATS configuration and credentials against real servers."""

import asyncio
import json
import signal
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import nats
import pytest
from nats.aio.client import Client

from smartgw.features.gateways.local import nats_auth
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.keys import (
    RENEWAL_PERIOD,
    generate_keys,
    load_keys,
    new_accounts,
    write_if_changed,
)
from smartgw.features.gateways.local.nats_auth import (
    HOST_CREDENTIALS_SECONDS,
    admin_credentials,
    issue_host_credentials,
)
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import Installation, Machine, Ports
from smartgw.machine.supervisor.credentials import write_credentials
from smartgw.machine.supervisor.nats_config import render_nats_config
from smartgw.machine.supervisor.steps import LocalMachine
from smartgw_hosts.nats_client.client import NatsClient
from smartgw_hosts.nats_client.credentials import NatsCredentials, NKey
from tests.support.processes.servers import WAIT_TIMEOUT, find_binary, free_port

ACCOUNT, SYSTEM_ACCOUNT = new_accounts()
INSTALLATION = Installation(
    id="test", domain="apps.test", nats_account=ACCOUNT, nats_system_account=SYSTEM_ACCOUNT
)
HOST_KEY = NKey("U", bytes(32))


async def until(condition: Callable[[], bool | Awaitable[bool]]) -> None:
    async with asyncio.timeout(WAIT_TIMEOUT):
        while True:
            result = condition()
            if result if isinstance(result, bool) else await result:
                return
            await asyncio.sleep(0.02)


class Server:
    """A machine's directory and its NATS server."""

    def __init__(self, root: Path, name: str) -> None:
        self.directory = MachineDirectory(root / name)
        self.directory.create()
        self.installation = INSTALLATION
        self.record = Machine(
            id=name,
            cluster="east",
            address="127.0.0.1",
            public_address="192.0.2.1",
            ports=Ports(nats=free_port(), nats_routes=free_port()),
            keys=generate_keys(self.directory),
            state="active",
            joined_at=0,
            version="1",
        )
        self.url = f"tls://127.0.0.1:{self.record.ports.nats}"
        self.process: asyncio.subprocess.Process | None = None
        self.clients: list[Client] = []
        self.errors: list[str] = []

    def render(self, *machines: Machine, now: float | None = None, **options: Any) -> bool:
        """Write the files and reload the server. Return whether the configuration has changed."""
        membership = Membership(installation=self.installation, clusters=(), machines=machines)
        write_credentials(self.directory, membership, self.record, now=now or time.time())
        machine = LocalMachine(
            directory=self.directory,
            membership=membership,
            record=self.record,
            services=cast(Any, None),
            api=cast(Any, None),
        )
        options = {"routes": (), "store_dir": self.directory.data, **options}
        text = render_nats_config(machine, **options)
        changed = write_if_changed(self.directory.nats_config, text)
        if changed and self.process is not None:
            self.process.send_signal(signal.SIGHUP)
        return changed

    async def start(self) -> None:
        log = self.directory.root / "log"
        binary = find_binary("nats-server", "SMARTGW_NATS_SERVER")
        self.process = await asyncio.create_subprocess_exec(
            binary, "-c", self.directory.nats_config, "-l", log
        )
        await until(lambda: log.exists() and "Server is ready" in log.read_text())

    async def wait_reloaded(self) -> None:
        """Wait for the first reload to finish. NATS can reject valid credentials during one."""
        log = self.directory.root / "log"
        await until(lambda: "Reloaded server configuration" in log.read_text())

    async def stop(self) -> None:
        for client in self.clients:
            await client.close()
        if self.process is not None:
            self.process.kill()
            await self.process.wait()

    def tls(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=self.directory.tls_roots)

    def gateway(self) -> NatsCredentials:
        return NatsCredentials.parse(self.directory.nats_credentials.read_text())

    def admin(self, system: bool = False) -> NatsCredentials:
        return admin_credentials(load_keys(self.directory), INSTALLATION, system=system)

    def host(self, host_id: str = "shop-1", age: float = 0) -> NatsCredentials:
        jwt = issue_host_credentials(
            load_keys(self.directory),
            self.installation,
            host_id=host_id,
            user_key=HOST_KEY.public_key,
            now=time.time() - age,
        )
        return NatsCredentials(jwt, HOST_KEY)

    async def connect(self, credentials: NatsCredentials) -> Client:
        async def record_error(error: Exception) -> None:
            self.errors.append(str(error).lower())

        # nats-py leaves a refused connection open, so `stop` must close those clients too.
        client = Client()
        self.clients.append(client)
        await client.connect(
            self.url,
            tls=self.tls(),
            user_jwt_cb=credentials.jwt.encode,
            signature_cb=credentials.sign,
            error_cb=record_error,
            allow_reconnect=False,
            max_reconnect_attempts=1,
        )
        return client

    async def assert_refused(self, credentials: NatsCredentials) -> None:
        with pytest.raises(nats.errors.Error, match=r"(?i)authorization violation"):
            await self.connect(credentials)

    async def assert_violation(self, subject: str) -> None:
        await until(lambda: any(f'"{subject.lower()}"' in error for error in self.errors))
        self.errors.clear()


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[tuple[Server, Server]]:
    servers = Server(tmp_path, "first"), Server(tmp_path, "second")
    yield servers
    for server in servers:
        await server.stop()


@pytest.fixture
async def server(pair: tuple[Server, Server]) -> Server:
    pair[0].render(pair[0].record)
    await pair[0].start()
    return pair[0]


async def test_host_can_only_announce_itself(server: Server) -> None:
    seen = await (await server.connect(server.admin())).subscribe("smartgw.>")
    await server.clients[0].flush()
    host = await server.connect(server.host())
    for subject in (
        "smartgw.east.host.shop-2.announce",
        "smartgw.west.host.shop-1.announce",
        "smartgw.east.gateway.first.report",
        "$JS.API.INFO",
        "$KV.smartgw.apps.shop",
        "$SYS.REQ.SERVER.PING",
        "$SYS.REQ.USER.INFO",
    ):
        await host.publish(subject, b"")
        await server.assert_violation(subject)
    for subject in (">", "_INBOX.>", "$SYS.>", "$KV.smartgw.>", "smartgw.east.host.shop-2.*"):
        await host.subscribe(subject)
        await server.assert_violation(subject)
    for kind in ("announce", "heartbeat", "leave"):
        await host.publish(f"smartgw.east.host.shop-1.{kind}", b"")
        assert (await seen.next_msg(WAIT_TIMEOUT)).subject == f"smartgw.east.host.shop-1.{kind}"


async def test_reply_subjects_cannot_close_a_route(pair: tuple[Server, Server]) -> None:
    first, second = pair
    both = (first.record, second.record)
    for server in pair:
        server.render(*both, routes=both, store_dir=None)
        await server.start()
    seen = await (await second.connect(second.gateway())).subscribe("smartgw.east.host.*.*")
    host = await first.connect(first.host())

    async def is_routed() -> bool:
        await host.publish("smartgw.east.host.shop-1.heartbeat", b"")
        return seen.pending_msgs > 0

    await until(is_routed)
    host._transport.write(b"PUB smartgw.east.host.shop-1.announce a\rb 2\r\nhi\r\n")  # type: ignore[union-attr]
    while (message := await seen.next_msg(WAIT_TIMEOUT)).data != b"hi":
        pass
    assert message.subject == "smartgw.east.host.shop-1.announce"
    assert "Protocol Violation" not in (second.directory.root / "log").read_text()


async def test_whitespace_in_a_reply_subject_does_not_disconnect_subscribers(
    server: Server,
) -> None:
    """The servers of other installations pass on whatever their hosts send."""
    payloads: list[bytes] = []
    client = NatsClient([server.url], name="test", credentials=server.gateway, tls=server.tls)
    client.subscribe_raw(
        "smartgw.east.host.*.*", lambda delivery: payloads.append(delivery.payload)
    )
    await client.start()
    try:
        await client.wait_connected()
        publisher: Any = await server.connect(server.admin())
        payload = b"PING\r\n" * 1_000
        for reply in (b"a\vb", b"a\fb", b"a\rb"):
            line = b"smartgw.east.host.shop-1.announce " + reply
            publisher._transport.write(b"PUB %b 6000\r\n%b\r\n" % (line, payload))
            publisher._transport.write(b"HPUB %b 4 6004\r\njunk%b\r\n" % (line, payload))
        await until(lambda: payloads == [payload] * 6)
    finally:
        await client.stop()


@pytest.mark.parametrize("host_id", ["*", ">", "a.b", "a b", "", "a\n", "{{subject()}}"])
def test_invalid_host_id_is_not_signed(tmp_path: Path, host_id: str) -> None:
    with pytest.raises(ValueError, match="host id"):
        Server(tmp_path, "first").host(host_id)


async def test_host_credentials_expire(server: Server) -> None:
    await server.assert_refused(server.host(age=HOST_CREDENTIALS_SECONDS + 5))


async def test_gateway_can_use_but_not_delete_its_buckets(server: Server) -> None:
    gateway = await server.connect(server.gateway())
    replies = await gateway.subscribe("_INBOX.smartgw.east.first.r")
    config = json.dumps({"name": "KV_smartgw", "subjects": ["$KV.smartgw.>"]}).encode()
    for subject in ("$JS.API.STREAM.CREATE.KV_smartgw", "$KV.smartgw.key"):
        await gateway.publish(subject, config, reply=replies.subject)
        assert "error" not in json.loads((await replies.next_msg(WAIT_TIMEOUT)).data)
    for subject in ("$JS.API.STREAM.DELETE.KV_smartgw", "smartgw.east.host.shop-1.leave"):
        await gateway.publish(subject, b"")
        await server.assert_violation(subject)


async def test_fence_locks_out_only_gateways(server: Server) -> None:
    gateway = await server.connect(server.gateway())
    server.render(server.record, fenced=True)
    await server.wait_reloaded()
    await until(lambda: gateway.is_closed)
    await server.assert_refused(server.gateway())
    await (await server.connect(server.admin())).request("$JS.API.INFO", timeout=WAIT_TIMEOUT)


async def test_removed_machine_loses_its_credentials_and_its_route(
    pair: tuple[Server, Server],
) -> None:
    first, second = pair
    both = (first.record, second.record)
    for server in pair:
        server.render(*both, routes=both, store_dir=None)
        await server.start()
    system = await first.connect(first.admin(system=True))

    async def routes() -> int:
        reply = await system.request(
            "$SYS.REQ.SERVER.PING.ROUTEZ", b'{"server_name":"first"}', timeout=WAIT_TIMEOUT
        )
        return int(json.loads(reply.data)["data"]["num_routes"])

    async def has_routes() -> bool:
        return await routes() > 0

    async def has_no_routes() -> bool:
        return await routes() == 0

    await until(has_routes)
    credentials = [second.gateway(), second.host(), second.admin(), second.admin(system=True)]
    clients = [await first.connect(user) for user in credentials]

    # The removed server keeps running with its old configuration, and keeps dialing.
    first.render(first.record, replace(second.record, state="removed"), routes=both, store_dir=None)
    await first.wait_reloaded()

    await until(lambda: all(client.is_closed for client in clients))
    await until(has_no_routes)
    for user in credentials:
        await first.assert_refused(user)


async def test_configuration_changes_only_when_the_certificate_is_renewed(server: Server) -> None:
    period = RENEWAL_PERIOD.total_seconds()
    start = time.time() // period * period
    assert not server.render(server.record, now=start + period - 1)
    old = server.directory.tls_certificate.read_text()
    gateway = await server.connect(server.gateway())

    assert server.render(server.record, now=start + period)
    await server.wait_reloaded()

    async def serves_new_certificate() -> bool:
        client = cast(Any, await server.connect(server.gateway()))
        served = client._transport._io_writer.get_extra_info("ssl_object").getpeercert(True)
        return bool(served != ssl.PEM_cert_to_DER_cert(old))

    await until(serves_new_certificate)
    await gateway.flush()


async def test_client_reads_new_credentials_for_each_connection(server: Server) -> None:
    credentials = [server.host(age=HOST_CREDENTIALS_SECONDS + 5)]
    client = NatsClient(
        [server.url],
        name="test",
        credentials=lambda: credentials[-1],
        tls=server.tls,
        backoff=(0.01, 0.05),
    )
    await client.start()
    try:
        await until(lambda: "Authorization Violation" in client.last_error)
        credentials.append(server.host())
        await until(lambda: client.connected)
    finally:
        await client.stop()


async def test_a_user_stays_revoked_after_it_leaves_the_list(server: Server) -> None:
    old = server.host()
    later = NKey("U", b"x" * 32).public_key
    server.installation = replace(INSTALLATION, revoked_users=(later,), revocation_count=2)
    server.render(server.record)
    await server.wait_reloaded()
    await server.assert_refused(old)
    await server.connect(server.host())


async def test_hosts_cannot_take_all_connections(
    pair: tuple[Server, Server], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nats_auth, "MAX_HOST_CONNECTIONS", 1)
    server = pair[0]
    server.render(server.record)
    await server.start()
    await server.connect(server.host())
    with pytest.raises(nats.errors.Error, match="maximum account active connections"):
        await server.connect(server.host())
    await server.connect(server.gateway())


async def test_a_host_logs_that_its_issuer_was_removed(
    pair: tuple[Server, Server], caplog: pytest.LogCaptureFixture
) -> None:
    first, second = pair
    first.render(first.record, second.record)
    await first.start()
    client = NatsClient([first.url], name="test", credentials=second.host, tls=first.tls)
    await client.start()
    try:
        await client.wait_connected()
        first.render(first.record)
        await until(lambda: "lost connection" in caplog.text)
    finally:
        await client.stop()
    assert "subscriptions" not in caplog.text
