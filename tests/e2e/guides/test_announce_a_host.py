"""Runs hosts that announce themselves on NATS: the SDK's aiohttp example and the Node.js guide."""

from dataclasses import replace

import pytest

from tests.support.gateways.gateway import wait_until
from tests.support.guides.reader import MARKS, Command, Guide, Operator, follow
from tests.support.machines.internet import COMMAND_TIMEOUT, Job
from tests.support.paths import REPO

pytestmark = [*MARKS, pytest.mark.needs("node")]


def test_python_and_node_hosts_announce_themselves(operator: Operator) -> None:
    operator.install()
    announce_with_the_sdk(operator, Guide("apps/sdk.md"))
    with follow("apps/announce-a-host.md") as guide:
        announce_with_node(operator, guide)


def start_host(operator: Operator, command: Command) -> Job:
    return operator.start(replace(command, line=f"echo $$ > host.pid && exec {command.line}"))


def stop_host(operator: Operator, machine: str, host: Job) -> None:
    """Stop a host, and check that the gateway got its leave message."""
    operator[machine].run('kill "$(cat host.pid)"')
    host.finish()
    operator.repeat(Command("smartgw hosts", "gw-1"), "left")


def assert_serves_only_gateways(operator: Operator, machine: str) -> None:
    url = f"http://{operator[machine].address}:3000/"
    assert "403 Forbidden" in operator.type("laptop", f"curl -si {url}")


def announce_with_the_sdk(operator: Operator, guide: Guide) -> None:
    operator.run(guide.next("smartgw invite host"))
    operator.save("shop-1", "join-token", f"{operator.token}\n")
    program = guide.file("shop.py", version=1)
    assert "aiohttp_middleware" in program
    operator.save("shop-1", "shop.py", program.replace("10.0.0.5", operator["shop-1"].address))
    start = Command("python3 shop.py", "shop-1")
    host = start_host(operator, start)
    operator.repeat(Command("smartgw hosts", "gw-1"), " healthy")
    request = Command("curl https://shop.apps.example.com/", "laptop")
    operator.repeat(request, "hello")
    assert_serves_only_gateways(operator, "shop-1")

    stop_host(operator, "shop-1", host)
    start_host(operator, start)
    operator.repeat(request, "hello")


def announce_with_node(operator: Operator, guide: Guide) -> None:
    for fragment in ("smartgw invite host", "chmod 600", "> join-token"):
        operator.run(guide.next(fragment))
    operator.save("blog-1", "host.mjs", (REPO / "infra/examples/node-host/host.mjs").read_text())
    start = guide.next("node host.mjs")
    start = replace(start, line=start.line.replace("10.0.0.6", operator["blog-1"].address))
    host = start_host(operator, start)
    announced = "Announced https://blog.apps.example.com/"
    wait_until(
        lambda: announced in host.output, timeout=COMMAND_TIMEOUT, description=lambda: host.output
    )
    request = guide.next("curl")
    operator.repeat(request, "hello from Node.js")
    show = guide.next("hosts show")
    assert " healthy" in operator.run(show)
    assert_serves_only_gateways(operator, "blog-1")

    # A host that fell silent comes back with its heartbeats.
    operator["blog-1"].run('kill -STOP "$(cat host.pid)"')
    operator.repeat(show, "lease_expired")
    operator["blog-1"].run('kill -CONT "$(cat host.pid)"')
    operator["blog-1"].resume_jobs()
    operator.repeat(show, " healthy")

    stop_host(operator, "blog-1", host)
    host = start_host(operator, start)
    operator.repeat(request, "hello from Node.js")

    # A new connection to NATS needs new credentials and a new announcement.
    operator["blog-1"].run("ss --kill dport = :4222")
    wait_until(lambda: host.output.count(announced) == 2, description=lambda: host.output)
    operator.repeat(request, "hello from Node.js")
