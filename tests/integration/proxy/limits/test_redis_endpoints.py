"""Tests for connecting to standalone Redis, Sentinel and Redis Cluster, and for TLS."""

import asyncio
import datetime
import hashlib
import logging
import socket
import ssl
import struct
from dataclasses import replace
from pathlib import Path
from typing import Literal

import pytest
import uvloop
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from redis.crc import key_slot

from smartgw.proxy.limits import redis_discovery
from smartgw.proxy.limits.redis_client import RedisClient, ReplyStream
from smartgw.proxy.limits.redis_connection import StoreError, pack
from smartgw.proxy.limits.redis_discovery import RedisAddress, RedisTarget
from smartgw.telemetry.counters import StoreFault
from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.servers import stop_listening
from smartgw_hosts.tasks import cancel_and_wait
from tests.support.limits.shared_counters import counters_client
from tests.support.paths import REPO
from tests.support.processes.servers import Sentinel, Valkey, free_port
from tests.support.services.tcp_servers import listening
from tests.support.state.state_stores import until

SLOT = key_slot(b"c1")
TIMEOUT = 30.0


class ClusterNode(Valkey):
    """A Redis Cluster node."""

    def __init__(self) -> None:
        super().__init__(
            "--cluster-enabled",
            "yes",
            "--cluster-node-timeout",
            "2000",
            "--cluster-port",
            str(free_port()),
        )

    @property
    def id(self) -> str:
        return self.request("CLUSTER", "MYID").splitlines()[1]


async def test_sentinels_name_the_primary_and_its_successor() -> None:
    """The primary that the Sentinels report is used, including after a failover."""
    with Valkey() as primary, Valkey("--replicaof", "127.0.0.1", str(primary.port)) as replica:
        await until(lambda: "slave0" in primary.request("INFO", "replication"))
        with Sentinel(primary) as sentinel:
            addresses = (RedisAddress("127.0.0.1", 1), RedisAddress("127.0.0.1", sentinel.port))
            endpoints = RedisTarget("sentinel", addresses, primary="counters", password=None)
            async with counters_client(endpoints) as client:
                client.submit("app x 1")
                assert (await client.take_verdicts(1))[0][0] == 0
                assert "app x 1" in primary.request("KEYS", "*")
                await until(
                    lambda: str(replica.port) in sentinel.request("SENTINEL REPLICAS counters")
                )
                primary.kill()
                await until(lambda: not client.up)
                await until(lambda: client.up)
                client.submit("app x 2")
                assert (await client.take_verdicts(1))[0][0] == 0
                assert "app x 2" in replica.request("KEYS", "*")


@pytest.mark.parametrize("kind", ["sentinel", "cluster"])
async def test_a_silent_server_does_not_hide_the_others(
    kind: Literal["sentinel", "cluster"],
) -> None:
    """A machine that has lost power refuses nothing. It is not queried first again."""
    queries = []

    async def ignore(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        queries.append(await reader.read())
        writer.close()

    with ClusterNode() if kind == "cluster" else Valkey() as server, Sentinel(server) as sentinel:
        if kind == "cluster":
            server.request("CLUSTER", "ADDSLOTSRANGE", "0", "16383")
            await until(lambda: "cluster_state:ok" in server.request("CLUSTER", "INFO"))
        async with listening(ignore) as silent:
            ports = (silent, sentinel.port if kind == "sentinel" else server.port)
            addresses = tuple(RedisAddress("127.0.0.1", port) for port in ports)
            target = RedisTarget(kind, addresses, primary="counters")
            async with counters_client(target) as client:
                await until(lambda: client.up and queries)
            queries.clear()
            (await redis_discovery.connect(target, "c1", TIMEOUT)).close()
        assert not queries


async def test_a_sentinel_that_names_a_lost_primary_does_not_hide_the_others() -> None:
    async def name_silent_server(
        reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        await reader.read(1000)
        writer.write(pack(["127.0.0.1", str(silent.getsockname()[1])]))
        writer.close()

    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        Valkey() as primary,
        Sentinel(primary) as sentinel,
    ):
        async with listening(name_silent_server) as outdated:
            addresses = tuple(RedisAddress("127.0.0.1", port) for port in (outdated, sentinel.port))
            async with counters_client(RedisTarget("sentinel", addresses, "counters")) as client:
                await until(lambda: client.up)


@pytest.mark.parametrize("kind", ["standalone", "sentinel"])
async def test_an_address_that_hangs_does_not_hide_the_names_other_addresses(
    kind: Literal["standalone", "sentinel"],
) -> None:
    """The kernel accepts connections for a process that is frozen."""
    with Valkey() as server, Sentinel(server) as sentinel:
        port = sentinel.port if kind == "sentinel" else server.port
        resolver = CachingResolver(lookup=lambda _: ("127.0.0.2", "127.0.0.1"))
        address = RedisAddress("redis.example", port)
        target = RedisTarget(kind, (address,), primary="counters", resolver=resolver)
        with socket.create_server(("127.0.0.2", port)):
            async with counters_client(target) as client:
                await until(lambda: client.up)


async def test_a_name_that_no_sentinel_knows() -> None:
    """The error says that no Sentinel knows the primary."""
    with Valkey() as primary, Sentinel(primary) as sentinel:
        endpoints = RedisTarget(
            "sentinel", (RedisAddress("127.0.0.1", sentinel.port),), primary="other"
        )
        with pytest.raises(StoreError) as raised:
            await redis_discovery.connect(endpoints, "c1", TIMEOUT)
        assert raised.value.fault is StoreFault.REFUSED


async def test_a_primary_that_refuses_to_name_its_role_keeps_no_connection() -> None:
    with Valkey() as primary, Sentinel(primary) as sentinel:
        primary.request("ACL", "SETUSER", "default", "-role")
        address = RedisAddress("127.0.0.1", sentinel.port)
        target = RedisTarget("sentinel", (address,), primary="counters")
        with pytest.raises(StoreError, match="NOPERM"):
            await redis_discovery.connect(target, "c1", TIMEOUT)
        await until(lambda: "cmd=role" not in primary.request("CLIENT", "LIST"))


async def test_the_cluster_node_that_owns_the_slot_is_used() -> None:
    """All counters share one hash tag, and the client follows the slot when it moves."""
    with ClusterNode() as first_node, ClusterNode() as second_node:
        first_node.request(
            "CLUSTER", "MEET", "127.0.0.1", str(second_node.port), second_node.options[-1]
        )
        first_node.request("CLUSTER", "ADDSLOTSRANGE", "0", "8191")
        second_node.request("CLUSTER", "ADDSLOTSRANGE", "8192", "16383")
        for node in (first_node, second_node):
            await until(lambda m=node: "cluster_state:ok" in m.request("CLUSTER", "INFO"))  # type: ignore[misc]
        owner, rest = (first_node, second_node) if SLOT < 8192 else (second_node, first_node)
        endpoints = RedisTarget("cluster", (RedisAddress("127.0.0.1", rest.port),))
        async with counters_client(endpoints) as client:
            client.submit("app x 1")
            assert (await client.take_verdicts(1))[0][0] == 0
            assert int(owner.request("CLUSTER", "COUNTKEYSINSLOT", str(SLOT))[1:]) > 0
            # The slot moves, as an operator would move it.
            owner.request("FLUSHALL")
            rest.request("CLUSTER", "SETSLOT", str(SLOT), "NODE", rest.id)
            owner.request("CLUSTER", "SETSLOT", str(SLOT), "NODE", rest.id)
            client.submit("app x 1")
            await client.take_verdicts(1)
            assert client.shared.breaker.fault is StoreFault.MOVED
            await until(lambda: client.up)
            client.submit("app x 1")
            assert (await client.take_verdicts(1))[0][0] == 0
            assert int(rest.request("CLUSTER", "COUNTKEYSINSLOT", str(SLOT))[1:]) > 0


def certificate(folder: Path) -> tuple[Path, Path]:
    """Write a self-signed certificate for 127.0.0.1 and localhost, and its key."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "store")])
    now = datetime.datetime.now(datetime.UTC)
    cert = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(now - datetime.timedelta(hours=1))
        .not_valid_after(now + datetime.timedelta(hours=1))
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
        .sign(key, hashes.SHA256())
    )
    public, private = folder / "store.pem", folder / "store.key"
    public.write_bytes(cert.public_bytes(serialization.Encoding.PEM))
    private.write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
    )
    return public, private


class TlsTerminator(asyncio.Protocol):
    """Terminates TLS in front of a server that was built without TLS support."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._buffered = b""
        self._backend: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._client = transport
        self._task = asyncio.ensure_future(self._join())

    async def _join(self) -> None:
        loop = asyncio.get_running_loop()
        self._backend, _ = await loop.create_connection(
            lambda: _ReturnPath(self._client), "127.0.0.1", self._port
        )
        self._backend.write(self._buffered)

    def data_received(self, data: bytes) -> None:
        if self._backend is None:
            self._buffered += data
        else:
            self._backend.write(data)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._backend is not None:
            self._backend.close()


class _ReturnPath(asyncio.Protocol):
    def __init__(self, client: asyncio.BaseTransport) -> None:
        self._client = client

    def data_received(self, data: bytes) -> None:
        self._client.write(data)  # type: ignore[attr-defined]


async def test_tls_with_a_private_ca(tmp_path: Path) -> None:
    """Valkeys:// uses TLS, and a server that fails hostname verification is not used."""
    public, private = certificate(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(public, private)
    with Valkey() as server:
        tls_server = await asyncio.get_running_loop().create_server(
            lambda: TlsTerminator(server.port), "127.0.0.1", 0, ssl=context
        )
        port = tls_server.sockets[0].getsockname()[1]
        client_context = ssl.create_default_context(cafile=public)
        async with counters_client(
            RedisTarget("standalone", (RedisAddress("localhost", port),), tls=client_context)
        ) as client:
            client.submit("app x 1")
            assert (await client.take_verdicts(1))[0][0] == 0
        for host, tls in (
            ("127.0.0.1", client_context),
            ("localhost", ssl.create_default_context()),
        ):
            with pytest.raises(StoreError) as raised:
                await redis_discovery.connect(
                    RedisTarget("standalone", (RedisAddress(host, port),), tls=tls), "c1", TIMEOUT
                )
            assert raised.value.fault is StoreFault.TLS
        await stop_listening(tls_server)
        await asyncio.sleep(0.05)


@pytest.mark.parametrize("kind", ["sentinel", "cluster"])
async def test_discovery_verifies_tls(kind: Literal["sentinel", "cluster"], tmp_path: Path) -> None:
    """Discovery sends its question only to a server with a trusted certificate for its name."""
    public, private = certificate(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(public, private)
    trusting = ssl.create_default_context(cafile=public)
    with ClusterNode() as node, Sentinel(node) as sentinel:
        backend = sentinel if kind == "sentinel" else node
        tls_server = await asyncio.get_running_loop().create_server(
            lambda: TlsTerminator(backend.port), "127.0.0.1", 0, ssl=context
        )
        port = tls_server.sockets[0].getsockname()[1]

        async def failure(host: str, tls: ssl.SSLContext) -> StoreError:
            target = RedisTarget(kind, (RedisAddress(host, port),), primary="other", tls=tls)
            with pytest.raises(StoreError) as raised:
                await redis_discovery.connect(target, "c1", TIMEOUT)
            return raised.value

        # The server answers, although it knows no such primary and no owner of the slot.
        answer = "no Sentinel knows" if kind == "sentinel" else "no Redis Cluster node serves"
        assert answer in str(await failure("localhost", trusting))
        assert (await failure("127.0.0.1", trusting)).fault is StoreFault.TLS
        assert (await failure("localhost", ssl.create_default_context())).fault is StoreFault.TLS
        await stop_listening(tls_server)


async def test_a_sentinel_that_requires_a_password() -> None:
    with Valkey() as primary, Sentinel(primary) as sentinel:
        for server in (primary, sentinel):
            server.request("ACL", "SETUSER", "default", ">secret")
        address = RedisAddress("127.0.0.1", sentinel.port)
        target = RedisTarget("sentinel", (address,), primary="counters", password="secret")
        (await redis_discovery.connect(target, "c1", TIMEOUT)).close()
        for password in (None, "wrong"):
            with pytest.raises(StoreError) as raised:
                await redis_discovery.connect(replace(target, password=password), "c1", TIMEOUT)
            assert raised.value.fault is StoreFault.AUTH


@pytest.mark.parametrize(
    ("answer", "message"),
    [
        (b"-ERR unknown command 'AUTH', with args 'secret'\r\n", "replied with ERR"),
        (b"-WRONGPASS secret\r\n", "replied with WRONGPASS"),
        (b"secret\r\n", "the reply is malformed"),
        (b"", "the connection was closed"),
        pytest.param(b"$9999999\r\n" + bytes(2 << 20), "the reply is too large", id="large"),
        pytest.param(b">1\r\n+a\r\n" * 5_000, "the connection was closed", id="pushes"),
    ],
)
async def test_discovery_neither_retries_nor_quotes_the_server(
    answer: bytes, message: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    commands = []

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        commands.append(await reader.read(1000))
        writer.write(answer)
        writer.close()

    async with listening(respond) as port:
        target = RedisTarget("cluster", (RedisAddress("127.0.0.1", port),), password="secret")
        with pytest.raises(StoreError) as raised:
            await redis_discovery.connect(target, "c1", TIMEOUT)
    assert str(raised.value) == message
    assert commands == [pack(["AUTH", "secret"])]
    assert "secret" not in caplog.text


def test_a_reset_between_two_commands_opens_a_new_connection() -> None:
    """Workers run on uvloop, which raises RuntimeError for a write to the old connection."""
    servers: list[asyncio.StreamWriter] = []
    clients: list[asyncio.Transport] = []

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        servers.append(writer)
        await reader.read(1000)
        writer.write(b"+PONG\r\n")

    async def scenario() -> None:
        async def dial(protocol: type[ReplyStream]) -> tuple[asyncio.Transport, ReplyStream]:
            loop = asyncio.get_running_loop()
            transport, stream = await loop.create_connection(protocol, "127.0.0.1", port)
            clients.append(transport)
            return transport, stream

        async with listening(respond) as port, RedisClient(dial) as client:
            assert await client.execute_command("PING")
            reset_on_close = (socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            servers[0].get_extra_info("socket").setsockopt(*reset_on_close)
            servers[0].transport.abort()
            await until(clients[0].is_closing)
            assert await client.execute_command("PING")
            servers[1].transport.abort()

    uvloop.run(scenario())


@pytest.mark.parametrize("iterations", range(8))
async def test_a_client_is_closed_whenever_its_task_is_canceled(iterations: int) -> None:
    transports: list[asyncio.Transport] = []
    answered = asyncio.Event()

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1000)
        writer.write(b"+PONG\r\n")
        writer.close()

    async def dial(protocol: type[ReplyStream]) -> tuple[asyncio.Transport, ReplyStream]:
        loop = asyncio.get_running_loop()
        transport, stream = await loop.create_connection(protocol, "127.0.0.1", port)
        transports.append(transport)
        return transport, stream

    async def ping() -> None:
        async with RedisClient(dial) as client:
            await client.execute_command("PING")
            answered.set()

    async with listening(respond) as port:
        task = asyncio.create_task(ping())
        await answered.wait()
        for _ in range(iterations):
            await asyncio.sleep(0)
        await cancel_and_wait(task)
        (transport,) = transports
        assert transport.is_closing()


async def test_a_standalone_server_needs_no_redis_package(monkeypatch: pytest.MonkeyPatch) -> None:
    """Workers would otherwise pay for the package's memory."""
    monkeypatch.setattr(redis_discovery, "RedisClient", None)
    with Valkey() as server:
        target = RedisTarget("standalone", (RedisAddress("127.0.0.1", server.port),))
        (await redis_discovery.connect(target, "c1", TIMEOUT)).close()


async def test_a_unix_socket_and_a_database(tmp_path: Path) -> None:
    """A local server needs no port, and the configured database is selected."""
    path = tmp_path / "v.sock"
    with Valkey("--unixsocket", str(path)) as server:
        endpoints = RedisTarget("standalone", (RedisAddress(path=str(path)),), database=3)
        async with counters_client(endpoints) as client:
            client.submit("app x 1")
            assert (await client.take_verdicts(1))[0][0] == 0
        assert "db3" in server.request("INFO", "keyspace")


async def test_the_example_configuration_works() -> None:
    """infra/valkey/valkey.conf admits only the gateway."""
    text = (REPO / "infra/valkey/valkey.conf").read_text()
    digest = hashlib.sha256(b"secret").hexdigest()
    with Valkey(config=text.replace("#" + "0" * 64, f"#{digest}")) as server:
        address = RedisAddress("127.0.0.1", server.port)
        endpoints = RedisTarget(
            "standalone", (address,), username="smartgw", password="secret", database=1
        )
        async with counters_client(endpoints) as client:
            client.submit("app x 1")
            assert (await client.take_verdicts(1))[0] == (0, [1, 60_000_000])
        assert server.request("GET", "x").startswith("-NOAUTH")


@pytest.mark.parametrize(
    "answer", [b"*0\r\n", b":1\r\n", b"*2\r\n$1\r\n\xff\r\n$1\r\nx\r\n", b"*1\r\n*1\r\n:0\r\n"]
)
async def test_an_invalid_address_reply_is_an_error(answer: bytes) -> None:
    """A malformed reply from a Sentinel or cluster node causes an error, not a crash."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1000)
        writer.write(answer)
        await writer.drain()
        writer.close()

    async with listening(respond) as port:
        address = RedisAddress("127.0.0.1", port)
        for endpoints in (
            RedisTarget("sentinel", (address,), primary="counters"),
            RedisTarget("cluster", (address,)),
        ):
            with pytest.raises(StoreError):
                await redis_discovery.connect(endpoints, "c1", TIMEOUT)
