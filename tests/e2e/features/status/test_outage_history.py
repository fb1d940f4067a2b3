"""Outages are recorded by real gateways, and outlive them.

tests/unit/features/status/test_outages.py and test_outage_simulation.py have the rules.
"""

import json
import subprocess
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any
from urllib.parse import urlencode

import pytest

from tests.support.api.issuer import token
from tests.support.apps.upstreams import respond_raw
from tests.support.gateways.gateway import Gateway, Host, wait_until
from tests.support.gateways.rollout_gateways import wait_for_all_reports
from tests.support.gateways.tenant_gateways import Platform, run_platform
from tests.support.processes.programs import run

ACME = token(tenants=["acme"], exp=1 << 34)
RIVAL = token(tenants=["rival"], exp=1 << 34)


@pytest.fixture
def platform() -> Iterator[Platform]:
    with run_platform() as instance:
        yield instance


def outages(platform: Platform, bearer: str = "", **query: str) -> list[dict[str, Any]]:
    return list(platform.call_ok("GET", f"outages?{urlencode(query)}", token=bearer)["outages"])


def expect(platform: Platform, *expected: tuple[str, int | None, bool], **query: str) -> None:
    """Wait for these outages of the app `shop`: the reason, the failures and whether it is over."""

    def found() -> list[tuple[str, int | None, bool]]:
        listed = outages(platform, app="shop", **query)
        return [(row["reason"], row["failed_requests"], bool(row["end"])) for row in listed]

    wait_until(lambda: found() == list(expected), timeout=40, description=lambda: str(found()))


def start_shop(platform: Platform) -> Host:
    platform.call_ok("PUT", "apps/shop?wait=30", {"tenant": "acme"})
    host = platform.cluster.host(app="shop")
    wait_until(lambda: platform.call_ok("GET", "apps/shop")["status"]["live"])
    return host


def fail(gateway: Gateway, host: Host, requests: int) -> None:
    assert {gateway.request(host.hostname, "/cart").status for _ in range(requests)} == {503}


def suspend(platform: Platform, state: str = "suspended") -> None:
    platform.call_ok("PATCH", "apps/shop?wait=30", {"state": state})


def test_an_outage_and_its_evidence_outlive_the_gateway(platform: Platform) -> None:
    gateway = platform.gateway
    host = start_shop(platform)
    assert gateway.request(host.hostname).status == 200
    began = datetime.now(UTC).isoformat()
    suspend(platform)
    expect(platform, ("app_suspended", 0, False))
    fail(gateway, host, 3)
    gateway.terminate()
    gateway.start()
    stop = ("gateway_stopped", None, True)
    expect(platform, stop, ("app_suspended", 3, False))
    gateway.kill()
    gateway.start()
    crash = ("gateway_crashed", None, True)
    suspend(platform, "active")
    expect(platform, crash, stop, ("app_suspended", 3, True))
    assert outages(platform, app="shop", until=began) == []

    def count(kind: str, **query: str) -> int:
        return len(platform.call_ok("GET", f"{kind}?{urlencode(query)}")[kind])

    assert count("requests", app="shop", status="5xx", since=began) == 3
    assert count("requests", app="shop", status="5xx", until=began) == 0
    assert count("events", app="shop", match="app.", since=began) >= 1
    assert count("events", app="shop", match="healthy", until="2020-01-01T00:00:00Z") == 0
    assert count("events", app="shop", match="healthy") >= 1
    assert count("events", app="blog") == 0

    endpoint = "--endpoint", f"127.0.0.1:{gateway.internal_port}"
    url = f"https://{host.hostname}/cart?item=1"
    code, output, _ = run("status", "outages", url, "--at", "5m", *endpoint)
    assert code == 0
    assert "3 failed requests" in output
    assert 'App "shop" is suspended.' in output
    assert "The gateway crashed" in output
    output = run("status", "outages", "shop", "--at", "yesterday 3pm", *endpoint)[1]
    assert "The history begins only at" in output
    assert "did you mean shop" in run("status", "outages", "shpo", *endpoint)[2]
    assert "healthy" in run("status", "events", "--app", "shop", "--since", "1h", *endpoint)[1]
    assert "No requests" in run("requests", "--app", "shop", "--until", "1h", *endpoint)[1]


def test_two_gateways_report_one_outage_to_the_tenant_that_had_it(platform: Platform) -> None:
    other = platform.cluster.gateway(platform.settings | {"gateway": "gw-other"})
    wait_for_all_reports([platform.gateway, other])
    host = start_shop(platform)
    wait_until(lambda: json.loads(other.internal("/api/v3/apps/shop")[1])["status"]["live"])
    host.stop()
    wait_until(lambda: [len(row["gateways"]) for row in outages(platform, app="shop")] == [2])
    fail(platform.gateway, host, 1)
    fail(other, host, 2)
    platform.cluster.host(app="shop")
    expect(platform, ("no_hosts", 3, True))
    (seen,) = outages(platform, ACME, hostname=host.hostname)
    assert (seen["app_id"], seen["gateways"]) == ("shop", [])
    assert outages(platform, RIVAL) == []
    for query in ("app=shop", "app=shop&tenant=acme", f"hostname={host.hostname}"):
        assert platform.call("GET", f"outages?{query}", token=RIVAL).status == 404

    suspend(platform)
    expect(platform, ("app_suspended", 0, False), ("no_hosts", 3, True))
    platform.call_ok("DELETE", "apps/shop?wait=30&force=true")
    platform.call_ok("PUT", "apps/shop?wait=30", {"tenant": "rival"})
    expect(platform, ("app_suspended", 0, True), ("no_hosts", 3, True), tenant="acme")
    assert outages(platform, RIVAL, app="shop") == outages(platform, app="shop") == []
    assert outages(platform, RIVAL, hostname=host.hostname) == []
    assert len(outages(platform, ACME, app="shop")) == 2


@pytest.mark.slow
def test_an_app_whose_wildcard_host_is_gone_stays_down_after_a_restart(platform: Platform) -> None:
    def state(app: str) -> str:
        return str(platform.call_ok("GET", f"apps/{app}")["status"]["state"])

    platform.call_ok("PUT", "apps/new?wait=30", {"tenant": "acme"})
    start_shop(platform).stop()
    expect(platform, ("no_hosts", 0, False))
    platform.gateway.terminate()
    for host in platform.cluster.hosts:
        platform.cluster.unenroll(host.host_id)  # so that the gateway does not remember the host
    platform.cluster.enroll("another")
    platform.gateway.start()
    wait_until(lambda: state("shop") == "down", timeout=40)
    assert state("new") == "pending"


@pytest.mark.slow
def test_an_outage_is_recorded_while_nats_is_away(platform: Platform) -> None:
    host = start_shop(platform)
    platform.cluster.nats.freeze()
    try:
        host.upstream.close()

        def is_recorded() -> bool:
            assert platform.gateway.request(host.hostname).status >= 500
            return any(row["failed_requests"] for row in outages(platform, app="shop"))

        wait_until(is_recorded, timeout=60)
    finally:
        platform.cluster.nats.thaw()


@pytest.mark.slow
def test_a_lost_gateway_is_recorded_by_the_others_until_it_returns(platform: Platform) -> None:
    other = platform.cluster.gateway(platform.settings | {"gateway": "gw-other"})
    wait_for_all_reports([platform.gateway, other])
    start_shop(platform)
    wait_until(lambda: json.loads(other.internal("/api/v3/apps/shop")[1])["status"]["live"])
    # The downtime begins with the gateway's last report, which must come after the app's start.
    since = time.monotonic()
    wait_until(lambda: time.monotonic() > since + 6)
    other.kill()
    expect(platform, ("gateway_unreachable", None, False))
    other.start()
    expect(platform, ("gateway_crashed", None, True))
    assert outages(platform, app="shop")[0]["state"] == "degraded"


@pytest.mark.slow
def test_an_app_that_answers_only_errors_has_an_outage(platform: Platform) -> None:
    failing = respond_raw(b"HTTP/1.1 500 Oops\r\nContent-Length: 0\r\n\r\n")
    host = platform.cluster.host(failing, app="shop")
    wait_until(lambda: platform.call_ok("GET", "apps/shop")["status"]["live"])
    statuses = []

    def is_recorded() -> bool:
        statuses.append(platform.gateway.request(host.hostname).status)
        return bool(outages(platform, app="shop"))

    wait_until(is_recorded, timeout=60)
    assert set(statuses) == {500}
    expect(platform, ("requests_failing", len(statuses), False))


@pytest.mark.slow
def test_an_upgrade_is_no_downtime_and_splits_no_outage(platform: Platform) -> None:
    gateway = platform.gateway
    host = start_shop(platform)
    suspend(platform)
    expect(platform, ("app_suspended", 0, False))
    fail(gateway, host, 2)
    with subprocess.Popen(gateway.command()) as successor:
        try:
            wait_until(lambda: not gateway.running, timeout=60)
            fail(gateway, host, 1)
            suspend(platform, "active")
            expect(platform, ("app_suspended", 3, True))
        finally:
            successor.kill()
