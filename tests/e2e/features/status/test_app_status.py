"""An app's status agrees with what clients see, at the gateways of every cluster.

These tests cover how the facts reach a gateway. tests/unit/features/status has the decisions.
"""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.support.apps.upstreams import Upstream, serve
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import Gateway, wait_until
from tests.support.gateways.rollout_gateways import call, wait_for_all_reports
from tests.support.processes.servers import free_port


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    with Federation(tmp_path_factory.mktemp("status"), ("c1", "c2")) as running:
        wait_for_all_reports([*running.gateways.values()])
        yield running


def change(federation: Federation, **document: object) -> None:
    response = call(federation.gateways["c1"], "POST", "changes?wait=20", document)
    assert response.get("acked"), response


def expect_at(gateway: Gateway, app: str, state: str, reason: str | None) -> dict[str, Any]:
    """Wait until a gateway reports this status, and a write through it has the same outcome."""
    status: dict[str, Any] = {}

    def agrees() -> bool:
        hostname = Federation.hostname(app)
        reply = gateway.request(hostname, "/v1/chat/completions", "POST", body=b'{"model": "m"}')
        status.update(call(gateway, "GET", f"apps/{app}").get("status", {}), saw=reply.status)
        found = status.get("state"), status.get("reason"), status.get("live")
        return found == (state, reason, reply.status < 400)

    wait_until(agrees, timeout=45, description=lambda: f"{state} ({reason}), not {status}")
    return status


def expect(federation: Federation, app: str, state: str, reason: str | None = None) -> str:
    expect_at(federation.gateways["c1"], app, state, reason)
    return str(expect_at(federation.gateways["c2"], app, state, reason)["message"])


def test_writes_need_a_host_in_the_owner_cluster(federation: Federation) -> None:
    app = federation.app("c2")
    expect(federation, app, "pending", "no_hosts")
    federation.host("c1", app)
    assert "reads fail over to c1" in expect(federation, app, "read_only", "no_hosts_in_owner")
    federation.host("c2", app)
    expect(federation, app, "live")


@pytest.mark.slow
def test_the_status_follows_changes_to_the_app_behind_a_route(federation: Federation) -> None:
    front = federation.app("c1")
    host = federation.host("c2", federation.app("c2"))
    rules = {"upstreams": {"b": {"app": host.app}}, "routes": [{"name": "all", "to": "b"}]}
    change(federation, rules={front: rules})
    expect(federation, front, "live")
    call(federation.gateways["c2"], "POST", "drain", {"host": host.host_id})
    expect(federation, front, "down", "hosts_drained")
    change(federation, apps={host.app: {"state": "suspended"}})
    expect(federation, front, "down", "app_suspended")


@pytest.mark.slow
def test_an_upstream_url_is_down_while_it_refuses_connections(federation: Federation) -> None:
    app = federation.app("c2")

    def route_to(url: str) -> None:
        rules = {"upstreams": {"u": {"urls": [url]}}, "routes": [{"name": "all", "to": "u"}]}
        change(federation, rules={app: rules})

    route_to(f"http://127.0.0.1:{free_port()}")
    expect(federation, app, "down", "upstream_unreachable")
    with closing(Upstream(serve)) as upstream:
        route_to(upstream.address)
        expect(federation, app, "live")


@pytest.mark.slow
def test_more_apps_than_fit_in_a_report(federation: Federation) -> None:
    apps = [f"{'a' * 55}-{number:03}" for number in range(200)]
    change(federation, apps={app: {"owner": "c2"} for app in apps})
    hosts = [federation.clusters["c2"].host(app=apps[start::4]) for start in range(4)]
    expect(federation, apps[-1], "live")
    for host in hosts:
        federation.remove_host(host)
    expect(federation, apps[-1], "down", "no_hosts")

    def is_reported() -> bool:
        problems = call(federation.gateways["c1"], "GET", "problems")["problems"]
        restart = f"smartgw-host@{hosts[0].host_id}"
        names_host = any(restart in problem["next_step"] for problem in problems)
        return names_host and any("more apps" in problem["message"] for problem in problems)

    wait_until(is_reported, timeout=45)
    assert federation.metric("c1", 'smartgw_apps{state="down"}') >= len(apps)


@pytest.mark.slow
def test_an_app_is_read_only_without_its_owner(tmp_path: Path) -> None:
    with Federation(tmp_path, ("c1", "c2")) as federation:
        app = federation.host("c2", federation.app("c2")).app
        federation.host("c1", app)
        expect(federation, app, "live")
        federation.gateways["c2"].stop()
        status = expect_at(federation.gateways["c1"], app, "read_only", "owner_unreachable")
        assert "reads fail over to c1" in status["message"]
        assert federation.gateways["c1"].request(Federation.hostname(app)).status == 200

        def has_outage() -> bool:
            listed = call(federation.gateways["c1"], "GET", f"outages?app={app}")["outages"]
            return any(row["state"] == "read_only" and row["failed_requests"] for row in listed)

        wait_until(has_outage)
