"""Follows docs/start/production.md, and then attacks and breaks the installation.

The tests share one installation and run in order.
"""

import asyncio
import json
import shutil
import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw_hosts import keyfile
from smartgw_hosts.joining.client import CheckInClient
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.nats_client.credentials import NatsCredentials
from tests.support.clients.port_floods import exposed_ports
from tests.support.gateways.gateway import wait_until
from tests.support.guides.production_guide import follow_production_guide, retry
from tests.support.guides.reader import MARKS, Operator, new_operator
from tests.support.machines.internet import COMMAND_TIMEOUT, LinuxMachine

pytestmark = MARKS

GATEWAYS = ("gw-1", "gw-2", "gw-3")
PAGES = {"shop.apps.example.com": "shop-1", "blog.apps.example.com": "blog-1"}
NATS, PEERS, ROUTES, VALKEY = 4222, 8443, 6222, 6380


@pytest.fixture(scope="module")
def operator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Operator]:
    with new_operator(tmp_path_factory.mktemp("net")) as operator:
        operator.internet.add_machine("shop-1", behind_nat=True)
        operator.start_app("shop-1")
        follow_production_guide(operator)
        for name in GATEWAYS:  # the attacks must fail without a firewall too
            operator[name].run("nft delete table inet smartgw")
        # A direct host has NATS credentials, which one of the tests steals.
        operator.connect_app("blog", "blog-1", "--listen 0.0.0.0:9000")
        yield operator


def directory(machine: LinuxMachine) -> MachineDirectory:
    return MachineDirectory(machine.disk / "smartgw")


def is_rotating(machine: LinuxMachine) -> bool:
    saved = directory(machine).load()
    assert saved is not None
    return bool(saved[1].rotating)


def insecure_tls(identity: MachineDirectory | None = None) -> ssl.SSLContext:
    """Return an attacker's TLS context, which presents a machine's certificate if it has one."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if identity is not None:
        context.load_cert_chain(identity.tls_certificate, identity.tls_key)
    return context


@contextmanager
def connect(source: LinuxMachine, target: LinuxMachine, port: int) -> Iterator[socket.socket]:
    with source.network.inside():
        sock = socket.create_connection((target.address, port), timeout=30)
    with sock:
        yield sock


def first_reply(
    source: LinuxMachine, target: LinuxMachine, port: int, tls: ssl.SSLContext | None
) -> bytes:
    """Send PING, which both NATS and Valkey understand. Return the reply, or b"" if refused."""
    with (
        suppress(ConnectionError, ssl.SSLError),
        connect(source, target, port) as sock,
        tls.wrap_socket(sock) if tls else sock as stream,
    ):
        stream.sendall(b"PING\r\n")
        reply = stream.recv(4096)
        return b"" if reply.startswith(b"\x15") else reply  # a TLS alert
    return b""


def nats_reply(
    source: LinuxMachine, target: LinuxMachine, credentials: NatsCredentials | None, command: str
) -> str:
    """Send a command to a NATS server. Return "PONG" if it was allowed, or else the error."""
    with connect(source, target, NATS) as sock:
        info = json.loads(sock.makefile("rb").readline().removeprefix(b"INFO "))
        options: dict[str, object] = {"verbose": False}
        if credentials is not None:
            options |= {"jwt": credentials.jwt, "sig": credentials.sign(info["nonce"]).decode()}
        with insecure_tls().wrap_socket(sock) as stream, stream.makefile() as lines:
            stream.sendall(f"CONNECT {json.dumps(options)}\r\n{command}PING\r\n".encode())
            return next(line for line in lines if line.startswith(("PONG", "-ERR"))).strip()


def publish(subject: str) -> str:
    return f"PUB {subject} 0\r\n\r\n"


def host_credentials(operator: Operator, folder: Path) -> tuple[str, NatsCredentials]:
    """Steal the key of the host `blog-1`, and return its ID and NATS credentials."""
    machine = operator["blog-1"]
    key_file = Path(shutil.copy(next(machine.disk.rglob("host-*.seed")), folder))
    host_id = f"blog-1-{keyfile.load(key_file).public_key.key_id[:8]}"
    token = JoinToken.parse(operator.tokens["blog-1"])

    async def check_in() -> NatsCredentials:
        client = CheckInClient(token, host_id=host_id, key_file=key_file)
        try:
            response = await client.check_in(("blog",), client.nats_key.public_key)
        finally:
            client.close()
        assert response.nats is not None
        return NatsCredentials(response.nats.jwt, client.nats_key)

    with machine.network.inside():
        return host_id, asyncio.run(check_in())


@pytest.mark.extended
def test_the_guide_serves_every_app_over_https(operator: Operator) -> None:
    operator.wait_until_served(PAGES, (*GATEWAYS, None))
    assert operator["gw-2"].run("pgrep -cf 'smartgw [w]orker'").strip() == "2"
    retry(operator["laptop"], "smartgw status")
    assert "gw-3" in operator["laptop"].run("smartgw status --gateways")
    assert "blog" in operator["laptop"].run("smartgw apps")
    operator["gw-1"].run("smartgw backup verify first.backup")
    assert "<html" in operator["laptop"].run("curl -fsSL https://api.apps.example.com/")


def test_a_host_reaches_only_its_own_subjects(operator: Operator, tmp_path: Path) -> None:
    host = operator["blog-1"]
    host_id, credentials = host_credentials(operator, tmp_path)
    forbidden = [
        *(f"SUB {subject} 1\r\n" for subject in (">", "$KV.>", "_INBOX.>", "smartgw.*.host.*.*")),
        publish("smartgw.east.host.another.leave"),
        publish(f"smartgw.west.host.{host_id}.announce"),
        publish("smartgw.east.gateway.gw-1.report"),
        publish("$KV.smartgw.apps.blog"),
        publish("$JS.API.STREAM.PURGE.KV_smartgw"),
        publish("$SYS.REQ.SERVER.PING"),
    ]
    for gateway in (operator[name] for name in GATEWAYS):
        assert exposed_ports(gateway) <= {80, 443, PEERS, NATS, ROUTES, VALKEY}
        own = publish(f"smartgw.east.host.{host_id}.heartbeat")
        assert nats_reply(host, gateway, credentials, own) == "PONG"
        assert "Authorization Violation" in nats_reply(host, gateway, None, own)
        for command in forbidden:
            assert "Permissions Violation" in nats_reply(host, gateway, credentials, command)
        for port in (ROUTES, VALKEY):
            for tls in (None, insecure_tls()):
                assert first_reply(host, gateway, port, tls) == b"", port
        for port in (443, PEERS):
            url = f"https://api.apps.example.com:{port}/api/v3/apps"
            route = f"--resolve api.apps.example.com:{port}:{gateway.address}"
            status = host.run(f"curl -sk -o /dev/null -w '%{{http_code}}' {route} {url} || true")
            assert status in ("401", "403", "404", "421", "000"), port


@pytest.mark.parametrize("name", GATEWAYS)
def test_any_gateway_can_lose_power(operator: Operator, name: str) -> None:
    others = tuple(other for other in GATEWAYS if other != name)
    operator[name].power_off()
    try:
        operator.wait_until_served(PAGES, others)
        for other in others:
            retry(operator[other], f"smartgw apps set shop --labels {other}=without-{name}")
        retry(operator[others[0]], "smartgw status", f"down: {name}")
        retry(operator[others[0]], "smartgw status", "If another machine fails")
    finally:
        operator[name].power_on()
        operator[name].start("smartgw run")
    operator.wait_until_served(PAGES, GATEWAYS)
    retry(operator[name], "smartgw apps show shop --json", f'"{others[0]}": "without-{name}"')
    retry(operator[name], "smartgw status", "changes survive the loss of one machine")


def test_upgrade_and_rotate(operator: Operator) -> None:
    key_file = directory(operator["gw-1"]).cluster_key
    key = key_file.read_bytes()
    operator.type("gw-2", "smartgw upgrade")
    operator.type("gw-1", "smartgw gateways rotate")
    assert key_file.read_bytes() != key
    operator.wait_until_served(PAGES, GATEWAYS)


def test_a_removed_gateways_credentials_stop_working(operator: Operator) -> None:
    attacker, removed = operator["laptop"], operator["gw-2"]
    stolen = directory(removed)
    credentials = NatsCredentials.parse(stolen.nats_credentials.read_text())
    staying = [operator["gw-1"], operator["gw-3"]]

    def access() -> list[bool]:
        """Return whether NATS accepts the stolen credentials as a client and as a server."""
        tls = insecure_tls(stolen)
        return [
            *(nats_reply(attacker, target, credentials, "") == "PONG" for target in staying),
            *(first_reply(attacker, target, ROUTES, tls) != b"" for target in staying),
        ]

    assert all(access())
    removed.power_off()
    # `remove` refuses until the machine has been silent for a while.
    retry(operator["gw-1"], "smartgw gateways remove gw-2")
    wait_until(lambda: not any(access()))
    for target in staying:
        assert first_reply(attacker, target, VALKEY, insecure_tls(stolen)) == b""
    current = directory(operator["gw-1"])
    wait_until(
        lambda: (
            current.cluster_key.read_bytes() != stolen.cluster_key.read_bytes()
            and current.encryption_key.read_bytes() != stolen.encryption_key.read_bytes()
        ),
        timeout=COMMAND_TIMEOUT,
    )
    operator.wait_until_served(PAGES, ("gw-1", "gw-3"))


def test_a_replacement_joins_and_leaves(operator: Operator) -> None:
    machine = operator["gw-2"]
    machine.power_off()
    shutil.rmtree(directory(machine).root)
    machine.power_on()
    # The rotation that follows a removal invalidates the tokens that are created during it.
    wait_until(lambda: not is_rotating(operator["gw-1"]), timeout=COMMAND_TIMEOUT)
    operator.type("gw-1", "smartgw invite gateway")
    operator.type("gw-2", "smartgw join TOKEN")
    operator.wait_until_served(PAGES, ("gw-2",))
    operator.type("gw-2", "smartgw gateways leave")
    assert not directory(machine).cluster_key.exists()
    operator["gw-3"].run("smartgw apps create after-leaving")
    operator.wait_until_served(PAGES, ("gw-1", "gw-3"))
