"""Tests the permissions in infra/nats/nats.conf on a real nats-server.

The example keys are replaced with fresh ones from infra/nats/nkey.py, as an operator would do.
"""

import asyncio
import re
import socket
import stat
import subprocess
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import nats
import pytest
from nats.aio.client import Client

from smartgw.control.health.heartbeat import REPORTS, subject_of
from smartgw.features.apps.records import app_key, register
from smartgw_hosts.agent import HostAgent
from smartgw_hosts.nats_client.client import NatsClient
from smartgw_hosts.protocol.identity import Identity
from tests.support.paths import REPO
from tests.support.processes.servers import WAIT_TIMEOUT, Nats, find_binary
from tests.support.state.nats_keys import make_key
from tests.support.state.state_stores import GatewayStore, until

EXAMPLE = REPO / "infra/nats/nats.conf"
USERS = ("gateway", "shop-1", "shop-2")
"""The users, in the order in which they appear in the file."""


@dataclass(frozen=True, slots=True)
class SecuredNats:
    """The running server, and the seed of each user."""

    url: str
    seeds: dict[str, str]

    async def connect(self, user: str, errors: list[str]) -> Client:
        """Connect as a user. Errors from the server are appended to `errors`."""

        async def record_error(error: Exception) -> None:
            errors.append(str(error))

        return await nats.connect(
            self.url,
            nkeys_seed_str=self.seeds[user],
            error_cb=record_error,
            allow_reconnect=False,
        )


async def wait_for_error(errors: list[str], expected: str) -> None:
    """Wait for an error from the server, which the client reports from a separate task."""
    async with asyncio.timeout(WAIT_TIMEOUT):
        while not any(expected in error.lower() for error in errors):  # noqa: ASYNC110 - polling a list
            await asyncio.sleep(0.01)


@pytest.fixture(scope="module")
def users(tmp_path_factory: pytest.TempPathFactory) -> dict[str, tuple[str, str]]:
    """Return the public key and seed of each user."""
    folder = tmp_path_factory.mktemp("users")
    return {user: (make_key(folder / user), (folder / user).read_text()) for user in USERS}


@pytest.fixture
async def secured_nats(
    tmp_path: Path, users: dict[str, tuple[str, str]]
) -> AsyncIterator[SecuredNats]:
    text = EXAMPLE.read_text()
    keys = re.findall(r"\bU[A-Z2-7]{55}\b", text)
    assert len(keys) == len(USERS)
    for key, user in zip(keys, USERS, strict=True):
        text = text.replace(key, users[user][0])
    text = re.sub(r"^listen:.*$", "", text, flags=re.MULTILINE)
    text = text.replace("/var/lib/nats", str(tmp_path / "jetstream"))
    async with Nats(text) as server:
        yield SecuredNats(server.url, {user: seed for user, (_, seed) in users.items()})


def test_a_real_server_accepts_the_example() -> None:
    """`nats-server -t -c infra/nats/nats.conf` says that the file is valid."""
    binary = find_binary("nats-server", "SMARTGW_NATS_SERVER")
    result = subprocess.run([binary, "-t", "-c", str(EXAMPLE)], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr


def test_a_seed_file_is_private_and_never_overwritten(tmp_path: Path) -> None:
    """nkey.py writes the seed with mode 0600 and does not overwrite a file."""
    path = tmp_path / "bus.seed"
    key = make_key(path)
    assert re.fullmatch(r"U[A-Z2-7]{55}", key)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    with pytest.raises(subprocess.CalledProcessError):
        make_key(path)


async def test_the_gateway_receives_host_messages(secured_nats: SecuredNats) -> None:
    """With these permissions a host's agent reaches the gateway's subscription."""
    subjects: asyncio.Queue[str] = asyncio.Queue()
    gateway = NatsClient(
        [secured_nats.url], name="gateway", nkey_seed=secured_nats.seeds["gateway"].strip()
    )
    gateway.subscribe("smartgw.eu-1.host.*.*", lambda subject, _: subjects.put_nowait(subject))
    await gateway.start()
    await asyncio.wait_for(gateway.wait_connected(), WAIT_TIMEOUT)
    try:
        async with HostAgent(
            cluster="eu-1",
            host_id="shop-1",
            identity=Identity.from_seed(bytes(32)),
            address="http://127.0.0.1:9000",
            apps=["shop"],
            nats_servers=[secured_nats.url],
            nkey_seed=secured_nats.seeds["shop-1"].strip(),
        ):
            received_subject = await asyncio.wait_for(subjects.get(), WAIT_TIMEOUT)
        assert received_subject == "smartgw.eu-1.host.shop-1.announce"
        assert (
            await asyncio.wait_for(subjects.get(), WAIT_TIMEOUT) == "smartgw.eu-1.host.shop-1.leave"
        )
    finally:
        await gateway.stop()


async def test_the_gateway_reports_its_problems(secured_nats: SecuredNats) -> None:
    """With these permissions, a gateway receives all reports and publishes its own."""
    subjects: asyncio.Queue[str] = asyncio.Queue()
    gateway = NatsClient(
        [secured_nats.url], name="reports", nkey_seed=secured_nats.seeds["gateway"].strip()
    )
    gateway.subscribe(REPORTS, lambda subject, _: subjects.put_nowait(subject))
    await gateway.start()
    try:
        await asyncio.wait_for(gateway.wait_connected(), WAIT_TIMEOUT)
        assert gateway.publish(subject_of("eu-1", "gw-1"), b"{}")
        assert await asyncio.wait_for(subjects.get(), WAIT_TIMEOUT) == subject_of("eu-1", "gw-1")
    finally:
        await gateway.stop()


async def test_the_gateway_shares_the_state(secured_nats: SecuredNats) -> None:
    """Control plane: with these permissions, the gateway creates, watches and writes its bucket."""
    gateway = GatewayStore(
        [secured_nats.url],
        inbox="_INBOX.smartgw.eu-1.gw-1",
        nkey_seed=secured_nats.seeds["gateway"].strip(),
        reconcile=0.1,
    )
    await gateway.start()
    try:
        await until(lambda: gateway.store.live, description=gateway.store.fault)
        await gateway.store.write(register(app_id="shop"))
        await until(lambda: gateway.store.counters["resyncs"] > 2)
        assert await gateway.store.delete(app_key("shop")) is not None
        assert gateway.nats.counters["errors"] == 0
    finally:
        await gateway.stop()


@pytest.mark.parametrize(
    ("user", "subject"),
    [
        ("shop-1", "smartgw.eu-1.host.shop-2.announce"),
        ("shop-1", "smartgw.eu-1.host.shop-2.leave"),
        ("shop-1", "smartgw.eu-2.host.shop-1.announce"),
        ("shop-1", "smartgw.eu-1.host.shop-1.other"),
        ("shop-1", "_INBOX.x"),
        ("shop-1", "$KV.smartgw.apps.x"),
        ("shop-1", "$JS.API.STREAM.INFO.KV_smartgw"),
        ("shop-1", "$JS.API.CONSUMER.CREATE.KV_smartgw.x"),
        ("shop-1", "$JS.API.DIRECT.GET.KV_smartgw"),
        ("gateway", "smartgw.eu-1.host.shop-1.announce"),
        ("gateway", "smartgw.eu-1.gateway.gw-2.report"),
        ("shop-1", "smartgw.eu-1.gateway.gw-1.report"),
        ("gateway", "$KV.other.x"),
        ("gateway", "$JS.API.STREAM.DELETE.KV_smartgw"),
        ("gateway", "$JS.API.STREAM.PURGE.KV_smartgw"),
        ("gateway", "$JS.API.STREAM.INFO.KV_other"),
        ("gateway", "$JS.API.STREAM.NAMES"),
        ("gateway", "anything"),
    ],
)
async def test_users_cannot_publish_on_other_subjects(
    secured_nats: SecuredNats, user: str, subject: str
) -> None:
    """A host can publish only on its own subjects.

    The gateway cannot publish discovery messages, and can write state only to its own bucket.
    """
    errors: list[str] = []
    client = await secured_nats.connect(user, errors)
    await client.publish(subject, b"forged")
    await client.flush()
    await wait_for_error(errors, "permissions violation for publish")
    await client.close()


@pytest.mark.parametrize(
    ("user", "subject"),
    [
        ("shop-1", "smartgw.eu-1.host.*.*"),
        ("shop-1", "smartgw.eu-1.host.shop-1.announce"),
        ("shop-1", ">"),
        ("shop-1", "$KV.smartgw.>"),
        ("gateway", "smartgw.eu-2.host.*.*"),
        ("gateway", "$KV.smartgw.>"),
        ("gateway", "_INBOX.>"),
        ("gateway", "_INBOX.smartgw.eu-1.gw-2.>"),
        ("gateway", ">"),
    ],
)
async def test_users_cannot_subscribe_to_other_subjects(
    secured_nats: SecuredNats, user: str, subject: str
) -> None:
    """Hosts receive nothing, and the gateway receives only its own cluster's hosts."""
    received_subject = "smartgw.eu-1.host.shop-2.heartbeat"
    errors: list[str] = []
    gateway, publisher = (
        await secured_nats.connect("gateway", []),
        await secured_nats.connect("shop-2", []),
    )
    reader = await secured_nats.connect(user, errors)
    allowed = await gateway.subscribe("smartgw.eu-1.host.*.*")
    await gateway.flush()
    denied = await reader.subscribe(subject)
    await reader.flush()
    await publisher.publish(received_subject, b"x")
    await publisher.flush()
    await allowed.next_msg(5)
    await reader.flush()
    await wait_for_error(errors, "permissions violation for subscription")
    assert denied.delivered == 0
    for client in (gateway, publisher, reader):
        await client.close()


def test_unauthenticated_clients_are_rejected(secured_nats: SecuredNats) -> None:
    """Connecting to NATS requires one of the keys."""
    host, _, port = secured_nats.url.removeprefix("nats://").partition(":")
    with socket.create_connection((host, int(port)), timeout=WAIT_TIMEOUT) as sock:
        sock.sendall(b'CONNECT {"verbose":false,"pedantic":false}\r\nPING\r\n')
        received_subject = b""
        while part := sock.recv(4096):
            received_subject += part
    assert b"-ERR 'Authorization Violation'" in received_subject
    assert b"PONG" not in received_subject
