"""Follows docs/regions/region-down.md, with one gateway in each of two regions, 100 ms apart.

The lost region is only cut off. To the survivor that looks like a power failure, but it is the
harder case, because the region goes on accepting writes.
"""

import json
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import pytest

from tests.support.gateways.gateway import wait_until
from tests.support.guides.guide_packages import without_systemd
from tests.support.guides.production_guide import retry
from tests.support.guides.reader import MARKS, Command, Guide, Operator, follow
from tests.support.machines.internet import COMMAND_TIMEOUT
from tests.support.postgres.machines import (
    allow_ssh,
    create_table,
    for_installed_version,
    for_server,
    query,
    run_postgres,
    set_up_replica,
    start_app,
)
from tests.support.project.suggested_commands import suggestions

pytestmark = [*MARKS, pytest.mark.needs("pg_ctlcluster", "sshd", "openssl", "dig")]

SHOP = "shop.apps.example.com"
SERVED_DOMAIN = "served.example.org"
PENDING_DOMAIN = "pending.example.org"
GATEWAYS = ("gw-1", "west-1")


def test_the_survivor_takes_over_and_the_region_returns(operator: Operator) -> None:
    east = [operator["gw-1"], operator["shop-1"]]
    west = [operator["west-1"], operator["shop-2"]]
    operator.internet.separate([east, west], round_trip=0.1)

    with (
        run_postgres(operator["shop-1"]),
        run_postgres(operator["shop-2"]),
        logs_after_failure(operator),
        follow("regions/region-down.md") as guide,
    ):
        set_up_two_sites(operator)
        add_custom_domains(operator)
        assert write(operator, "west-1", "before") == "shop-1"
        wait_until(lambda: rows(operator, "shop-2") == {"before"})

        with operator.internet.partition(east, west):
            take_over(operator, guide)
            assert write(operator, "west-1", "taken-over") == "shop-2"
            assert write(operator, "gw-1", "stranded") == "shop-1"
            check_domains_without_east(operator)

        wait_until(lambda: "curl: (7)" in write(operator, "gw-1", "stranded"), COMMAND_TIMEOUT)
        assert write(operator, "west-1", "reconnected") == "shop-2"
        assert rows(operator, "shop-1") == {"before", "stranded"}

        bring_east_back(operator, guide)
        assert write(operator, "gw-1", "rejoined") == "shop-2"

        assert "now owned by east" in operator.run(guide.next("move-shop.sh east"))
        wait_until_healthy(operator, guide.next("smartgw status"))
        follow_advice(operator)
        for gateway in GATEWAYS:
            assert write(operator, gateway, "home") == "shop-1"
        expected = {"before", "taken-over", "reconnected", "rejoined", "home"}
        assert rows(operator, "shop-1") == expected
        wait_until(lambda: rows(operator, "shop-2") == expected)
        operator.wait_until_served({SERVED_DOMAIN: "shop-1", PENDING_DOMAIN: "shop-1"}, GATEWAYS)


def set_up_two_sites(operator: Operator) -> None:
    """Build what the second-cluster guide does, with DNS failover."""
    operator.install("--port dns=53")
    connect_host(operator, "shop-1", Command("smartgw invite host --app shop", "gw-1"))
    operator.wait_until_served({SHOP: "shop-1"})
    operator.repeat(Command("curl -sSI https://api.apps.example.com/", "laptop"), "HTTP/2")
    operator.type("gw-1", "smartgw tokens create laptop")
    operator.type("laptop", "smartgw login https://api.apps.example.com")

    operator.type("gw-1", "smartgw invite gateway")
    operator.type("west-1", "smartgw join TOKEN --cluster west --pin --port dns=53")
    invite = Command("smartgw invite host --app shop --cluster west", "west-1")
    connect_host(operator, "shop-2", invite)
    operator.type("gw-1", "smartgw zones wildcard")
    for gateway in GATEWAYS:
        operator.internet.add_record("ns.apps.example.com", "A", operator[gateway].address)
    operator.internet.add_record("apps.example.com", "NS", "ns.apps.example.com.")

    guide = Guide("regions/clusters.md")
    while "pg_hba.conf" not in guide.remaining[0].line:
        guide.remaining.pop(0)
    create_table(operator["shop-1"])
    set_up_replica(operator, guide)
    allow_ssh(operator, "laptop", ["shop-1", "shop-2"])
    operator.save("laptop", "move-shop.sh", for_installed_version(guide.file("move-shop.sh")))
    wait_for_dns(operator, GATEWAYS)


def connect_host(operator: Operator, server: str, invite: Command) -> None:
    start_app(operator[server])
    operator.run(invite)
    options = "http://127.0.0.1:3000 --upstream-check /healthz"
    line = f"echo $$ > host.pid && exec smartgw host --join TOKEN {options}"
    operator.start(Command(line, server)).wait_for("https://")


def add_custom_domains(operator: Operator) -> None:
    """Add a domain that both clusters have verified, and one that both have found no record for."""
    for domain in (SERVED_DOMAIN, PENDING_DOMAIN):
        operator.type("gw-1", f"smartgw domains create {domain} --app shop --no-wait")
    create_records(operator, SERVED_DOMAIN)
    operator.repeat(Command(f"smartgw domains check {SERVED_DOMAIN}", "gw-1"), "is live")
    wait_until(lambda: verdicts(operator, PENDING_DOMAIN) == {"east": "gone", "west": "gone"})
    assert verdicts(operator, SERVED_DOMAIN) == {"east": "proven", "west": "proven"}


def check_domains_without_east(operator: Operator) -> None:
    """Check that the survivor alone decides whether a domain is verified."""
    assert verdicts(operator, SERVED_DOMAIN) == {"west": "proven"}
    assert verdicts(operator, PENDING_DOMAIN) == {"west": "gone"}
    operator.wait_until_served({SERVED_DOMAIN: "shop-2"}, ("west-1",))

    create_records(operator, PENDING_DOMAIN)
    operator.repeat(Command(f"smartgw domains check {PENDING_DOMAIN}", "west-1"), "is live")
    operator.wait_until_served({PENDING_DOMAIN: "shop-2"}, ("west-1",))

    check = Command(f"smartgw domains check {SERVED_DOMAIN}", "west-1")
    for name in (SERVED_DOMAIN, f"_smartgw-challenge.{SERVED_DOMAIN}"):
        operator.internet.set_records(name)
    operator.repeat(replace(check, line=f"{check.line} --json"), '"failing"')
    create_records(operator, SERVED_DOMAIN)
    operator.repeat(check, "is live")


def show_domain(operator: Operator, domain: str) -> dict[str, Any]:
    output = operator["west-1"].run(f"smartgw domains show {domain} --json 2>/dev/null; true")
    (claim,) = json.loads(output)["domains"]
    return dict(claim)


def verdicts(operator: Operator, domain: str) -> dict[str, str]:
    checks = show_domain(operator, domain)["checks"]
    return {cluster: check["verdict"] for cluster, check in checks.items()}


def create_records(operator: Operator, domain: str) -> None:
    """Prove a domain, and point it to west.

    A CNAME could lead to east, whose name server still answers the public resolver when cut off.
    """
    records = show_domain(operator, domain)["records"]
    proof = next(record for record in records if record["proof"] == "txt")
    operator.internet.add_record(domain, "A", operator["west-1"].address)
    operator.internet.add_record(proof["name"], "TXT", json.dumps(proof["value"]))


def take_over(operator: Operator, guide: Guide) -> None:
    status = guide.next("smartgw status")
    promote = guide.next("promote")
    remove = guide.next("gateways remove")

    def check_survivor() -> None:
        operator.wait_until_served({SHOP: "shop-2"}, ("west-1",))
        wait_for_dns(operator, ("west-1",))
        follow_advice(operator, leaving=remove)
        assert "JetStream" not in operator.repeat(status, "Read-only apps: shop")

    check_survivor()
    operator["west-1"].power_off()
    operator["west-1"].power_on()
    operator["west-1"].start("smartgw run")
    check_survivor()

    operator.run(for_server(operator, promote))
    # The database would accept this write now, but only the operator may change the owner.
    assert write(operator, "west-1", "too-early") != "shop-2"
    question, _, _ = operator.start(on_terminal(remove), "y\n").finish().rpartition("[y/N]")
    assert "shop" in question
    assert "promote" in question.lower()
    wait_until_healthy(operator, guide.next("smartgw status"))
    follow_advice(operator)


def bring_east_back(operator: Operator, guide: Guide) -> None:
    for fragment in ("pg_dumpall", "stop", "mv", "pg_basebackup", "standby.signal", "start"):
        operator.run(for_server(operator, guide.next(fragment)))
    operator["shop-1"].run("grep ^stranded stranded.sql")

    operator.run(guide.next("invite gateway"))
    joined = operator.start(on_terminal(guide.next("smartgw join")), "y\n").wait_for("firewall")
    assert "[y/N]" in joined

    operator.repeat(guide.next("smartgw status"), "shop-1")
    invite = guide.next("invite host")
    follow_advice(operator, leaving=invite)
    operator.run(invite)
    operator["shop-1"].run("pid=$(cat host.pid); kill $pid; while kill -0 $pid; do sleep 0.2; done")
    operator.run(without_systemd(guide.next("smartgw host")))
    retry(operator["west-1"], "! smartgw status | grep invitation")
    wait_for_dns(operator, GATEWAYS)


def wait_until_healthy(operator: Operator, status: Command) -> None:
    retry(operator[status.machine], status.line)


def follow_advice(operator: Operator, leaving: Command | None = None) -> None:
    """Run every command that `status` suggests on the survivor.

    Args:
        leaving: A command of the guide that `status` must suggest, and that the caller runs.
    """
    expected = {leaving.line} if leaving else set()
    survivor = operator["west-1"]

    def advice() -> set[str]:
        report = json.loads(survivor.run("smartgw status --json 2>/dev/null || true"))
        return {
            shlex.join(["smartgw", *suggestion.argv])
            for problem in report["gateways"][0]["problems"]
            if problem["resolved_at"] is None
            for field in ("message", "effect", "next_step")
            for suggestion in suggestions(problem[field])
        }

    wait_until(lambda: expected <= advice(), COMMAND_TIMEOUT, lambda: f"{expected} in {advice()}")
    print(survivor.run("smartgw status; true"))
    handled = set(expected)
    # Like an operator, look again before each command, because its problem may have cleared.
    while line := min(advice() - handled, default=None):
        operator.type("west-1", line)
        handled.add(line)


def on_terminal(command: Command) -> Command:
    """Give a command a terminal, on which its standard input is typed."""
    script = "import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:])))"
    return replace(command, line=f"python -c '{script}' {command.line}")


def write(operator: Operator, gateway: str, name: str) -> str:
    """Store a row through a gateway. Return the server that stored it, or an error."""
    route = f"--resolve {SHOP}:443:{operator[gateway].address}"
    return operator["laptop"].run(f"curl -sS -m 20 -d '' {route} https://{SHOP}/rows/{name}; true")


def rows(operator: Operator, server: str) -> set[str]:
    return set(query(operator[server], "SELECT name FROM writes"))


def wait_for_dns(operator: Operator, gateways: tuple[str, ...]) -> None:
    """Wait until the name server of each of these gateways returns exactly these gateways."""
    addresses = {operator[gateway].address for gateway in gateways}

    def answers() -> list[set[str]]:
        lines = [f"dig +short +time=1 @{address} {SHOP}; true" for address in addresses]
        return [set(operator["laptop"].run(line).splitlines()) for line in lines]

    wait_until(lambda: all(answer == addresses for answer in answers()), COMMAND_TIMEOUT, answers)


@contextmanager
def logs_after_failure(operator: Operator) -> Iterator[None]:
    """If the block fails, print each gateway's status and the end of each distinct log."""
    try:
        yield
    except Exception:
        for gateway in GATEWAYS:
            print(f"--- status on {gateway}\n{operator[gateway].run('smartgw status; true')}")
        for machine in operator.internet.machines.values():
            logs = sorted(machine.disk.rglob("*.log"), key=lambda log: log.stat().st_mtime)
            tails = {log.read_text(errors="replace")[-3000:]: log for log in logs}
            for tail, log in tails.items():
                print(f"--- {log}\n{tail}")
        raise
