"""GATEWAYS records follow the health of real gateways.

Run the slow test with `-s` to see how long answers take to become correct.
"""

import contextlib
import json
import signal
import socket
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import dns.flags
import dns.message
import dns.query
import pytest

from smartgw.cli.main import main
from smartgw_dns.zones.declarations import DEFAULT_TTL
from tests.support.dns.servers import CachingResolver
from tests.support.federation import Federation
from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, seed_file, wait_until
from tests.support.servers import WAIT_TIMEOUT, Nats, free_port

ZONE = f"{BASE_DOMAIN}."
ANY_APP = f"anything.{ZONE}"
EAST, EAST_2, WEST, WEST_2 = "192.0.2.1", "192.0.2.2", "198.51.100.1", "198.51.100.2"
EAST_V6 = "2001:db8::1"
TIMEOUT = 120.0


def query_server(port: int, name: str, rdtype: str) -> dns.message.Message:
    return dns.query.udp(dns.message.make_query(name, rdtype), "127.0.0.1", WAIT_TIMEOUT, port)


def serial_at(port: int, zone: str) -> int:
    return int(query_server(port, zone, "SOA").answer[0][0].serial)


def addresses_in(response: dns.message.Message) -> set[str]:
    rrsets = (rrset for rrset in response.answer if rrset.rdtype == response.question[0].rdtype)
    return {rdata.to_text() for rrset in rrsets for rdata in rrset}


def served(port: int, name: str = ANY_APP, rdtype: str = "A") -> set[str]:
    """Return the addresses that a server answers with."""
    return addresses_in(query_server(port, name, rdtype))


def zones(gateway: Gateway, *arguments: str) -> int:
    """Run `smartgw zones`, and return its exit code."""
    return main(["zones", *arguments, "--endpoint", f"127.0.0.1:{gateway.internal_port}"])


def accepts_connections(gateway: Gateway) -> bool:
    with contextlib.suppress(OSError), socket.create_connection(gateway.public, timeout=10):
        return True
    return False


def two_clusters(folder: Path, ports: list[int]) -> Federation:
    """Start the clusters `east` and `west`, with one gateway each that serves DNS."""
    settings: dict[str, Any] = {
        "state": {"bucket": "smartgw"},
        "encryption": {"key_file": str(seed_file(folder / "encryption.seed", "encryption"))},
        "processes": {"shutdown_delay": 0},
    }
    for cluster, port, public in zip(
        ("east", "west"), ports, ([EAST, EAST_V6], [WEST]), strict=True
    ):
        listen = {"listen": [f"127.0.0.1:{port}"], "response_rate_limit": 0}
        settings[cluster] = {"dns": {**listen, "public_addresses": public}}
    federation = Federation(folder, ("east", "west"), settings=settings)
    del settings["east"], settings["west"]  # further gateways have their own addresses
    return federation


def test_declared_names_follow_drains_and_owners(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ports = [free_port(), free_port()]
    with two_clusters(tmp_path, ports) as federation:
        east, west = federation.gateways.values()
        wait_until(lambda: zones(west, "wildcard") == 0)
        app = federation.app("east")
        assert zones(west, "set", ZONE, app, "GATEWAYS", "owner", "--ttl", "5") == 0
        assert west.internal("/api/v3/apps/pinned", "PUT", {"owner": "west"})[0] == 201
        assert zones(west, "set", ZONE, "pinned", "GATEWAYS", "owner") == 0
        expected = {ANY_APP: {EAST, WEST}, f"{app}.{ZONE}": {EAST}, f"pinned.{ZONE}": {WEST}}
        wait_until(
            lambda: all(served(at, name) == expected[name] for at in ports for name in expected),
            TIMEOUT,
        )
        assert served(ports[1], rdtype="AAAA") == {EAST_V6}

        capsys.readouterr()
        assert zones(west, "set", ZONE, "*", "A", "203.0.113.1") == 1
        assert "managed automatically" in capsys.readouterr().err
        # Neither an export nor a file without the addresses changes anything when it is applied.
        assert zones(west, "export", ZONE) == 0
        exported = capsys.readouterr().out
        handwritten = "* 20 GATEWAYS all\n" + "".join(
            line for line in exported.splitlines(keepends=True) if not line.startswith("* ")
        )
        for text in (exported, f"$ORIGIN {ZONE}\n{handwritten}"):
            status, body = west.internal(
                "/api/v3/changes", "POST", {"zones": {ZONE: {"text": text}}}
            )
            assert status == 200, body
            assert not json.loads(body)["changed"]

        assert east.internal("/api/v3/drain", "POST", {})[0] < 300
        wait_until(lambda: all(served(port) == {WEST} for port in ports), TIMEOUT)
        assert served(ports[1], f"{app}.{ZONE}") == {WEST}
        assert served(ports[1], rdtype="AAAA") == {EAST_V6}  # the only address of its family
        assert serial_at(ports[0], ZONE) == serial_at(ports[1], ZONE)

        assert west.internal("/api/v3/drain", "POST", {})[0] < 300
        wait_until(lambda: served(ports[1]) == {EAST, WEST}, TIMEOUT)

        assert zones(west, "wildcard", "203.0.113.1") == 0
        assert served(ports[1]) == {"203.0.113.1"}
        assert served(ports[1], rdtype="AAAA") == set()


@pytest.mark.slow
def test_a_removal_that_cannot_be_stored_is_reported_and_does_not_block_a_drain(
    capsys: pytest.CaptureFixture[str],
) -> None:
    permissions = 'permissions: { publish: { deny: ["$KV.smartgw-leases.>"] } }'
    config = f"authorization {{ users: [{{ user: g, password: x, {permissions} }}] }}\n"
    with (
        Nats(f"{config}no_auth_user: g\n", jetstream=True) as nats,
        contextlib.ExitStack() as stack,
    ):
        cluster = Cluster(nats=nats)
        stack.callback(cluster.stop)
        first, second = (
            cluster.gateway({"state": {"bucket": "smartgw"}, "dns": {"public_addresses": [item]}})
            for item in (EAST, EAST_2)
        )

        def would_list_both_gateways() -> bool:
            zones(second, "wildcard", "--dry-run")
            plan = capsys.readouterr().out
            return all(f"*.{ZONE} {DEFAULT_TTL} A {item}" in plan for item in (EAST, EAST_2))

        # Without the lease, an address that the first write leaves out is never added.
        wait_until(would_list_both_gateways)
        assert zones(second, "wildcard") == 0
        assert first.internal("/api/v3/drain", "POST", {})[0] < 300
        wait_until(lambda: not accepts_connections(first), TIMEOUT)
        wait_until(lambda: "dns_failover_stalled" in second.problems(), TIMEOUT)
        assert "smartgw-leases" in second.problems()["dns_failover_stalled"]["message"]


def measure(event: str, expected: set[str], views: dict[str, Callable[[], set[str]]]) -> None:
    """Wait until every view shows the expected addresses, and print how long each took."""
    started = time.monotonic()
    seconds: dict[str, float] = {}

    def all_agree() -> bool:
        for name, view in views.items():
            if name not in seconds and view() == expected:
                seconds[name] = time.monotonic() - started
        return len(seconds) == len(views)

    wait_until(all_agree, TIMEOUT, description=lambda: f"{event}: only {seconds}")
    print(f"{event}:", ", ".join(f"{name} {value:.1f} s" for name, value in seconds.items()))


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_caching_resolver_avoids_a_dead_cluster(tmp_path: Path) -> None:
    ports = [free_port(), free_port()]
    with contextlib.ExitStack() as stack:
        federation = stack.enter_context(two_clusters(tmp_path, ports))
        east, west = federation.gateways.values()
        east_2 = federation.start("east", dns={"public_addresses": [EAST_2]})
        handover = {"handover_socket": str(federation.nats.folder / "handover.sock")}
        west_2 = federation.start("west", dns={"public_addresses": [WEST_2]}, processes=handover)
        assert zones(west, "wildcard") == 0
        resolver = stack.enter_context(CachingResolver(ports[1], ZONE))
        views: dict[str, Callable[[], set[str]]] = {
            "gateway": partial(served, ports[1]),
            "resolver": partial(served, resolver.port),
        }
        everything = {EAST, EAST_2, WEST, WEST_2}
        measure("start", everything, views)

        # A handover, a hung NATS server and a NATS restart must not change the zone at all.
        serial = serial_at(ports[1], ZONE)
        successor = Gateway(west_2.cluster)
        stack.callback(successor.stop)
        successor.config = west_2.config
        successor.port = west_2.port
        successor.spawn()
        wait_until(lambda: not west_2.running, TIMEOUT, description=successor.log)
        time.sleep(20)
        federation.nats.freeze()
        time.sleep(20)
        federation.nats.thaw()
        time.sleep(10)
        federation.nats.kill()
        time.sleep(17)
        federation.nats.start()
        time.sleep(20)
        assert serial_at(ports[1], ZONE) == serial

        east.kill()
        east_2.kill()
        measure("cluster killed", {WEST, WEST_2}, views)

        west.cluster.speed_up_heartbeats()
        east.spawn()
        east_2.spawn()
        east.wait_ready()
        east_2.wait_ready()
        measure("cluster ready again", everything, views)

        # The resolver must forget a stopping gateway before that gateway refuses connections.
        def listed_only_while_accepting() -> set[str]:
            accepting = accepts_connections(successor)
            addresses = served(resolver.port)
            assert accepting or WEST_2 not in addresses
            return addresses

        signaled = time.monotonic()
        successor.signal(signal.SIGTERM)
        measure("SIGTERM", everything - {WEST_2}, views | {"resolver": listed_only_while_accepting})
        wait_until(lambda: not successor.running, TIMEOUT)
        print(f"exited {time.monotonic() - signaled:.1f} s after SIGTERM; TTL {DEFAULT_TTL} s")
