"""Hosts on restricted networks reach every worker of every gateway."""

import json
from collections.abc import Iterator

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
APP = "python -m http.server 3000 --bind 127.0.0.1"
WORKERS = 2
PASSWORD = "hunter2"


@pytest.fixture(scope="module")
def internet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Internet]:
    if not can_create_namespaces():
        pytest.skip("creating network namespaces requires root")
    with run_internet(tmp_path_factory.mktemp("net"), ["example.com"]) as internet:
        yield internet


@pytest.fixture(scope="module")
def token(internet: Internet) -> str:
    """Set up two dual-stack gateways, and return a host token that names only the first."""
    first, second = map(internet.add_machine, ("gw-1", "gw-2"))
    records = [f"AAAA  {add_ipv6(gateway)}" for gateway in (first, second)]
    init = first.start(f"smartgw init --domain {DOMAIN} --acme-directory local --workers {WORKERS}")
    assert records[0] in init.wait_for("smartgw invite gateway")
    token = invite(first, "host --app shop --uses 10")
    second.start(f"smartgw join {invite(first, 'gateway')} --workers {WORKERS}").wait_for(
        records[1]
    )
    for gateway in (first, second):
        internet.add_record(f"*.{DOMAIN}", "A", gateway.address)
    return token


def invite(gateway: LinuxMachine, arguments: str) -> str:
    return str(json.loads(gateway.run(f"smartgw invite {arguments} --json 2>/dev/null"))["join"])


def add_ipv6(machine: LinuxMachine) -> str:
    address = f"fd18::{machine.address.rpartition('.')[2]}"
    machine.run(f"ip address add {address}/64 dev eth0 nodad && ip -6 route add default dev eth0")
    return address


def drop_replies(machine: LinuxMachine, match: str) -> None:
    """Drop packets on arrival, so that connections time out instead of failing."""
    chain = f"chain replies {{ type filter hook input priority 0; iifname eth0 {match} drop; }}"
    machine.run(f"nft 'table inet firewall {{ {chain}; }}'")


def wait_for_all_workers(internet: Internet, host_id: str) -> None:
    def count(gateway: str) -> int:
        show = f"sleep 1; smartgw hosts show {host_id} --json 2>/dev/null || true"
        return internet.machines[gateway].run(show).count('"replica')

    wait_until(lambda: count("gw-1") == count("gw-2") == WORKERS, timeout=COMMAND_TIMEOUT)


@pytest.mark.parametrize(
    ("name", "dropped"),
    [
        ("only-443", "meta l4proto { tcp, udp } th sport != 443"),
        ("only-ipv6", "meta nfproto ipv4"),
    ],
    ids=["only-443", "only-ipv6"],
)
def test_a_host_without_dns(internet: Internet, token: str, name: str, dropped: str) -> None:
    host = internet.add_machine(name)
    add_ipv6(host)
    drop_replies(host, dropped)
    host.start(APP)
    command = f"smartgw host 3000 --join {token} --id {name}"
    job = host.start(command)
    job.wait_for(f"https://shop.{DOMAIN}/")
    wait_for_all_workers(internet, name)
    assert "no answer" not in job.output
    assert "accepts this host" in host.run(f"{command} --check")
    host.power_off()


@pytest.mark.external
@pytest.mark.needs("tinyproxy")
def test_an_installed_host_keeps_its_proxy(internet: Internet, token: str) -> None:
    proxy = internet.add_machine("proxy")
    settings = f"Port 3128\nTimeout 600\nConnectPort 443\nBasicAuth ann {PASSWORD}\n"
    proxy.start("cat > proxy.conf; tinyproxy -d -c proxy.conf", stdin=settings)
    wait_until(lambda: ":3128" in proxy.run("ss -Hltn"))
    host = internet.add_systemd_machine("proxied")
    drop_replies(host, f"ip saddr != {proxy.address}")
    host.start(APP)
    install = f"smartgw host 3000 --join {token} --id proxied --install"
    rejected = host.start(f"HTTPS_PROXY=http://ann:wrong@{proxy.address}:3128 {install}")
    rejected.wait_for("check the user and password")

    output = host.run(f"HTTPS_PROXY=http://ann:{PASSWORD}@{proxy.address}:3128 {install}")
    wait_for_all_workers(internet, "proxied")
    unit = "smartgw-host@proxied.service"
    output += host.run(f"systemctl show {unit}; systemctl cat {unit}; journalctl -u {unit}")
    assert PASSWORD not in output
    assert host.run(f"stat -c '%U %a' /etc/systemd/system/{unit}.d/*").strip() == "root 600"
    assert "revoked the host" in host.run("smartgw host --uninstall proxied")


def test_a_host_that_reaches_only_a_load_balancer(internet: Internet, token: str) -> None:
    balancer = internet.add_machine("balancer")
    first, second = (internet.machines[name].address for name in ("gw-1", "gw-2"))
    rules = f"""table ip balancer {{
        chain in {{
            type nat hook prerouting priority dstnat
            tcp dport 443 dnat to numgen inc mod 2 map {{ 0: {first}, 1: {second} }}
        }}
        chain out {{ type nat hook postrouting priority srcnat; masquerade; }}
    }}
    """
    balancer.start("echo 1 > /proc/sys/net/ipv4/ip_forward && nft -f -", stdin=rules).finish()
    internet.add_record(f"api.{DOMAIN}", "A", balancer.address)
    host = internet.add_machine("balanced")
    drop_replies(host, f"ip saddr {{ {first}, {second} }}")
    host.start(APP)
    host.start(f"smartgw host 3000 --join {token} --id balanced")
    wait_for_all_workers(internet, "balanced")


def test_a_host_behind_a_load_balancer_that_terminates_tls(internet: Internet, token: str) -> None:
    host = internet.add_machine("terminated")
    host.run("openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=lb -keyout lb.key -out lb.crt")
    host.start("openssl s_server -accept 4443 -key lb.key -cert lb.crt -www")
    wait_until(lambda: ":4443" in host.run("ss -Hltn"))
    chain = "chain out { type nat hook output priority -100; tcp dport 443 redirect to :4443; }"
    host.run(f"nft 'table ip balancer {{ {chain}; }}'")
    host.start(APP)
    host.start(f"smartgw host 3000 --join {token} --id terminated")
    wait_for_all_workers(internet, "terminated")
