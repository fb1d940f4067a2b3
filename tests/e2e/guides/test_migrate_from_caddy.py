"""Follows the guide for Caddy: live domains move to two gateways, and no visit fails."""

import json
import time
from collections import Counter
from dataclasses import replace

import pytest

from smartgw_certs.local import new_local_ca
from tests.support.domains import visitor
from tests.support.gateways.gateway import wait_until
from tests.support.guides.reader import MARKS, Command, Guide, Operator, follow
from tests.support.machines.internet import Job
from tests.support.processes.servers import find_binary

pytestmark = [*MARKS, pytest.mark.needs("caddy")]

MANAGED = "store.example.org"
"""Caddy orders this certificate, with the guide's rules in place. It loads the others."""
DOMAINS = [MANAGED, *(f"shop{number}.sites.example.org" for number in range(299))]
SHARED_NAME = "customers.example.com"
TIMEOUT = 600


def test_live_domains_move_without_a_failed_handshake(operator: Operator) -> None:
    operator.install("--workers 1")
    operator.type("gw-1", "smartgw invite gateway")
    operator.type("gw-2", "smartgw join TOKEN --workers 1")
    operator.connect_app("shop", "shop-1")
    internet = operator.internet
    internet.add_record(SHARED_NAME, "A", operator["old-server"].address)
    for name in (MANAGED, "*.sites.example.org"):
        internet.add_record(name, "CNAME", f"{SHARED_NAME}.")
    for machine in ("gw-1", "laptop"):
        operator.save(machine, "customers.txt", "".join(f"{name}\n" for name in DOMAINS))

    with follow("start/migrate-from-caddy.md") as guide:
        start_caddy(operator, guide)
        visits = operator["laptop"].start(f"exec python -I -u {visitor.__file__} customers.txt")
        visits.wait_for("caddy")
        operator.run(guide.next("certs upload"))
        assert ".key" not in operator.type("gw-1", "ls -R certificates")
        target = operator.run(guide.next("domains target")).split()[-1]
        operator.run(guide.next("awk"))
        started = time.monotonic()
        operator.run(guide.next("smartgw apply"))
        wait_until_none_is_listed(operator, guide.next("--not-ready"))
        print(f"{len(DOMAINS)} domains were ready after {time.monotonic() - started:.0f} s")
        assert "shop-1" in operator.run(guide.next("--connect-to"))
        assert "ready to switch" in operator.type("gw-2", f"smartgw domains show {MANAGED}")
        assert listed(operator, Command("smartgw domains list --status down", "gw-1")) == []
        assert set(outcomes(visits)) == {"caddy"}

        internet.add_record(SHARED_NAME, "CNAME", target, replace=True)
        wait_until(lambda: outcomes(visits)["shop-1"] > 2 * len(DOMAINS), TIMEOUT)
        wait_until_none_is_listed(operator, guide.next("--status pending"))
    print(outcomes(visits))
    assert set(outcomes(visits)) == {"caddy", "shop-1"}
    assert internet.count_certificates(MANAGED) == 1, "the upload needs no order"

    # The proof files are gone with the old server, so the shared target has to take their place.
    assert "is live" in operator.type("gw-1", f"smartgw domains check {DOMAINS[-1]}")


def start_caddy(operator: Operator, guide: Guide) -> None:
    """Serve the domains with the guide's rules, and copy Caddy's certificates to gw-1."""
    internet = operator.internet
    ca = new_local_ca("old", "example.org", time.time())
    with internet.trust.open("ab") as trust:
        trust.write(ca.root)
    chain, key = ca.sign(DOMAINS[1:], time.time())
    operator.save("old-server", "sites.pem", (chain + key).decode())
    app_hash = operator.run(guide.next("sha256sum")).split()[0]
    pebble = internet.pebble
    sites = f"""
{MANAGED} {{
    tls {{
        issuer acme {{
            dir {pebble.directory}
            trusted_roots {pebble.ca_file}
            disable_tlsalpn_challenge
        }}
    }}
    respond caddy
}}
{" ".join(DOMAINS[1:])} {{
    tls sites.pem sites.pem
    respond caddy
}}
"""
    rules = guide.file("Caddyfile").replace("APP_HASH", app_hash)
    operator.save("old-server", "Caddyfile", rules + sites)
    caddy = operator["old-server"].start(f"XDG_DATA_HOME=$PWD exec {find_binary('caddy')} run")
    caddy.wait_for("certificate obtained successfully")
    operator.wait_until_served({MANAGED: "caddy", DOMAINS[-1]: "caddy"})
    operator.repeat(Command(f"curl -sSL http://{MANAGED}/", "laptop"), "caddy")
    data = operator["old-server"].disk / "home/caddy"
    for file in data.glob("certificates/*/*/*"):
        operator.save("gw-1", str(file.relative_to(data)), file.read_text())


def listed(operator: Operator, command: Command) -> list[str]:
    output = operator.run(replace(command, line=f"{command.line} --json"))
    return [f"{item['domain']}: {item['status']}" for item in json.loads(output)["domains"]]


def wait_until_none_is_listed(operator: Operator, command: Command) -> None:
    remaining: list[str] = []

    def is_empty() -> bool:
        time.sleep(3)  # each command takes CPU time from the gateways
        remaining[:] = listed(operator, command)
        return not remaining

    wait_until(is_empty, TIMEOUT, lambda: remaining[:5])


def outcomes(visits: Job) -> Counter[str]:
    """Count the pages and errors that the visitor has seen."""
    return Counter(visits.output.split("\n")[:-1])
