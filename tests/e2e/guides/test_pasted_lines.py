"""One clone, and one pasted line on each further machine, with the real installer."""

import json
import sys
from pathlib import Path

import pytest

from smartgw.base.build.record import ROOT
from tests.support.gateways.gateway import wait_until
from tests.support.guides.guide_packages import add_clone, add_package_index, download_dependencies
from tests.support.guides.reader import EXTERNAL_MARKS, Command, Operator
from tests.support.machines.internet import INSTALL_TIMEOUT, SystemdMachine

pytestmark = [*EXTERNAL_MARKS, pytest.mark.needs("systemd-analyze", "git")]

GATEWAYS = ("gw-1", "gw-2", "gw-3")
PAGES = {"shop.apps.example.com": "shop-1", "wiki.apps.example.com": "wiki-1"}
AS_USER = "cd / && HOME=/home/user setpriv --reuid=nobody --regid=nogroup --clear-groups"


@pytest.fixture(scope="module")
def packages(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return download_dependencies(tmp_path_factory.mktemp("packages"))


def new_machine(
    operator: Operator, name: str, packages: Path, *, has_compiler: bool = False
) -> SystemdMachine:
    """Add a dual-stack machine that cannot see this checkout or its environment."""
    machine = operator.internet.add_systemd_machine(name)
    if name == "gw-1":
        add_clone(machine, packages)
    else:
        add_package_index(machine, packages)
    machine.run("chmod 755 /var/lib/index")
    machine.run(f"mount -t tmpfs none {sys.prefix} && mount -t tmpfs none {ROOT}")
    machine.run("mount --bind /dev/null /usr/bin/git")
    if not has_compiler:
        machine.run("[ ! -e /usr/bin/gcc ] || mount --bind /dev/null /usr/bin/gcc")
    machine.run(f"ip address add {ipv6(machine.address)}/64 dev eth0 nodad")
    machine.run("ip -6 route add default via fd18::1")
    return machine


def ipv6(ipv4: str) -> str:
    return f"fd18::{ipv4.rpartition('.')[2]}"


def invite(gateway: SystemdMachine, arguments: str) -> str:
    return gateway.run(f"smartgw invite {arguments} 2> /dev/null").splitlines()[0]


def block(machine: SystemdMachine, rule: str) -> None:
    machine.run("nft add table inet firewall")
    machine.run("nft add chain inet firewall out '{ type filter hook output priority 0; }'")
    machine.run(f"nft add rule inet firewall out oifname eth0 {rule} drop")


@pytest.mark.timeout(1800)
def test_three_gateways_and_two_restricted_hosts(operator: Operator, packages: Path) -> None:
    first, second, third = (new_machine(operator, name, packages) for name in GATEWAYS)
    pebble = operator.internet.pebble
    acme = f"--acme-directory {pebble.directory} --acme-ca {pebble.ca_file}"
    first.start(f"./install init --domain apps.example.com {acme}").finish(INSTALL_TIMEOUT)
    # There are no DNS records yet, and therefore no certificates.
    second.start(invite(first, "gateway")).finish(INSTALL_TIMEOUT)
    third.start(invite(second, "gateway")).finish(INSTALL_TIMEOUT)
    for gateway in (first, second, third):
        operator.internet.add_record("*.apps.example.com", "A", gateway.address)

    shop, wiki = (new_machine(operator, name, packages) for name in PAGES.values())
    for host in (shop, wiki):
        app = "hostname > index.html && exec python3 -m http.server 3000 --bind 127.0.0.1"
        host.start(app).wait_for("Serving HTTP")

    block(shop, "tcp dport != 443")
    block(shop, "meta l4proto udp")
    shop.start(f"{invite(first, 'host --app shop --checksum')} --install 3000").finish(
        INSTALL_TIMEOUT
    )

    wiki.run("ip -4 address flush dev eth0")
    wiki.run("install -d -o nobody /home/user")
    line = invite(third, "host --app wiki --checksum")
    wiki.start(f"{AS_USER} {line} 3000").wait_for("https://wiki.")
    operator.wait_until_served(PAGES, GATEWAYS)

    block(shop, f"ip daddr {second.address}")
    for host in (shop, wiki):
        block(host, f"ip6 daddr {ipv6(second.address)}")
    operator.wait_until_served(PAGES, GATEWAYS)
    for name in GATEWAYS * 5:
        assert {hostname: operator.get(hostname, name) for hostname in PAGES} == PAGES

    assert "Installed" in shop.run(invite(second, "upgrade"))


@pytest.mark.timeout(1800)
@pytest.mark.needs("gcc")
def test_a_further_gateway_needs_no_compiler(operator: Operator, packages: Path) -> None:
    first = new_machine(operator, "gw-1", packages, has_compiler=True)
    first.start("./install init --domain apps.test").finish(INSTALL_TIMEOUT)
    log = first.start("journalctl --follow --unit smartgw")
    wait_until(lambda: "runs the compiled" in log.output, 1200, description=lambda: log.output)

    second = new_machine(operator, "gw-2", packages)
    second.start(invite(first, "gateway")).finish(INSTALL_TIMEOUT)
    assert json.loads(second.run("smartgw compile --check --json"))["compiled"]


@pytest.mark.timeout(1800)
def test_a_private_and_a_public_app_share_a_machine(operator: Operator, packages: Path) -> None:
    gateway, host = (new_machine(operator, name, packages) for name in ("gw-1", "shop-1"))
    operator.internet.add_record("*.apps.example.com", "A", gateway.address)
    init = Command("./install init --domain apps.example.com", "gw-1")
    operator.start(init).finish(INSTALL_TIMEOUT)
    host.run("install -d -o nobody /home/user")
    for text, port in (("secret", 3000), ("news", 4000)):
        server = f"python3 -m http.server {port} --bind 127.0.0.1 --directory {text}"
        job = host.start(f"mkdir {text} && echo {text} > {text}/index.html && exec {server}")
        job.wait_for("Serving HTTP")

    def refused(line: str) -> str:
        job = host.start(line)
        assert job.process.wait(INSTALL_TIMEOUT) != 0, job.output
        return job.output

    operator.repeat(Command("smartgw invite gateway", "gw-1"), "/install)")
    invitation = "smartgw invite host --app shop --policy user:anna 2> /dev/null"
    shop = gateway.start(invitation, "sesame\n").finish().strip()
    assert shop.startswith('sh -c "{ $(curl -fsS https://api.apps.example.com/install) }" - host ')
    assert "add its port or URL" in refused(f"{AS_USER} {shop}")
    output = host.start(f"{shop} --install 3000").finish(INSTALL_TIMEOUT)
    assert "localhost:3000 and is private" in output
    assert "https://shop.apps.example.com" in output

    blog = invite(gateway, "host --app blog")
    assert "add its port or URL" in refused(f"{AS_USER} {blog}")
    assert "nothing was published" in refused(f"{blog} --install 3000")
    assert "secret" not in operator.get("blog.apps.example.com")
    for _ in range(2):
        assert "localhost:4000 and is public" in host.run(f"{blog} --install 4000")
        operator.wait_until_served({"blog.apps.example.com": "news"})
    assert "nothing was published" in refused(f"{blog} --install 3000")
    assert operator.get("blog.apps.example.com") == "news"

    host.run(f"{shop} --install 3000")
    curl = "curl -si https://shop.apps.example.com/"
    operator.repeat(Command(f"{curl} -u anna:sesame", "laptop"), "secret")
    assert "HTTP/2 401" in operator.type("laptop", curl)
