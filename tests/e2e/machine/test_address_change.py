"""Real machines get new addresses, or are set up behind NAT."""

import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.gateways.gateway import wait_until
from tests.support.machines.internet import (
    COMMAND_TIMEOUT,
    Internet,
    LinuxMachine,
    can_create_namespaces,
    run_internet,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

DOMAIN = "apps.example.com"
INIT = f"smartgw init --domain {DOMAIN} --acme-directory local"
SET_ADDRESS = "smartgw gateways set-address"
APP = "python -m http.server 3000 --bind 127.0.0.1"


@pytest.fixture
def internet(tmp_path: Path) -> Iterator[Internet]:
    if not can_create_namespaces():
        pytest.skip("creating network namespaces requires root")
    with run_internet(tmp_path, ["example.com"]) as internet:
        yield internet


def attempt(machine: LinuxMachine, command: str) -> str:
    """Run a command that may fail, and return its output without line breaks."""
    job = machine.start(command)
    job.process.wait(COMMAND_TIMEOUT)
    return " ".join(job.output.split())


def eventually(machine: LinuxMachine, command: str, text: str) -> None:
    outputs = []

    def matches() -> bool:
        outputs.append(attempt(machine, f"sleep 1; {command}"))
        return text in outputs[-1]

    wait_until(matches, timeout=COMMAND_TIMEOUT, description=lambda: outputs[-1])


def wait_for_app(gateway: LinuxMachine, app: str) -> None:
    curl = f"curl -ksS -m 5 --connect-to ::{gateway.address}: https://{app}.{DOMAIN}/"
    eventually(gateway, curl, "Directory listing")


def wait_until_healthy(gateway: LinuxMachine) -> None:
    check = "smartgw status > status && cat status && ! grep -E '^(critical|warning)' status"
    eventually(gateway, f"{check} && echo succeeded", "succeeded")


def wait_until_forgotten(gateway: LinuxMachine, address: str) -> None:
    files = "smartgw.toml managed/nats.conf managed/clusters.json managed/membership.json"
    eventually(gateway, f"cd /var/lib/smartgw; grep -Fw {address} {files}; echo code $?", "code 1")


def server_addresses(machine: LinuxMachine) -> set[str]:
    """Return the addresses on which NATS and the Valkey relay listen."""
    return set(re.findall(r"(\S+):(?:4222|6222|6380)\b", machine.run("ss -Hltn")))


def invitation(gateway: LinuxMachine, arguments: str) -> str:
    return str(json.loads(gateway.run(f"smartgw invite {arguments} --json 2>/dev/null"))["join"])


def add_host(internet: Internet, gateway: LinuxMachine, app: str, *, direct: bool = False) -> None:
    host = internet.add_machine(app)
    host.start(APP)
    token = invitation(gateway, f"host --app {app}")
    options = f"--listen {host.address}:9000" if direct else ""
    host.start(f"smartgw host http://127.0.0.1:3000 --join {token} {options}")
    wait_for_app(gateway, app)


def install(internet: Internet, count: int) -> list[LinuxMachine]:
    """Set up gateways, the first of which also runs the app `local`."""
    first, *others = (internet.add_machine(f"gw-{number + 1}") for number in range(count))
    internet.add_record(f"*.{DOMAIN}", "A", first.address)
    first.start(APP)
    first.start(f"{INIT} --app local=http://127.0.0.1:3000").wait_for("smartgw invite gateway")
    for other in others:
        other.start(f"smartgw join {invitation(first, 'gateway')}").wait_for("has joined")
    return [first, *others]


def reboot_at(machine: LinuxMachine, address: str) -> None:
    machine.power_off()
    machine.change_address(address)
    machine.power_on()
    machine.start(APP)
    machine.start("smartgw run")


def test_the_only_machine_reboots_at_a_new_address(internet: Internet) -> None:
    (gateway,) = install(internet, 1)
    add_host(internet, gateway, "tunneled")
    add_host(internet, gateway, "direct", direct=True)
    reboot_at(gateway, "10.18.0.101")

    command = f"{SET_ADDRESS} --address 10.18.0.101"
    eventually(gateway, "smartgw status", command)
    assert command in attempt(gateway, f"{INIT} --address 10.18.0.101")
    gateway.run("smartgw backup create meanwhile.backup && smartgw apps create meanwhile")
    wait_for_app(gateway, "local")
    assert server_addresses(gateway) == {"127.0.0.1"}
    for typo in ("10.18.0.110", "10.18.0.255"):
        assert "not an address of" in attempt(gateway, f"{SET_ADDRESS} --address {typo}")

    assert f"*.{DOMAIN}.  A  10.18.0.101" in gateway.run(command)
    internet.add_record(f"*.{DOMAIN}", "A", gateway.address, replace=True)
    assert server_addresses(gateway) == {"10.18.0.101"}
    wait_until_forgotten(gateway, "10.18.0.11")
    for app in ("local", "tunneled", "direct"):
        wait_for_app(gateway, app)
    eventually(internet.machines["direct"], "ss -Htn state established", "10.18.0.101:4222")
    wait_until_healthy(gateway)


def test_two_machines_move_with_and_without_their_old_address(internet: Internet) -> None:
    first, second = install(internet, 2)
    add_host(internet, first, "tunneled")

    first.change_address("10.18.0.101", keep_old=True)
    assert "is now at" in first.run(f"{SET_ADDRESS} --address 10.18.0.101")
    wait_until_forgotten(second, "10.18.0.11")

    first.run("ip address add 10.18.0.99/24 dev eth0")
    assert "does not answer" in attempt(second, f"{SET_ADDRESS} --public-address 10.18.0.99")

    second.change_address("10.18.0.102")
    command = f"{SET_ADDRESS} --address 10.18.0.102"
    eventually(first, "smartgw status", command)
    eventually(second, "smartgw backup create meanwhile.backup", "Wrote and verified")
    assert "is now at" in second.run(command)
    wait_until_forgotten(first, "10.18.0.12")
    eventually(first, "ss -Htn state established", "10.18.0.102:6380")
    for gateway in (first, second):
        wait_for_app(gateway, "local")
        wait_for_app(gateway, "tunneled")
        wait_until_healthy(gateway)


def test_an_ipv6_address_appears_late_at_boot(internet: Internet) -> None:
    (gateway,) = install(internet, 1)
    # Without a direct host, NATS would stay on loopback.
    add_host(internet, gateway, "direct", direct=True)
    internet.machines["direct"].run("ip address add fd00::7/64 dev eth0 nodad")
    gateway.run("ip address add fd00::6/64 dev eth0 nodad")
    assert "is now at" in gateway.run(f"{SET_ADDRESS} --address fd00::6")
    gateway.run("ip address del fd00::6/64 dev eth0")
    reboot_at(gateway, "10.18.0.101")
    internet.add_record(f"*.{DOMAIN}", "A", gateway.address, replace=True)
    wait_for_app(gateway, "local")
    gateway.run("smartgw run --check")
    assert server_addresses(gateway) == {"[::1]"}

    gateway.run("ip address add fd00::6/64 dev eth0 nodad")
    wait_until(lambda: server_addresses(gateway) == {"[fd00::6]"}, timeout=COMMAND_TIMEOUT)
    eventually(internet.machines["direct"], "ss -Htn state established", "[fd00::6]:4222")
    wait_until_healthy(gateway)
    for app in ("local", "direct"):
        wait_for_app(gateway, app)


def test_two_machines_swap_their_addresses(internet: Internet) -> None:
    gateways = first, second = install(internet, 2)
    first.change_address("10.18.0.12")
    second.change_address("10.18.0.11")
    peers = f"--peer gw-1={first.address} --peer gw-2={second.address}"
    for gateway in gateways:
        gateway.run("ip neighbor flush all")
        eventually(gateway, "smartgw status", f"{SET_ADDRESS} --address {gateway.address}")
    for gateway in gateways:
        gateway.run(f"{SET_ADDRESS} --address {gateway.address} {peers}")
    for gateway in gateways:
        wait_until_healthy(gateway)
        wait_for_app(gateway, "local")
    eventually(second, "smartgw gateways | grep gw-1", first.address)


def test_one_of_three_machines_moves_and_then_all_at_once(internet: Internet) -> None:
    gateways = first, second, third = install(internet, 3)
    # An address that the others cannot reach passes the checks, but can be corrected.
    third.run("ip address add 172.17.0.1/32 dev lo")
    assert "is now at" in third.run(f"{SET_ADDRESS} --address 172.17.0.1")
    third.change_address("10.18.0.103")
    assert "is now at" in third.run(f"{SET_ADDRESS} --address 10.18.0.103")
    eventually(first, "smartgw gateways", "10.18.0.103")

    first.change_address("10.18.0.201")
    second.change_address("10.18.0.202")
    reboot_at(third, "10.18.0.203")
    for gateway in gateways:
        eventually(gateway, "smartgw status", f"{SET_ADDRESS} --address {gateway.address}")
    assert "init --restore" in first.run("smartgw backup create --from-gateway meanwhile.backup")

    peer = "--peer gw-1=10.18.0.201"
    assert peer in first.run(f"{SET_ADDRESS} --address {first.address}")
    mistyped = f"{SET_ADDRESS} --address {second.address} --peer gw-1=10.18.0.210"
    assert "gw-1 does not answer" in attempt(second, mistyped)
    for gateway in (second, third):
        gateway.run(f"{SET_ADDRESS} --address {gateway.address} {peer}")
    for gateway in gateways:
        for old in ("10.18.0.11", "10.18.0.12", "10.18.0.103"):
            wait_until_forgotten(gateway, old)
        wait_for_app(gateway, "local")
        wait_until_healthy(gateway)
    third.run("smartgw apps create afterward")


def test_init_recognizes_nat_and_status_notices_a_new_public_address(internet: Internet) -> None:
    old_server = internet.add_machine("old")
    old_server.start("python -m http.server 443").wait_for("Serving")
    gateway = internet.add_machine("gw-1", behind_nat=True)
    gateway.forward_from("10.18.0.50")
    gateway.run(
        "nft 'add table ip firewall; add chain firewall in { type filter hook input priority 0; }'"
    )
    gateway.run("nft add rule firewall in iifname != lo tcp dport 8443 drop")
    for address in (old_server.address, "10.18.0.50"):
        internet.add_record(f"*.{DOMAIN}", "A", address)
    assert "points to 10.18.0.50." in gateway.start(INIT).wait_for("smartgw invite gateway")
    add_host(internet, gateway, "tunneled")

    gateway.forward_from("10.18.0.51")
    internet.add_record(f"*.{DOMAIN}", "A", "10.18.0.51", replace=True)
    command = f"{SET_ADDRESS} --public-address 10.18.0.51"
    eventually(gateway, "smartgw status", command)
    assert "--force" in attempt(gateway, f"{SET_ADDRESS} --public-address {old_server.address}")
    assert "is now at" in gateway.run(command)
    wait_until_forgotten(gateway, "10.18.0.50")
    wait_for_app(gateway, "tunneled")
    wait_until_healthy(gateway)


def test_init_ignores_a_cdn_and_join_recognizes_nat(internet: Internet) -> None:
    cdn = internet.add_machine("cdn")
    cdn.start("python -m http.server 443").wait_for("Serving")
    internet.add_record(f"*.{DOMAIN}", "A", cdn.address)
    first = internet.add_machine("gw-1")
    summary = first.start(INIT).wait_for("smartgw invite gateway")
    assert f"A  {first.address}" in summary
    assert f"{SET_ADDRESS} --public-address IP" in summary

    second = internet.add_machine("gw-2", behind_nat=True)
    second.forward_from("10.18.0.50")
    first.run(f"ip route add {second.address} via 10.18.0.50")
    internet.add_record(f"*.{DOMAIN}", "A", "10.18.0.50")
    second.start(f"smartgw join {invitation(first, 'gateway')}").wait_for("A  10.18.0.50")


STUB_RESOLVER = """
import signal, socket
sockets = []
for address in ("127.0.0.53", 53), ("127.0.0.54", 53):
    sockets += socket.create_server(address), socket.socket(type=socket.SOCK_DGRAM)
    sockets[-1].bind(address)
print("listening")
signal.pause()
"""
"""Occupies the same addresses as systemd-resolved."""


def test_the_dns_port_works_behind_nat_and_next_to_a_local_resolver(internet: Internet) -> None:
    client = internet.add_machine("client")
    gateway = internet.add_machine("gw-1", behind_nat=True)
    public = "10.18.0.50"
    gateway.forward_from(public)
    gateway.start("python -", STUB_RESOLVER).wait_for("listening")
    init = f"{INIT} --public-address {public} --public-ipv6 fd00::53 --port dns=53"
    assert "also over UDP" in gateway.start(init).wait_for("smartgw invite gateway")
    gateway.run("smartgw zones wildcard 192.0.2.7")

    def wait_for_answers(source: LinuxMachine, server: str) -> None:
        for transport in ("+notcp", "+tcp"):
            eventually(source, f"dig +short {transport} @{server} shop.{DOMAIN}", "192.0.2.7")

    wait_for_answers(client, public)
    gateway.run("ip address add fd00::53/64 dev eth0 nodad")
    wait_for_answers(gateway, "fd00::53")

    assert "The DNS port is 54." in gateway.run(f"{SET_ADDRESS} --port dns=54")
    wait_for_answers(client, f"{public} -p 54")
    for _ in range(2):
        gateway.run(f"{SET_ADDRESS} --port dns=off")
    assert not re.search(rf"{gateway.address}:5[34]\b", gateway.run("ss -Hltun"))
    assert f"{SET_ADDRESS} --port dns=53" in attempt(gateway, init)
    gateway.run(f"{SET_ADDRESS} --port dns=53")
    wait_for_answers(client, public)

    gateway.power_off()
    with gateway.network.inside():
        subprocess.run(["ip", "address", "del", "fd00::53/64", "dev", "eth0"], check=True)
    gateway.power_on()
    gateway.start("smartgw run")
    wait_for_answers(client, public)
    gateway.start("python -", STUB_RESOLVER).wait_for("listening")
