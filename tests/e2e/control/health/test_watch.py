"""Problems of real gateways, which every gateway can list."""

import json
import os
import signal
from pathlib import Path

from smartgw.cli.main import main
from smartgw_hosts.ownership.clusters import owner
from tests.support.clusters.cluster_lists import cluster_list_entry, config
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, wait_until
from tests.support.gateways.generations import (
    Successor,
    clean_up_gateways,
    exit_code,
    gateway_with_handover,
)
from tests.support.gateways.rollout_gateways import call
from tests.support.processes.servers import WAIT_TIMEOUT, Nats, free_port
from tests.support.services.directory_server import list_text
from tests.support.state.state_stores import BUCKET

RESTRICTED_NATS_CONFIG = """
no_auth_user: a
authorization { users: [{ user: a, password: a, permissions: {
  publish: { deny: "*.*.gateway.>" }, subscribe: { deny: "*.*.gateway.>" }
}}] }
"""


def test_missing_nats_permission_for_reports_is_reported() -> None:
    """A gateway that lacks the NATS permission for health reports says so."""
    cluster = Cluster(nats=Nats(RESTRICTED_NATS_CONFIG, jetstream=True).start())
    try:
        (gateway,) = cluster.start(Gateway(cluster, {"state": {"bucket": BUCKET}}))
        wait_until(lambda: "reports_denied" in gateway.problems())
    finally:
        cluster.stop()
        cluster.nats.stop()


def test_unreachable_cluster_lists_only_affected_apps(tmp_path: Path) -> None:
    """Inactive apps and models are not reported as down because of an unreachable cluster."""
    apps = [app for app in map("app-{}".format, range(20)) if owner(app, ("c1", "c2")) == "c2"]
    states = dict(zip(apps, ("retired", "suspended", "active"), strict=False))
    path, local_cluster = tmp_path / "clusters.json", cluster_list_entry("c1", 1)
    path.write_bytes(list_text(local_cluster))
    cluster = Cluster(nats=Nats(jetstream=True).start())
    try:
        gateway = cluster.gateway(config(tmp_path, "c1", file=str(path)))
        change = {"apps": {app: {"state": state} for app, state in states.items()}}
        assert gateway.internal("/api/v3/changes", "POST", change)[0] == 200
        catalog = {"models": {"m": [{"id": "a", "app": apps[4]}]}}
        models = {"apps": {apps[3]: {"catalog": catalog, "callers": ["anyone"]}, apps[4]: {}}}
        assert gateway.internal("/api/v3/changes", "POST", models)[0] == 200
        unreachable_cluster = cluster_list_entry(
            "c2", 2, gateways=[f"http://127.0.0.1:{free_port()}"]
        )
        path.write_bytes(list_text(local_cluster, unreachable_cluster))
        wait_until(lambda: "cluster_unreachable" in gateway.problems())
        wait_until(lambda: "app_down" in gateway.problems())
        assert f"Requests to {apps[2]} fail." in gateway.problems()["app_down"]["effect"]
    finally:
        cluster.stop()
        cluster.nats.stop()


def test_only_the_successor_reports_after_a_handover() -> None:
    """Both processes share a name, so the old one's exit is not an outage."""
    cluster = Cluster(nats=Nats(jetstream=True).start())
    shared = {"state": {"bucket": BUCKET}}
    old_gateway = gateway_with_handover(
        cluster, {**shared, "processes": {"drain_timeout": WAIT_TIMEOUT}}
    )
    new_gateway = Successor(old_gateway)
    try:
        other = cluster.gateway(shared)

        def modes() -> list[str]:
            reports = json.loads(other.internal("/api/v3/gateways")[1])["gateways"]
            return [report["config"]["mode"] for report in reports if report["config"]]

        with old_gateway.downstream() as open_connection:
            open_connection.send(b"GET / HTTP/1.1\r\nHost: nobody.smart-app.test\r\n\r\n")
            open_connection.read_response()
            new_gateway.start()
            wait_until(lambda: modes() == ["live", "live"])
        assert exit_code(old_gateway) == 0
        assert modes() == ["live", "live"]
    finally:
        clean_up_gateways(new_gateway, old_gateway)
        cluster.stop()
        cluster.nats.stop()


def test_any_gateway_shows_the_problems_of_all() -> None:
    """Problems are shared over NATS with their reporter, including those of workers."""
    cluster = Cluster(nats=Nats(jetstream=True).start())
    try:
        shared = {"state": {"bucket": BUCKET}}
        limited = {"processes": {"workers": 2}, "rate_limits": {"requests": 5}}
        first, second = Gateway(cluster, {**shared, **limited}), Gateway(cluster, shared)
        cluster.start(first, second)
        host = cluster.host()
        # A busy machine has problems of its own, such as gateway_overloaded.
        assert second.problems().keys().isdisjoint({"config_rejected", "clients_rate_limited"})
        text = first.config.read_text()
        first.config.write_text(f"{text}\n[nonsense]\n")
        os.kill(first.pid, signal.SIGHUP)

        def is_reported() -> bool:
            first.request(host.hostname)
            return {"config_rejected", "clients_rate_limited"} <= second.problems().keys()

        wait_until(is_reported)
        found = second.problems()["config_rejected"]
        assert "nonsense" in found["message"]
        assert found["runbook"] == "docs/reference/problems.md#config_rejected"
        assert len(found["gateways"]) == 1
        # A request that a worker rejected can be found by the ID on its error page.
        assert first.request(host.hostname, "/", "GET", "X-Request-Id: mine-1").status == 429

        def recorded_errors() -> list[dict[str, str]]:
            listed: dict[str, list[dict[str, str]]]
            listed = json.loads(first.internal("/api/v3/requests?id=mine-1")[1])
            return listed["requests"]

        wait_until(lambda: bool(recorded_errors()))
        assert [(entry["reason"], entry["app_id"]) for entry in recorded_errors()] == [
            ("rate_limited", host.app)
        ]
        # /readyz needs no token, so it reveals nothing about apps or clients.
        degraded = json.loads(first.internal("/readyz")[1])["degraded"]
        # A busy machine adds gateway_overloaded.
        (line,) = (line for line in degraded if not line.startswith("gateway_overloaded: "))
        assert line.startswith("config_rejected: ")
        first.config.write_text(text)
        os.kill(first.pid, signal.SIGHUP)
        wait_until(lambda: "config_rejected" not in second.problems())
        assert first.internal(f"/api/v3/apps/{host.app}", "PUT", {"state": "suspended"})[0] == 200
        # Any gateway can show who changed what at another gateway, and the previous value.
        wait_until(lambda: changes(second, host.app))
        (change,) = changes(second, host.app)
        full = json.loads(second.internal(f"/api/v3/changes/{change['request_id']}")[1])["changes"]
        assert (full[0]["before"]["state"], full[0]["after"]["state"]) == ("active", "suspended")
        events = json.loads(first.internal("/api/v3/events")[1])["events"]
        assert f"{host.host_id}: healthy (verified)" in [event["text"] for event in events]
    finally:
        cluster.stop()
        cluster.nats.stop()


def changes(gateway: Gateway, text: str) -> list[dict[str, str]]:
    """Return the changes known to the gateway that match this text."""
    found = json.loads(gateway.internal(f"/api/v3/changes?match={text}")[1])
    return list(found["changes"])


def test_a_record_that_hides_an_app_is_reported() -> None:
    """A record below a base domain hides the wildcard from the app with that name."""
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        try:
            gateway = cluster.gateway({"state": {"bucket": BUCKET}})
            endpoint = f"http://127.0.0.1:{gateway.internal_port}"
            options = ["--endpoint", endpoint, "--token", gateway.operator_token()]
            for command in (
                "apps create shop",
                f"zones create {BASE_DOMAIN} --nameserver ns1.example.net.",
                f"zones set {BASE_DOMAIN} * A 192.0.2.10",
                f"zones set {BASE_DOMAIN} shop TXT hello",
            ):
                assert main([*command.split(), *options]) == 0
            wait_until(lambda: "hostname_shadowed" in gateway.problems())
            fix = gateway.problems()["hostname_shadowed"]["next_step"]
            assert fix == f"smartgw zones delete {BASE_DOMAIN} shop TXT"
            assert main([*fix.split()[1:], *options]) == 0
            wait_until(lambda: "hostname_shadowed" not in gateway.problems())
        finally:
            cluster.stop()


def test_a_routes_rate_limit_is_not_blamed_on_the_apps_limit() -> None:
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        try:
            gateway = cluster.gateway({})
            call(gateway, "PUT", "apps/shop", {})
            plugins = [{"rate_limit": {"requests": 1, "window": 60}}]
            call(gateway, "PUT", "apps/shop/rules", {"plugins": plugins})

            def is_reported() -> bool:
                gateway.request("shop.smart-app.test")
                return "clients_rate_limited" in gateway.problems()

            wait_until(is_reported)
            problem = gateway.problems()["clients_rate_limited"]
        finally:
            cluster.stop()
    assert "the rate_limit plugin allows 1 per 60 s" in problem["message"]
    assert problem["next_step"].endswith("smartgw apps rules show shop")
