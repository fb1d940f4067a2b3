"""Tests the NATS client against a real server, covering every known silent failure mode."""

import asyncio
import errno
import inspect
import logging
import ssl
import threading
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import ClassVar
from unittest.mock import AsyncMock

import nkeys
import pytest
import uvloop
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from nacl.utils import random as random_bytes

from smartgw_hosts.nats_client import queue
from smartgw_hosts.nats_client.client import NatsClient, NatsUnavailable
from smartgw_hosts.nats_client.connection import NatsAddress
from smartgw_hosts.nats_client.queue import MAX_JOBS, MAX_QUEUED_BYTES, Delivery
from tests.support.processes.servers import WAIT_TIMEOUT, Nats, free_port
from tests.support.services.relays import Relay
from tests.support.services.tcp_servers import listening
from tests.support.state.state_stores import until

ReceivedMessages = list[tuple[str, bytes]]


@asynccontextmanager
async def running_client(
    *servers: str,
    subjects: tuple[str, ...] = ("t.>",),
    handler: Callable[[str, bytes], None] | None = None,
    limit: int = 20_000,
    up: bool = True,
    nkey_seed: str | None = None,
    tls: ssl.SSLContext | None = None,
    on_state: Callable[[bool], None] | None = None,
    ping_interval: float = 5.0,
    timeout: float = 10.0,
) -> AsyncIterator[tuple[NatsClient, ReceivedMessages]]:
    """Yield a started client with a short reconnect delay, and the messages that it receives."""
    messages: ReceivedMessages = []
    nats_client = NatsClient(
        servers,
        name="test",
        nkey_seed=nkey_seed,
        tls=tls,
        on_state=on_state,
        ping_interval=ping_interval,
        timeout=timeout,
        backoff=(0.05, 0.2),
    )
    for subject in subjects:
        nats_client.subscribe(
            subject, handler or (lambda s, p: messages.append((s, p))), limit=limit
        )
    await nats_client.start()
    try:
        if up:
            await wait_connected(nats_client)
        yield nats_client, messages
    finally:
        await nats_client.stop()


async def wait_connected(nats_client: NatsClient) -> None:
    async with asyncio.timeout(WAIT_TIMEOUT):
        await nats_client.wait_connected()


async def round_trip(nats_client: NatsClient, messages: ReceivedMessages, payload: bytes) -> bool:
    """Return whether the client receives a message that it publishes itself."""
    if not nats_client.publish("t.probe", payload):
        return False
    await nats_client.ping()
    return ("t.probe", payload) in messages


def user() -> tuple[str, str]:
    """Return the seed and public key of a new NKey user."""
    seed = nkeys.encode_seed(random_bytes(32), nkeys.PREFIX_BYTE_USER)
    return seed.decode(), nkeys.from_seed(bytearray(seed)).public_key.decode()


def users(*public: str, permissions: str = "") -> str:
    listed = ", ".join(f"{{ nkey: {key} {permissions} }}" for key in public)
    return f"authorization {{ users: [ {listed} ] }}"


async def raw_publish(server: Nats, *commands: bytes) -> None:
    """Write raw protocol commands to the server, as a malicious publisher would."""
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    await reader.readline()
    writer.write(b'CONNECT {"verbose":false,"headers":true}\r\n' + b"".join(commands) + b"PING\r\n")
    while (line := await reader.readline()) != b"PONG\r\n":
        assert line == b"PING\r\n"  # the server pings connections that are a few seconds old
    writer.close()
    await writer.wait_closed()


def lines(caplog: pytest.LogCaptureFixture, part: str) -> list[str]:
    return [line for line in caplog.messages if part in line]


async def test_publish_ping_and_receive() -> None:
    """A published message is received, and ping() returns only after it was handled."""
    async with Nats() as server, running_client(server.url) as (nats_client, messages):
        assert nats_client.publish("t.a", b"1")
        assert await nats_client.ping() > 0
        assert messages == [("t.a", b"1")]


async def test_a_late_pong_is_harmless() -> None:
    """A PONG that arrives after ping() timed out does not end the read loop."""
    async with Nats() as server, running_client(server.url, timeout=0.5) as (nats_client, messages):
        server.freeze()
        with pytest.raises(NatsUnavailable):
            await nats_client.ping()
        server.thaw()
        await until(lambda: server.ready())
        assert await round_trip(nats_client, messages, b"after")
        assert nats_client.counters["generations"] == 1


async def test_a_handler_exception_affects_only_its_message(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """An exception in a handler is counted, logged once, and the next message is handled."""
    handled = []

    def handler(subject: str, payload: bytes) -> None:
        if payload == b"bad":
            raise RuntimeError("a handler's fault")
        handled.append(payload)

    async with Nats() as server, running_client(server.url, handler=handler) as (nats_client, _):
        for payload in (b"bad", b"1", b"bad", b"2", b"bad"):
            nats_client.publish("t.a", payload)
        await nats_client.ping()
        assert handled == [b"1", b"2"]
        assert nats_client.counters["handler_errors"] == 3
        assert nats_client.counters["generations"] == 1
    assert len(lines(caplog, "handler failed")) == 1


async def test_an_on_state_exception_is_harmless() -> None:
    """An exception in the callback stops neither the connection nor its supervision."""
    states = []

    def on_state(up: bool) -> None:
        states.append(up)
        raise RuntimeError("a callback's fault")

    async with (
        Nats() as server,
        running_client(server.url, on_state=on_state) as (nats_client, messages),
    ):
        server.kill()
        await until(lambda: not nats_client.connected)
        server.start()
        await wait_connected(nats_client)
        assert await round_trip(nats_client, messages, b"after")
    assert states == [True, False, True, False]


async def test_a_user_removed_and_restored(caplog: pytest.LogCaptureFixture) -> None:
    """The client recovers from an error that closes the library's client, logging each change."""
    seed, public = user()
    _, other = user()
    async with (
        Nats(users(public, other)) as server,
        running_client(server.url, nkey_seed=seed) as (nats_client, messages),
    ):
        server.reload(users(other))
        await until(lambda: nats_client.counters["dial_failures"] >= 5)
        assert not nats_client.connected
        assert not nats_client.publish("t.a", b"refused")
        server.reload(users(public, other))
        await wait_connected(nats_client)
        assert await round_trip(nats_client, messages, b"after")
    log_lines = lines(caplog, "cannot connect")
    assert "authorization violation" in log_lines[0].lower()
    # A busy server may close before sending its error. That is a new reason, also logged once.
    assert len(log_lines) == len(set(log_lines)) < nats_client.counters["dial_failures"]
    assert seed not in caplog.text


async def test_bad_credentials_do_not_fail_startup(caplog: pytest.LogCaptureFixture) -> None:
    """start() returns despite rejected credentials, and connects once they are accepted."""
    seed, public = user()
    _, other = user()
    async with (
        Nats(users(other)) as server,
        running_client(server.url, nkey_seed=seed, up=False) as (nats_client, messages),
    ):
        await until(lambda: nats_client.counters["dial_failures"] >= 5)
        assert len(lines(caplog, "cannot connect")) == 1
        with pytest.raises(NatsUnavailable):
            await nats_client.ping()
        server.reload(users(other, public))
        await wait_connected(nats_client)
        assert await round_trip(nats_client, messages, b"after")


async def test_exceeding_the_subscription_limit_counts_as_disconnected(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The client stays disconnected until the server's `max_subscriptions` limit is lifted.

    A connection that lacks a subscription would answer PINGs but deliver no heartbeats.
    """
    async with (
        Nats("max_subscriptions: 1") as server,
        running_client(server.url, subjects=("t.>", "u.>"), up=False) as (nats_client, messages),
    ):
        await until(lambda: nats_client.counters["dial_failures"] >= 2)
        assert not nats_client.connected
        assert lines(caplog, "maximum subscriptions exceeded")
        server.kill()
        server.configure("")
        server.start()
        await wait_connected(nats_client)
        assert await round_trip(nats_client, messages, b"after")


async def test_a_denied_subscription_counts_as_disconnected(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A denied or revoked subscription is reported as an outage instead of failing silently."""
    seed, public = user()
    allowed, denied = users(public), users(public, permissions=", permissions: {subscribe: x}")
    async with (
        Nats(denied) as server,
        running_client(server.url, nkey_seed=seed, up=False) as (nats_client, messages),
    ):
        await until(lambda: nats_client.counters["dial_failures"] >= 2)
        assert not nats_client.connected
        assert lines(caplog, "permissions violation for subscription")
        server.reload(allowed)
        await wait_connected(nats_client)
        assert await round_trip(nats_client, messages, b"after")
        server.reload(denied)
        await until(lambda: not nats_client.connected)
        with pytest.raises(NatsUnavailable):
            await nats_client.ping()


async def test_a_denied_publish_is_logged_and_keeps_the_connection(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The permission error is logged only once."""
    seed, public = user()
    config = users(public, permissions=", permissions: {publish: t.ok}")
    async with (
        Nats(config) as server,
        running_client(server.url, nkey_seed=seed) as (nats_client, messages),
    ):
        for _ in range(3):
            nats_client.publish("t.no", b"1")
        nats_client.publish("t.ok", b"2")
        await nats_client.ping()
        assert messages == [("t.ok", b"2")]
        assert nats_client.counters["errors"] == 3
        assert nats_client.counters["generations"] == 1
    assert len(lines(caplog, "permissions violation for publish")) == 1


def test_a_publish_on_a_broken_connection_raises_nothing() -> None:
    """uvloop closes the socket before the read loop ends, and then refuses writes."""

    async def publish_on() -> None:
        async with Nats() as server, running_client(server.url) as (nats_client, _):
            server.freeze()
            assert nats_client.publish("t.a", b"unread, so the connection is reset")
            await asyncio.sleep(0.01)
            server.kill()
            while nats_client.publish("t.a", b"x"):  # noqa: ASYNC110
                await asyncio.sleep(0)
            assert not nats_client.connected

    uvloop.run(publish_on())


async def test_publishes_while_offline_are_never_replayed() -> None:
    """While NATS is unavailable, publish() returns False and the message is dropped."""
    async with (
        Nats() as server,
        running_client(server.url) as (publisher, _),
        running_client(server.url) as (listener, messages),
    ):
        server.kill()
        await until(lambda: not publisher.connected)
        assert not any([publisher.publish("t.stale", b"x") for _ in range(100)])
        server.start()
        await wait_connected(listener)
        await wait_connected(publisher)
        assert publisher.publish("t.fresh", b"y")
        await publisher.ping()
        await listener.ping()
        assert messages == [("t.fresh", b"y")]


async def test_a_slow_server_gets_a_longer_timeout() -> None:
    """A server that 1,000 clients dial at once is slow, and redialing keeps it slow."""
    with Nats() as server, Relay(server.port) as relay:
        relay.delay = 0.3
        async with running_client(f"nats://127.0.0.1:{relay.port}", timeout=0.2) as (
            nats_client,
            _,
        ):
            assert nats_client.counters["dial_failures"] >= 1


@pytest.mark.extended
async def test_a_flood_does_not_starve_the_event_loop() -> None:
    """Handlers run in batches, so 20,000 queued messages block the event loop only briefly."""
    count, iterations, busy = 20_000, 0, 0

    def handler(subject: str, payload: bytes) -> None:
        nonlocal busy
        busy += sum(range(500))  # about 10 microseconds of work

    async with (
        Nats() as server,
        running_client(server.url, handler=handler) as (nats_client, _),
    ):
        await raw_publish(server, b"PUB t.a 2\r\nhi\r\n" * count)
        while busy < count * sum(range(500)):
            await asyncio.sleep(0)
            iterations += busy > 0
        assert nats_client.counters["drops"] == 0
    assert iterations > 200


async def test_a_slow_consumer_is_counted(caplog: pytest.LogCaptureFixture) -> None:
    """Messages that overflow the queue are dropped, counted and logged."""
    async with Nats() as server, running_client(server.url, limit=10) as (nats_client, messages):
        await raw_publish(server, b"PUB t.a 2\r\nhi\r\n" * 1000)
        await until(lambda: nats_client.counters["messages"] == 1000)
        await nats_client.ping()
        assert nats_client.counters["drops"] > 0
        assert len(messages) + nats_client.counters["drops"] == 1000
        assert await round_trip(nats_client, messages, b"after")
    assert len(lines(caplog, "dropped a message")) == 1


async def test_a_frozen_server_is_noticed() -> None:
    """An unresponsive server is abandoned after three ping intervals (6 s by default).

    Published messages do not pile up in the meantime.
    """
    default = inspect.signature(NatsClient).parameters["ping_interval"].default
    assert 3 * default <= 6
    async with (
        Nats() as server,
        running_client(server.url, ping_interval=0.2) as (nats_client, messages),
    ):
        server.freeze()
        sent = sum(nats_client.publish("t.a", b"x" * 100_000) for _ in range(200))
        assert sent < 200
        await until(lambda: not nats_client.connected)
        server.thaw()
        await wait_connected(nats_client)
        assert await round_trip(nats_client, messages, b"after")


async def test_the_client_reconnects_to_a_restarted_server(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Subscriptions are restored after SIGKILL and a restart, and each reconnect is logged."""
    caplog.set_level("INFO")
    async with Nats() as server, running_client(server.url) as (nats_client, messages):
        for generation in (2, 3):
            server.kill()
            server.start()
            await until(
                lambda generation=generation: nats_client.counters["generations"] == generation,  # type: ignore[misc]
            )
            await wait_connected(nats_client)
            assert await round_trip(nats_client, messages, b"%d" % generation)
            assert len(lines(caplog, "nats: reconnected after ")) == generation - 1


async def test_no_server_yet() -> None:
    """The client starts without a server and connects when one appears."""
    server = Nats()
    try:
        async with running_client(server.url, up=False) as (nats_client, messages):
            await until(lambda: nats_client.counters["dial_failures"] >= 2)
            server.start()
            await wait_connected(nats_client)
            assert await round_trip(nats_client, messages, b"after")
    finally:
        server.stop()


async def test_servers_in_order_of_preference() -> None:
    """The first responding server is used, with failover to the next one."""
    async with Nats() as first, Nats() as second:
        unreachable_url = f"nats://127.0.0.1:{free_port()}"
        async with running_client(unreachable_url, first.url, second.url) as (
            nats_client,
            messages,
        ):
            assert await round_trip(nats_client, messages, b"first")
            first.kill()
            await until(lambda: nats_client.counters["generations"] == 2)
            second.kill()
            await until(lambda: not nats_client.connected)


@pytest.mark.parametrize("scheme", ["nats", "tls"])
async def test_other_cluster_servers_are_discovered(scheme: str, tmp_path: Path) -> None:
    """Servers that the configured server advertises are dialed when it goes down.

    The library ignores the list in the plaintext greeting, so with TLS the server must repeat it.
    """
    ports = free_port(), free_port()
    tls_config, tls = server_tls(tmp_path) if scheme == "tls" else ("", None)

    def cluster_config(number: int) -> str:
        return (
            f"{tls_config}\nserver_name: n{number}\n"
            f"cluster {{ name: c, listen: 127.0.0.1:{ports[number]}, "
            f'pool_size: -1, routes: ["nats-route://127.0.0.1:{ports[1 - number]}"] }}'
        )

    async with Nats(cluster_config(0)) as first, Nats(cluster_config(1)):
        url = f"{scheme}://127.0.0.1:{first.port}"
        # Wait until the cluster has formed, because a server announces later changes separately.
        async with running_client(url, tls=tls) as (early_client, _):
            await until(lambda: early_client.advertised)
        async with running_client(url, tls=tls) as (nats_client, messages):
            assert nats_client.advertised
            first.kill()
            await until(lambda: nats_client.counters["generations"] == 2)
            assert await round_trip(nats_client, messages, b"elsewhere")


async def test_malicious_messages_do_not_affect_others() -> None:
    """Neither a non-UTF-8 subject nor a corrupt header block ends the read loop."""
    async with Nats() as server, running_client(server.url) as (nats_client, messages):
        await raw_publish(
            server,
            b"PUB t.\xff\xfe 1\r\nx\r\n",
            b"HPUB t.h 8 9\r\nNATS/1.0y\r\n",
            b"HPUB t.h 12 13\r\nNATS/1.0\xff\xff\r\nz\r\n",
            b"PUB t.last 1\r\n!\r\n",
        )
        await until(lambda: ("t.last", b"!") in messages)
        assert nats_client.counters["generations"] == 1


async def test_a_read_loop_that_ended_is_replaced() -> None:
    """A connection whose reader has exited is replaced, although the library reports it as up."""
    connection_count = 0

    async def handle_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal connection_count
        connection_count += 1
        writer.write(b'INFO {"max_payload":1000,"version":"2.15.1"}\r\n')
        async for line in reader:
            if line == b"PING\r\n":
                writer.write(b"PONG\r\n")
            elif line.startswith(b"PUB"):
                writer.write(b"-ERR \r\n")  # no text: the library's parser raises
        writer.close()

    async with (
        listening(handle_connection) as port,
        running_client(f"nats://127.0.0.1:{port}") as (nats_client, _),
    ):
        assert nats_client.publish("t.a", b"")
        await until(lambda: connection_count == 2 and nats_client.connected)


def certificate(folder: Path) -> None:
    """Write a self-signed certificate for 127.0.0.1 to cert.pem and key.pem."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "bus")])
    now = datetime.now(UTC)
    cert = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - timedelta(hours=1))
        .not_valid_after(now + timedelta(hours=1))
        .add_extension(
            x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]), critical=False
        )
        .sign(key, hashes.SHA256())
    )
    (folder / "cert.pem").write_bytes(cert.public_bytes(Encoding.PEM))
    (folder / "key.pem").write_bytes(
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    )


def server_tls(folder: Path) -> tuple[str, ssl.SSLContext]:
    """Return the TLS configuration of a server, and a context that trusts its certificate."""
    certificate(folder)
    config = f'tls {{ cert_file: "{folder}/cert.pem", key_file: "{folder}/key.pem" }}'
    return config, ssl.create_default_context(cafile=folder / "cert.pem")


async def test_tls(tmp_path: Path) -> None:
    """A TLS client reconnects after a restart and trusts only the configured CA."""
    config, trusted = server_tls(tmp_path)
    async with Nats(config) as server:
        url = f"tls://127.0.0.1:{server.port}"
        async with running_client(url, tls=trusted) as (nats_client, messages):
            assert await round_trip(nats_client, messages, b"1")
            server.kill()
            server.start()
            await until(lambda: nats_client.counters["generations"] == 2)
            assert await round_trip(nats_client, messages, b"2")
        async with running_client(url, tls=ssl.create_default_context(), up=False) as (
            nats_client,
            _,
        ):
            await until(lambda: nats_client.counters["dial_failures"] >= 2)
            assert not nats_client.connected


async def test_a_lost_tls_connection_is_no_error(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    config, trusted = server_tls(tmp_path)
    async with Nats(config) as server:
        url = f"tls://127.0.0.1:{server.port}"
        async with running_client(url, tls=trusted) as (client, _):
            server.kill()
            await until(lambda: client.counters["dial_failures"] >= 1)
    assert "background job" not in caplog.text


@pytest.mark.parametrize("step", ["create_connection", "start_tls"])
async def test_a_firewall_only_delays_the_connection(
    step: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The library does not report a PermissionError in the same way as other errors."""
    config, trusted = server_tls(tmp_path)
    denied = AsyncMock(side_effect=PermissionError(errno.EPERM, "Operation not permitted"))
    async with Nats(config) as server:
        monkeypatch.setattr(asyncio.get_running_loop(), step, denied)
        url = f"tls://127.0.0.1:{server.port}"
        async with running_client(url, tls=trusted, up=False) as (client, _):
            await until(lambda: "Operation not permitted" in client.last_error)
            monkeypatch.undo()
            await wait_connected(client)


async def test_tls_is_never_downgraded(caplog: pytest.LogCaptureFixture) -> None:
    """With tls:// no credentials are sent to a server that offers no TLS."""
    handled = b""

    async def handle_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal handled
        writer.write(b'INFO {"max_payload":1000,"version":"2.15.1","auth_required":true}\r\n')
        handled += await reader.read(1000)
        writer.close()

    async with listening(handle_connection) as port:
        url = f"tls://user:hidden@127.0.0.1:{port}"
        async with running_client(url, up=False) as (nats_client, _):
            await until(lambda: nats_client.counters["dial_failures"] >= 1)
    assert handled == b""
    assert lines(caplog, "does not offer it")


async def test_secrets_are_never_revealed(caplog: pytest.LogCaptureFixture) -> None:
    """Passwords, tokens and seeds appear in no log line, error or repr."""
    caplog.set_level(logging.DEBUG)
    async with Nats("authorization { user: u, password: right }") as server:
        url = f"nats://u:s3cr%40t@127.0.0.1:{server.port}"
        async with running_client(url, f"nats://t0k3n@127.0.0.1:{server.port}", up=False) as (
            nats_client,
            _,
        ):
            await until(lambda: nats_client.counters["dial_failures"] >= 2)
    assert lines(caplog, "cannot connect")
    output = caplog.text + repr(NatsAddress.parse(url)) + str(NatsAddress.parse(url))
    for text in ("nats://u:pa/s3cr@t@h:1", "nats://u:s3cr@h:port", "http://u:s3cr@h"):
        with pytest.raises(ValueError, match="NATS server 1: expected nats://") as exc_info:
            NatsClient([text], name="test")
        output += str(exc_info.getrepr(style="value"))
    with pytest.raises(ValueError, match="NKey seed") as exc_info:
        NatsClient([server.url], name="test", nkey_seed="SUNOTs3crASEED")
    output += str(exc_info.getrepr(style="value"))
    assert "s3cr" not in output
    assert "t0k3n" not in output


async def test_a_password_is_percent_decoded() -> None:
    """A password with special characters works when it is percent-encoded in the URL."""
    async with (
        Nats('authorization { user: u, password: "p@/:%" }') as server,
        running_client(f"nats://u:p%40%2F%3A%25@127.0.0.1:{server.port}") as (
            nats_client,
            messages,
        ),
    ):
        assert await round_trip(nats_client, messages, b"in")


async def test_stop_flushes_pending_messages() -> None:
    """Messages published before stop() reach the server, and stop() is idempotent."""
    async with Nats() as server, running_client(server.url) as (listener, messages):
        async with running_client(server.url) as (publisher, _):
            for number in range(100):
                publisher.publish("t.leave", b"%d" % number)
        await publisher.stop()
        assert not publisher.connected
        await listener.ping()
        assert len(messages) == 100
        async with running_client(server.url) as (frozen, _):
            server.freeze()
            async with asyncio.timeout(WAIT_TIMEOUT):
                await frozen.stop()
            server.thaw()


class SlowJob:
    """A job that records the threads it runs on, and raises if its payload equals `bad`."""

    threads: ClassVar[set[int]] = set()

    def __init__(self, delivery: Delivery, finished: list[bytes], bad: bytes = b"") -> None:
        self.payload = delivery.payload
        self.finished = finished
        self.bad = bad
        self.worked = False

    def work(self) -> None:
        self.threads.add(threading.get_ident())
        self.worked = True
        if self.bad and self.payload == self.bad:
            raise RuntimeError("a job's fault")

    def finish(self) -> None:
        assert self.worked
        self.finished.append(self.payload)


@pytest.mark.parametrize("hurry", [False, True])
async def test_jobs_keep_their_order(hurry: bool) -> None:
    """Slow work runs on a thread while the loop is idle, and messages finish in order.

    Each message finishes before a ping that was sent after it returns.
    """
    finished: list[bytes] = []
    SlowJob.threads.clear()
    count = 5 * MAX_JOBS + 3
    nats_client = NatsClient(("nats://127.0.0.1:1",), name="jobs")
    nats_client.subscribe_raw("t.>", lambda delivery: SlowJob(delivery, finished))
    nats_client.queue.hurry = hurry
    for number in range(count):
        nats_client._deliver("t.>", b"t.a", b"%d" % number, b"", b"")
        if number == count // 2:
            half = asyncio.create_task(nats_client.queue.wait_handled())
            await asyncio.sleep(0)
    await asyncio.wait_for(half, WAIT_TIMEOUT)
    assert len(finished) >= count // 2 + 1
    nats_client._deliver("t.>", b"t.a", b"last", b"", b"")
    await asyncio.wait_for(nats_client.queue.wait_handled(), WAIT_TIMEOUT)
    assert finished == [b"%d" % number for number in range(count)] + [b"last"]
    assert hurry or SlowJob.threads - {threading.get_ident()}
    assert nats_client.queue.subscriptions["t.>"].queued == nats_client.queue._bytes == 0
    nats_client.queue.close()


async def test_a_job_exception_affects_only_its_message(caplog: pytest.LogCaptureFixture) -> None:
    """A job's exception, even on the thread, is counted and logged, and later jobs still run."""
    finished: list[bytes] = []
    nats_client = NatsClient(("nats://127.0.0.1:1",), name="jobs")

    def handle(delivery: Delivery) -> SlowJob | None:
        if delivery.payload == b"cancelled":
            raise asyncio.CancelledError
        return SlowJob(delivery, finished, bad=b"bad")

    nats_client.subscribe_raw("t.>", handle)
    for payload in (b"1", b"bad", b"2", b"cancelled", b"3"):
        nats_client._deliver("t.>", b"t.a", payload, b"", b"")
    await asyncio.wait_for(nats_client.queue.wait_handled(), WAIT_TIMEOUT)
    assert finished == [b"1", b"2", b"3"]
    assert nats_client.counters["handler_errors"] == 2
    assert nats_client.queue.subscriptions["t.>"].queued == nats_client.queue._bytes == 0
    assert len(lines(caplog, "handler failed")) == 1
    nats_client.queue.close()


async def test_no_job_waits_for_the_thread() -> None:
    """A thread that is starved, as it is when the loop never sleeps, blocks nothing."""
    finished: list[bytes] = []
    stuck = threading.Event()
    loop_thread = threading.get_ident()

    class StuckJob(SlowJob):
        def work(self) -> None:
            if threading.get_ident() != loop_thread:
                stuck.wait(WAIT_TIMEOUT)
            super().work()

    nats_client = NatsClient(("nats://127.0.0.1:1",), name="jobs")
    nats_client.subscribe_raw("t.>", lambda delivery: StuckJob(delivery, finished))
    for number in range(500):
        nats_client._deliver("t.>", b"t.a", b"%d" % number, b"", b"")
    await asyncio.wait_for(nats_client.queue.wait_handled(), WAIT_TIMEOUT)
    assert finished == [b"%d" % number for number in range(500)]
    stuck.set()
    nats_client.queue.close()


async def test_processing_continues_after_failures(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A thread that cannot start does not stop the client."""
    finished: list[bytes] = []

    def no_thread() -> None:
        raise RuntimeError("can't start new thread")

    nats_client = NatsClient(("nats://127.0.0.1:1",), name="jobs")
    nats_client.subscribe_raw("t.>", lambda delivery: SlowJob(delivery, finished))
    with monkeypatch.context() as patch:
        patch.setattr(queue, "_WorkerThread", no_thread)
        for number in range(100):
            nats_client._deliver("t.>", b"t.a", b"%d" % number, b"", b"")
        await asyncio.wait_for(nats_client.queue.wait_handled(), WAIT_TIMEOUT)
    assert finished == [b"%d" % number for number in range(100)]
    assert len(lines(caplog, "signature verification thread: can't start")) == 1
    nats_client._deliver("t.>", b"t.a", b"after", b"", b"")
    await asyncio.wait_for(nats_client.queue.wait_handled(), WAIT_TIMEOUT)
    assert finished[-1] == b"after"
    assert nats_client.queue._worker is not None
    nats_client.queue.close()


async def test_a_burst_leaves_no_backlog_for_the_thread() -> None:
    """Memory stays bounded when thousands of jobs are processed without a pause."""
    finished: list[bytes] = []
    nats_client = NatsClient(("nats://127.0.0.1:1",), name="jobs")
    peak = 0

    def handle(delivery: Delivery) -> SlowJob:
        nonlocal peak
        peak = max(peak, len(nats_client.queue._unsubmitted), len(nats_client.queue._jobs))
        return SlowJob(delivery, finished)

    nats_client.subscribe_raw("t.>", handle)
    nats_client.queue.hurry = True
    for number in range(5_000):
        nats_client._deliver("t.>", b"t.a", b"%d" % number, b"", b"")
    await asyncio.wait_for(nats_client.queue.wait_handled(), WAIT_TIMEOUT)
    assert len(finished) == 5_000
    assert peak <= MAX_JOBS
    nats_client.queue.close()


async def test_jobs_stop_with_the_client() -> None:
    """Queued and running jobs are dropped, waiters are released and the thread exits."""
    threads = set(threading.enumerate())
    finished: list[bytes] = []
    nats_client = NatsClient(("nats://127.0.0.1:1",), name="jobs")
    nats_client.subscribe_raw("t.>", lambda delivery: SlowJob(delivery, finished))
    for number in range(1_000):
        nats_client._deliver("t.>", b"t.a", b"%d" % number, b"", b"")
    waiting = asyncio.create_task(nats_client.queue.wait_handled())
    await until(lambda: finished)
    (thread,) = set(threading.enumerate()) - threads
    await nats_client.stop()
    await asyncio.wait_for(waiting, WAIT_TIMEOUT)
    done_before = len(finished)
    await asyncio.sleep(0.05)
    assert len(finished) == done_before < 1_000
    assert not thread.is_alive()


async def test_a_backlog_raises_the_priority_of_the_queue() -> None:
    """A backlog that is long, large or old gets more time on the event loop."""
    nats_client = NatsClient(("nats://127.0.0.1:1",), name="press")
    nats_client.subscribe("t.>", lambda *_: None, limit=100)
    now = time.monotonic()
    nats_client._deliver("t.>", b"t.a", b"x", b"", b"")
    assert not nats_client.queue.is_backlogged(now)
    assert nats_client.queue.is_backlogged(now + 60)
    for _ in range(50):
        nats_client._deliver("t.>", b"t.a", b"x", b"", b"")
    assert nats_client.queue.is_backlogged(now)


@pytest.mark.extended
async def test_all_parts_of_a_message_count_toward_the_limit() -> None:
    """The queue is bounded whichever part of a message is large."""
    for subject, payload, reply, headers in (
        (b"t." + b"\xff" * 4_000, b"", b"", b""),
        (b"t.a", bytes(8_000), b"", b""),
        (b"t.a", b"", b"\xff" * 4_000, b""),
        (b"t.a", b"", b"", bytes(8_000)),
    ):
        nats_client = NatsClient(("nats://127.0.0.1:1",), name="size")
        nats_client.subscribe("t.>", lambda *_: None, limit=100_000)
        for _ in range(5_000):
            nats_client._deliver("t.>", subject, payload, reply, headers)
        assert 0.7 < (5_000 - nats_client.counters["drops"]) * 8_000 / MAX_QUEUED_BYTES < 1.01
        assert nats_client.queue.is_backlogged(time.monotonic())
