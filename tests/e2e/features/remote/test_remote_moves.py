"""A tenant's move waits for its remote gateway, and for a process that is being replaced."""

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.api import issuer as issuing
from tests.support.apps.upstreams import Connection, Request, per_request
from tests.support.gateways.gateway import wait_until
from tests.support.gateways.generations import (
    Successor,
    clean_up_gateways,
    exit_code,
    gateway_with_handover,
)
from tests.support.gateways.rollout_gateways import gateway_name
from tests.support.gateways.tenant_gateways import Platform, run_platform


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with run_platform() as running:
        yield running


def move(platform: Platform, app: str, token: str = "") -> Any:
    while True:
        progress = platform.call_ok("POST", f"apps/{app}/move", {"to": "any"}, token)
        if all(row["reason"] != "starting" for row in progress["unconfirmed"]):
            return progress


class SlowApp:
    """A registered app whose host answers once `release` is set."""

    def __init__(self, platform: Platform, **record: object) -> None:
        self.received = threading.Event()
        self.release = threading.Event()
        self.id = platform.cluster.new_app()
        platform.call_ok("PUT", f"apps/{self.id}?wait=10", record)
        host = platform.cluster.host(per_request(self._respond), self.id)
        self.host = host
        self.post = f"POST / HTTP/1.1\r\nHost: {host.hostname}\r\nContent-Length: 0\r\n\r\n"

    def _respond(self, connection: Connection, _: Request) -> None:
        self.received.set()
        self.release.wait(60)
        connection.reply()


def test_tenant_moves_only_its_own_app_and_waits_for_its_gateway(platform: Platform) -> None:
    acme = issuing.token(tenants=["acme"])
    app = SlowApp(platform, tenant="acme")
    for method in ("POST", "DELETE"):
        body = {"to": "any"} if method == "POST" else None
        foreign = platform.call(method, f"apps/{app.id}/move", body, issuing.token(tenants=["red"]))
        assert foreign.outcome == (404, "unknown_app")
    platform.remote_gateway("edge-of-red", "red")
    edge = platform.remote_gateway("edge-1", "acme")
    never_started = [{"gateway": "remote/edge-1", "reason": "silent"}]
    assert move(platform, app.id, acme)["unconfirmed"] == never_started
    platform.call_ok("DELETE", f"apps/{app.id}/move", token=acme)

    platform.cluster.start(edge)
    platform.cluster.wait_healthy(app.host)
    with edge.downstream() as remote, platform.gateway.downstream() as local:
        for client in (remote, local):
            app.received.clear()
            client.send(app.post.encode())
            wait_until(app.received.is_set)
        rows = move(platform, app.id, acme)["unconfirmed"]
        assert {row["gateway"]: row["reason"] for row in rows} == {
            "c1/edge-1": "draining",
            "platform/1": "draining",
        }
        app.release.set()
        assert [client.read_response("POST").status for client in (remote, local)] == [200, 200]
    assert move(platform, app.id, acme)["phase"] == "moved"
    edge.stop()
    audit = platform.folder / "audit.jsonl"
    for action in ("app.move_start", "app.move_abort", "app.move"):
        assert f'"{action}"' in audit.read_text()


@pytest.mark.slow
def test_gateway_that_crashed_gives_its_writes_time_to_finish(
    platform: Platform, tmp_path: Path
) -> None:
    settings = {
        "identity": platform.settings["identity"],
        "state": {"dir": str(tmp_path)},
        "processes": {"shutdown_delay": 0},
    }
    gateway = platform.cluster.gateway(settings)
    app = SlowApp(platform)
    with gateway.downstream() as client:
        client.send(app.post.encode())
        wait_until(app.received.is_set)
        gateway.kill()
    assert [row["gateway"] for row in move(platform, app.id)["unconfirmed"]] == [
        gateway_name(gateway)
    ]
    gateway.start()
    draining = [{"gateway": gateway_name(gateway), "reason": "draining"}]
    assert move(platform, app.id)["unconfirmed"] == draining
    app.release.set()
    wait_until(lambda: move(platform, app.id)["phase"] == "moved")
    gateway.terminate()
    assert not (tmp_path / "running").exists()
    gateway.stop()


def test_move_waits_only_for_its_own_writes_in_a_replaced_process(platform: Platform) -> None:
    before = gateway_with_handover(
        platform.cluster,
        {"identity": platform.settings["identity"], "processes": {"drain_timeout": 60}},
    )
    after = Successor(before)
    try:
        app, other = SlowApp(platform), SlowApp(platform)
        move(platform, SlowApp(platform).id)  # waits until the gateway has finished starting
        with before.downstream() as client, before.downstream() as other_client:
            client.send(app.post.encode())
            other_client.send(other.post.encode())
            wait_until(lambda: app.received.is_set() and other.received.is_set())
            after.start()
            draining = [{"gateway": gateway_name(before), "reason": "draining"}]
            assert move(platform, app.id)["unconfirmed"] == draining
            app.release.set()
            assert client.read_response("POST").status == 200
            wait_until(lambda: move(platform, app.id)["phase"] == "moved")
            assert move(platform, other.id)["unconfirmed"] == draining
            assert other_client.read_response("POST").status == 503  # ended after the drain
            other.release.set()
        assert exit_code(before) == 0
        assert move(platform, other.id)["phase"] == "moved"
    finally:
        clean_up_gateways(before, after)
