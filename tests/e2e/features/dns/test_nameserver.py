"""Real gateways serving zones from the shared state (smartgw/features/dns/service.py)."""

import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dns.exception
import dns.flags
import dns.message
import dns.query
import dns.rcode
import pytest

from smartgw.features.dns.records import ZoneHead, head_key
from smartgw_dns.zones.zone import Zone
from smartgw_dns.zones.zone_storage import pack
from tests.support.dns.zones import wire, zone
from tests.support.gateways.gateway import Cluster, Gateway, wait_until
from tests.support.gateways.generations import (
    FAST_SHUTDOWN,
    Successor,
    exit_code,
    gateway_with_handover,
    signal_and_wait,
)
from tests.support.processes.servers import WAIT_TIMEOUT, Nats, free_port
from tests.support.state.state_stores import delete, put


@pytest.fixture(scope="module")
def nats_server() -> Iterator[Nats]:
    """A NATS server with JetStream."""
    nats = Nats(jetstream=True).start()
    try:
        yield nats
    finally:
        nats.stop()


@pytest.fixture
def cluster(nats_server: Nats) -> Iterator[Cluster]:
    """A cluster that uses the NATS server."""
    instance = Cluster(nats=nats_server)
    try:
        yield instance
    finally:
        delete(instance, head_key(wire("z.")))
        instance.stop()


def dns_settings(port: int, **changes: Any) -> dict[str, Any]:
    """Return the settings for a gateway that serves zones on `port`."""
    return {
        "state": {"bucket": "smartgw"},
        "dns": {"listen": [f"127.0.0.1:{port}"], "response_rate_limit": 0},
        **changes,
    }


def write(cluster: Cluster, new_zone: Zone) -> None:
    """Write a small zone to the state store."""
    packed_zone = pack(new_zone)
    put(
        cluster,
        ZoneHead(
            new_zone.origin, new_zone.serial, new_zone.records, packed_zone.size, packed_zone.lead
        ),
    )


def query_dns(
    port: int, name: str, rdtype: str = "A", *, tcp: bool = False, timeout: float = 2.0
) -> dns.message.Message:
    """Send a DNS query to a gateway."""
    query = dns.message.make_query(name, rdtype)
    send = dns.query.tcp if tcp else dns.query.udp
    return send(query, "127.0.0.1", timeout, port)


def address(port: int, name: str = "www.z.", timeout: float = 2.0) -> str:
    """Return the name's first address, or the response code if there is none."""
    try:
        answer = query_dns(port, name, timeout=timeout)
    except OSError:
        return "nobody"
    except dns.exception.Timeout:
        return "nothing"
    if answer.answer:
        return str(answer.answer[-1][0])
    return dns.rcode.to_text(answer.rcode())


def test_written_zones_are_served_by_every_gateway(cluster: Cluster) -> None:
    """All gateways serve the same zones and updates over UDP and TCP."""
    ports = [free_port(), free_port()]
    cluster.start(*(Gateway(cluster, dns_settings(port)) for port in ports))
    assert [address(port) for port in ports] == ["REFUSED", "REFUSED"]
    write(cluster, zone("www A 192.0.2.1\n*.w A 192.0.2.9\n"))
    for port in ports:
        wait_until(lambda port=port: address(port) == "192.0.2.1")  # type: ignore[misc]
    answer = query_dns(ports[0], "a.b.w.z.", tcp=True)
    assert answer.flags & dns.flags.AA
    assert str(answer.answer[0][0]) == "192.0.2.9"
    delete(cluster, head_key(wire("z.")))
    wait_until(lambda: address(ports[1]) == "REFUSED")


def test_queries_are_answered_at_the_priority_of_traffic(cluster: Cluster) -> None:
    port = free_port()
    gateway = cluster.gateway(dns_settings(port))
    normal = os.getpriority(os.PRIO_PROCESS, gateway.worker_pid)
    wait_until(lambda: os.getpriority(os.PRIO_PROCESS, gateway.pid) > normal)
    threads = Path(f"/proc/{gateway.pid}/task").iterdir()
    [thread] = [each for each in threads if (each / "comm").read_text() == "dns\n"]
    assert os.getpriority(os.PRIO_PROCESS, int(thread.name)) == normal


@pytest.mark.needs("dig")
def test_dig_options_are_supported(cluster: Cluster) -> None:
    """EDNS, cookies, TCP and a custom buffer size all work as dig sends them."""
    port = free_port()
    gateway = cluster.gateway(dns_settings(port))
    write(cluster, zone("www A 192.0.2.1\n"))
    wait_until(lambda: address(port) == "192.0.2.1")
    for options in (["+notcp"], ["+tcp"], ["+noedns"], ["+bufsize=512"], ["+nocookie"]):
        command = ["dig", "@127.0.0.1", "-p", str(port), "WwW.z.", "A", *options]
        output = subprocess.run(
            command, capture_output=True, text=True, timeout=WAIT_TIMEOUT
        ).stdout
        assert "status: NOERROR" in output
        assert "flags: qr aa rd;" in output
        assert "WwW.z.\t\t\t300\tIN\tA\t192.0.2.1" in output
        assert ("COOKIE: " in output) == (options[0] not in ("+noedns", "+nocookie"))
    status, body = gateway.internal("/metrics")
    assert status == 200
    assert b"smartgw_dns_zones 1.0\n" in body
    assert b'smartgw_dns_responses_total{transport="tcp"} 1.0\n' in body


def test_zones_are_served_without_nats(nats_server: Nats, cluster: Cluster, tmp_path: Path) -> None:
    """A gateway that starts without NATS serves its saved zones.

    Without saved zones, it never claims that a name is outside its zones.
    """
    port = free_port()
    packed_zone = {"bucket": "smartgw", "dir": str(tmp_path / "state")}
    gateway = cluster.gateway({**dns_settings(port, state=packed_zone), **FAST_SHUTDOWN})
    write(cluster, zone("www A 192.0.2.1\n"))
    wait_until(lambda: address(port) == "192.0.2.1")
    signal_and_wait(gateway)
    nats_server.kill()
    try:
        gateway.spawn()
        wait_until(lambda: address(port) == "192.0.2.1")
        gateway.kill()
        (tmp_path / "state/desired").unlink()
        gateway.spawn()
        wait_until(lambda: gateway_answers(gateway))
        assert address(port) == "nothing"
    finally:
        nats_server.start()


def gateway_answers(gateway: Gateway) -> bool:
    """Return whether the gateway's internal listener responds."""
    try:
        return gateway.internal("/healthz")[0] == 200
    except OSError:
        return False


def test_successor_takes_over_the_dns_sockets(cluster: Cluster) -> None:
    """Every query sent during a handover is answered."""
    port = free_port()
    old_gateway = gateway_with_handover(cluster, {**dns_settings(port), **FAST_SHUTDOWN})
    write(cluster, zone("www A 192.0.2.1\n"))
    wait_until(lambda: address(port) == "192.0.2.1")
    new_gateway = Successor(old_gateway)
    try:
        new_gateway.spawn()
        while not new_gateway.ready():
            assert address(port, timeout=WAIT_TIMEOUT) == "192.0.2.1"
        for _ in range(200):
            assert address(port, timeout=WAIT_TIMEOUT) == "192.0.2.1"
        assert exit_code(old_gateway) == 0
        assert address(port) == "192.0.2.1"
        assert not query_dns(port, "www.z.", tcp=True).rcode()
    finally:
        new_gateway.stop()
        old_gateway.stop()


def test_address_in_use_is_reported(cluster: Cluster) -> None:
    """A gateway that cannot bind its DNS address fails to start and names the address."""
    with pytest.raises(RuntimeError, match=r"cannot serve DNS on 203\.0\.113\.1:53"):
        cluster.gateway({"state": {"bucket": "smartgw"}, "dns": {"listen": ["203.0.113.1:53"]}})


def test_a_wildcard_next_to_a_local_resolver_is_explained(cluster: Cluster) -> None:
    port = free_port()
    with (
        socket.create_server(("127.0.0.53", port)),
        pytest.raises(RuntimeError, match="specific addresses"),
    ):
        cluster.gateway({"state": {"bucket": "smartgw"}, "dns": {"listen": [f"0.0.0.0:{port}"]}})
