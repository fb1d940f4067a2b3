"""No open port lets a stranger exhaust a machine with 512 MB.

The tests share one installation, which grows and shrinks again, and run in order.
"""

import json
import os
import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from smartgw.features.gateways.local.directory import MachineDirectory
from tests.support.clients.port_floods import PAYLOADS, exposed_ports, flood, used_mib
from tests.support.gateways.gateway import wait_until
from tests.support.guides.production_guide import load_firewall
from tests.support.guides.reader import MARKS, Guide, Operator, new_operator
from tests.support.machines.internet import COMMAND_TIMEOUT
from tests.support.machines.small_machine import MEMORY_MIB, repeating
from tests.support.processes.resources import MIB, raise_file_limit
from tests.support.startup.sitecustomize import MEMORY_VARIABLE

pytestmark = MARKS

SHOP = "shop.apps.example.com"
PUBLIC = {80, 443, 8443}
NATS, ROUTES, VALKEY = 4222, 6222, 6380
FLOOD_SECONDS = 4


@pytest.fixture(scope="module")
def operator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Operator]:
    raise_file_limit()
    with new_operator(tmp_path_factory.mktemp("net")) as operator:
        small = {"PYTHONPATH": os.environ["PYTHONPATH"], MEMORY_VARIABLE: str(MEMORY_MIB * MIB)}
        operator["gw-1"].env |= small
        operator.install()
        operator.connect_app("shop", "shop-1")
        yield operator


@contextmanager
def serving(operator: Operator) -> Iterator[None]:
    """Check that gw-1 serves every visit during the block, and stays within its memory."""
    pages: list[str] = []
    sizes: list[int] = []
    with (
        repeating(lambda: pages.append(operator.get(SHOP, "gw-1")), pause=0.2),
        repeating(lambda: sizes.append(used_mib(operator["gw-1"])), pause=0.5),
    ):
        yield
    assert set(pages) == {"shop-1"}
    assert max(sizes) < MEMORY_MIB * 1_000_000 / MIB


def flood_ports(operator: Operator, ports: set[int]) -> None:
    for port in sorted(ports):
        for payload in PAYLOADS.values():
            flood(operator["stranger"], operator["gw-1"], port, payload, FLOOD_SECONDS)


def wait_for_ports(operator: Operator, expected: set[int]) -> None:
    gateway = operator["gw-1"]
    wait_until(
        lambda: exposed_ports(gateway) == expected,
        timeout=COMMAND_TIMEOUT,
        description=lambda: str(exposed_ports(gateway)),
    )


def ping_valkey(operator: Operator) -> bytes:
    """Connect to the Valkey of gw-1 as gw-2 does."""
    identity = MachineDirectory(operator["gw-2"].disk / "smartgw")
    context = ssl.create_default_context(cafile=identity.tls_roots)
    context.load_cert_chain(identity.tls_certificate, identity.tls_key)
    address = operator["gw-1"].address
    with operator["gw-2"].network.inside():
        sock = socket.create_connection((address, VALKEY), timeout=10)
    with sock, context.wrap_socket(sock, server_hostname=address) as stream:
        stream.sendall(b"PING\r\n")
        return stream.recv(100)


def test_a_single_machine_withstands_floods_on_all_of_its_ports(operator: Operator) -> None:
    ports = exposed_ports(operator["gw-1"])
    with serving(operator):
        flood_ports(operator, ports)
    assert ports == PUBLIC


def test_nats_is_open_for_as_long_as_a_direct_host_is_enrolled(operator: Operator) -> None:
    gateway = operator["gw-1"]
    operator.start_app("blog-1")
    with serving(operator):
        assert "open TCP port 4222" in operator.type("gw-1", "smartgw invite host --app blog")
        assert exposed_ports(gateway) == PUBLIC
        output = operator.type("blog-1", "smartgw host 3000 --join TOKEN --listen 0.0.0.0:9000")
        assert "cannot connect" not in output
        operator.wait_until_served({"blog.apps.example.com": "blog-1"})
        assert exposed_ports(gateway) == PUBLIC | {NATS}
        flood_ports(operator, {NATS})
        assert operator.get("blog.apps.example.com") == "blog-1"

        tokens = json.loads(gateway.run("smartgw tokens --json"))
        (token,) = (each for each in tokens["tokens"] if each["apps"] == ["blog"])
        gateway.run(f"smartgw tokens revoke {token['token_id']}")
        wait_for_ports(operator, PUBLIC)
        gateway.run("smartgw apps set shop --labels after=restart")


def test_join_notices_a_filtered_nats_port_before_it_changes_anything(operator: Operator) -> None:
    gateway = operator["gw-1"]
    rules = "chain in { type filter hook input priority 0; iif != lo tcp dport 4222 drop; }"
    gateway.run(f"nft 'table inet partial {{ {rules}; }}'")
    assert "TCP ports 4222, 6222, 6380" in operator.type("gw-1", "smartgw invite gateway")
    job = operator["gw-2"].start(f"smartgw join {operator.token}")
    assert job.process.wait(COMMAND_TIMEOUT) != 0
    assert "TCP port 4222" in job.output
    assert exposed_ports(gateway) == PUBLIC
    gateway.run("nft delete table inet partial")


def test_a_flood_does_not_keep_another_machine_from_valkey(operator: Operator) -> None:
    replies: list[bytes] = []
    with serving(operator):
        assert "Block 4222 and 6222" in operator.type("gw-2", "smartgw join TOKEN")
        assert exposed_ports(operator["gw-1"]) == PUBLIC | {NATS, ROUTES, VALKEY}
        with repeating(lambda: replies.append(ping_valkey(operator)), pause=0.1):
            flood_ports(operator, {VALKEY})
    assert set(replies) == {b"+PONG\r\n"}


def test_a_joined_machine_withstands_floods_with_the_guides_firewall(operator: Operator) -> None:
    load_firewall(operator, Guide("start/production.md"), ("gw-1", "gw-2"), direct_host="wiki-1")
    with serving(operator):
        flood_ports(operator, exposed_ports(operator["gw-1"]))
    for port in (NATS, ROUTES, VALKEY):
        with operator["stranger"].network.inside(), pytest.raises(TimeoutError):
            socket.create_connection((operator["gw-1"].address, port), timeout=1)
    operator.connect_app("wiki", "wiki-1", "--listen 0.0.0.0:9000")
    operator["gw-2"].run("smartgw apps set shop --labels after=floods")


def test_the_ports_close_when_the_other_machine_has_left(operator: Operator) -> None:
    operator.type("gw-2", "smartgw gateways leave")
    wait_for_ports(operator, PUBLIC | {NATS})  # for the direct host
    operator.wait_until_served({SHOP: "shop-1", "wiki.apps.example.com": "wiki-1"}, ("gw-1",))
