"""GATEWAYS records follow the health of real gateways.

Run the slow tests with `-s` to see how long answers take to become correct.
"""

import contextlib
import json
import secrets
import signal
import socket
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import dns.exception
import dns.message
import dns.query
import pytest

from smartgw.cli.main import main
from smartgw.features.gateways.records import Ports
from tests.support.clusters.federation import Federation
from tests.support.dns.servers import Unbound
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, seed_file, wait_until
from tests.support.guides.reader import new_operator
from tests.support.processes.servers import free_port

ZONE = f"{BASE_DOMAIN}."
ANY_APP = f"anything.{ZONE}"
EAST, WEST, WEST_2 = "192.0.2.1", "198.51.100.1", "198.51.100.2"
EAST_V6 = "2001:db8::1"
TIMEOUT = 120.0
FAILOVER_SECONDS = 40.0
"""The limit in docs/domains/dns.md."""


def query_server(port: int, name: str, rdtype: str, attempts: int = 10) -> dns.message.Message:
    query = dns.message.make_query(name, rdtype)
    try:
        return dns.query.udp(query, "127.0.0.1", 2.0, port)
    except dns.exception.Timeout:
        # Unbound drops a reply that took over 1.9 s, because it expects the client to ask again.
        if attempts == 1:
            raise
        return query_server(port, name, rdtype, attempts - 1)


def serial_at(port: int, zone: str) -> int:
    return int(query_server(port, zone, "SOA").answer[0][0].serial)


def addresses_in(response: dns.message.Message) -> set[str]:
    rrsets = (rrset for rrset in response.answer if rrset.rdtype == response.question[0].rdtype)
    return {rdata.to_text() for rrset in rrsets for rdata in rrset}


def served(port: int, name: str = ANY_APP, rdtype: str = "A") -> set[str]:
    """Return the addresses that a server answers with."""
    return addresses_in(query_server(port, name, rdtype))


def resolved(gateway: Gateway) -> set[str]:
    """Return the addresses that a gateway's resolve API answers with."""
    status, body = gateway.internal(f"/api/v3/dns/resolve?name={ANY_APP}&type=A")
    assert status == 200, body
    return {record["data"] for record in json.loads(body)["Answer"]}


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
        settings[cluster] = {
            "dns": {**listen, "public_addresses": public},
            "state": {"dir": str(folder / cluster)},
        }
    federation = Federation(folder, ("east", "west"), settings=settings)
    del settings["east"], settings["west"]  # further gateways have their own addresses
    return federation


def test_declared_names_follow_drains_and_owners(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ports = [free_port(), free_port()]
    with two_clusters(tmp_path, ports) as federation:
        east, west = federation.gateways.values()
        assert zones(west, "wildcard") == 0
        assert f"+ *.{ZONE} 20 A " in capsys.readouterr().out
        assert served(ports[1], f"ns.{ZONE}") == {EAST, WEST}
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
        # Neither an export nor a handwritten file changes anything when it is applied.
        assert zones(west, "export", ZONE) == 0
        exported = capsys.readouterr().out
        assert "* 20 IN A " not in exported
        handwritten = "* 20 GATEWAYS all\n" + "".join(
            line for line in exported.splitlines(keepends=True) if not line.startswith("* ")
        )
        for text in (exported, f"$ORIGIN {ZONE}\n{handwritten}"):
            status, body = west.internal(
                "/api/v3/changes", "POST", {"zones": {ZONE: {"text": text}}}
            )
            assert status == 200, body
            assert not json.loads(body)["changed"]

        assert resolved(west) == {EAST, WEST}
        serial = serial_at(ports[1], ZONE)
        assert east.internal("/api/v3/drain", "POST", {})[0] < 300
        wait_until(lambda: all(served(port) == {WEST} for port in ports), TIMEOUT)
        assert served(ports[1], f"{app}.{ZONE}") == {WEST}
        assert served(ports[1], rdtype="AAAA") == {EAST_V6}  # the only address of its family
        assert resolved(west) == {WEST}
        assert serial_at(ports[0], ZONE) == serial_at(ports[1], ZONE) == serial

        assert west.internal("/api/v3/drain", "POST", {})[0] < 300
        wait_until(lambda: served(ports[1]) == {EAST, WEST}, TIMEOUT)

        assert zones(west, "wildcard", "203.0.113.1") == 0
        assert served(ports[1]) == {"203.0.113.1"}
        assert served(ports[1], rdtype="AAAA") == set()


View = Callable[[], set[str]]


def measure(event: str, expected: set[str], view: View, timeout: float = TIMEOUT) -> None:
    """Wait until a view shows the expected addresses, and print how long that took."""
    started = time.monotonic()
    wait_until(lambda: view() == expected, timeout, description=lambda: f"{event}: {view()}")
    print(f"{event}: {time.monotonic() - started:.1f} s")


def assert_unchanged(expected: set[str], *views: View, seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        assert [view() for view in views] == [expected] * len(views)
        time.sleep(0.2)


def uncached(resolver: Unbound) -> set[str]:
    return served(resolver.port, f"{secrets.token_hex(8)}.{ZONE}")


def worst_case(resolver: Unbound, dead: str) -> View:
    """Return a view of the last name that the resolver has cached with the dead address."""
    last = ANY_APP
    withdrawn = False

    def view() -> set[str]:
        nonlocal last, withdrawn
        if not withdrawn:
            name = f"{secrets.token_hex(8)}.{ZONE}"
            addresses = served(resolver.port, name)
            assert addresses
            withdrawn = dead not in addresses
            last = last if withdrawn else name
        return served(resolver.port, last)

    return view


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.needs("unbound")
@pytest.mark.timeout(900)
def test_a_resolver_avoids_dead_and_stopping_gateways_with_a_quorum(tmp_path: Path) -> None:
    ports = [free_port(), free_port(), free_port()]
    views = [partial(served, port) for port in ports]
    with contextlib.ExitStack() as stack:
        federation = stack.enter_context(two_clusters(tmp_path, ports[:2]))
        east, west = federation.gateways.values()
        west_2 = federation.start(
            "west",
            dns={"public_addresses": [WEST_2], "listen": [f"127.0.0.1:{ports[2]}"]},
            processes={"handover_socket": str(federation.nats.folder / "handover.sock")},
        )
        assert zones(west, "wildcard") == 0
        resolver = stack.enter_context(Unbound(ZONE, [f"127.0.0.1@{port}" for port in ports[:2]]))
        everything = {EAST, WEST, WEST_2}
        wait_until(lambda: all(view() == everything for view in views), TIMEOUT)

        # A handover changes no answer, even on a name server that has no state directory.
        successor = Gateway(west_2.cluster)
        stack.callback(successor.stop)
        successor.config = west_2.config
        successor.port = west_2.port
        successor.spawn()

        def has_handed_over() -> bool:
            assert_unchanged(everything, *views, seconds=1)
            return not west_2.running

        wait_until(has_handed_over, TIMEOUT, description=successor.log)
        assert_unchanged(everything, *views, seconds=5)

        east.freeze()
        measure("site hangs", {WEST, WEST_2}, worst_case(resolver, EAST), FAILOVER_SECONDS)
        east.thaw()
        measure("site repaired", everything, partial(served, resolver.port))

        # The resolver must forget a stopping gateway before that gateway refuses connections.
        cached = worst_case(resolver, WEST_2)

        def listed_only_while_accepting() -> set[str]:
            accepting = accepts_connections(successor)
            addresses = cached()
            assert accepting or WEST_2 not in addresses
            return addresses

        successor.signal(signal.SIGTERM)
        measure("SIGTERM", {EAST, WEST}, listed_only_while_accepting)
        wait_until(lambda: not successor.running, TIMEOUT)


def first_answer(address: str, port: int) -> set[str]:
    """Return the first answer of a name server that may still be starting."""
    query = dns.message.make_query(ANY_APP, "A")
    for _ in range(int(TIMEOUT)):
        with contextlib.suppress(dns.exception.Timeout):
            return addresses_in(dns.query.udp(query, address, timeout=1, port=port))
    raise AssertionError(f"{address} does not answer")


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_without_nats_only_a_dead_gateway_is_withdrawn(tmp_path: Path) -> None:
    ports = [free_port(), free_port()]
    at_east, at_west = (partial(first_answer, "127.0.0.1", port) for port in ports)
    with two_clusters(tmp_path, ports) as federation:
        east, west = federation.gateways.values()
        assert zones(west, "wildcard") == 0
        wait_until(lambda: at_east() == at_west() == {EAST, WEST}, TIMEOUT)
        federation.nats.freeze()
        assert_unchanged({EAST, WEST}, at_east, at_west, seconds=20)

        federation.nats.kill()
        west.kill()
        west.spawn()
        assert EAST in at_west()
        assert_unchanged({EAST}, lambda: at_west() - {WEST}, seconds=15)

        # The name server is down when the other site fails, so its saved view is wrong.
        west.kill()
        east.kill()
        west.spawn()
        measure("restart alone", {WEST}, at_west)
        assert resolved(west) == {WEST}


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.needs("ip", "tc", "nft", "unshare", "nsenter", "named", "pebble", "unbound")
@pytest.mark.timeout(900)
def test_a_resolver_avoids_a_lost_site_without_a_quorum(tmp_path: Path) -> None:
    with new_operator(tmp_path) as operator, contextlib.ExitStack() as stack:
        east, west, visitor = (operator[name] for name in ("gw-1", "west-1", "visitor"))
        operator.internet.separate([[east], [west]], round_trip=0.1)
        operator.install("--port dns=53")
        operator.type("gw-1", "smartgw invite gateway")
        operator.type("west-1", "smartgw join TOKEN --cluster west --pin --port dns=53")
        east.run(f"smartgw zones create {ZONE} --nameserver ns.example.net.")
        east.run(f"smartgw zones set {ZONE} '*' GATEWAYS all")
        both = {east.address, west.address}
        stack.enter_context(visitor.network.inside())
        resolver = stack.enter_context(Unbound(ZONE, sorted(both), source=visitor.address))
        at_east, at_west = (partial(first_answer, machine.address, 53) for machine in (east, west))
        wait_until(lambda: at_east() == at_west() == both, TIMEOUT)

        for here, there in ((east, west), (west, east)):
            rule = f"ip saddr {there.address} numgen random mod 100 < 5 drop"
            chain = f"chain lossy {{ type filter hook input priority 0; {rule}; }}"
            here.start("nft --file -", f"table ip loss {{\n{chain}\n}}\n").finish()
        assert_unchanged(both, at_east, at_west, partial(uncached, resolver), seconds=30)
        # Each site still has its own NATS server, but the reports no longer cross the lossy link.
        for machine in (east, west):
            machine.run(f"nft add rule ip loss lossy tcp dport {Ports().nats_routes} drop")
        assert_unchanged(both, at_east, at_west, seconds=25)
        for machine in (east, west):
            machine.run("nft delete table ip loss")

        east.power_off()
        measure("site lost", {west.address}, worst_case(resolver, east.address), FAILOVER_SECONDS)
        west.power_off()
        west.power_on()
        west.start("smartgw run")
        assert at_west() == {west.address}
        assert_unchanged({west.address}, at_west, seconds=5)

        east.power_on()
        east.start("smartgw run")
        measure("site repaired", both, partial(served, resolver.port))
        wait_until(lambda: at_east() == at_west() == both, TIMEOUT)
