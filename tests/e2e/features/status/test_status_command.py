"""`smartgw status` names every active app that `smartgw apps` does not show as live."""

import pytest

from smartgw.cli.main import main
from smartgw.client.tables import MAX_PROBLEMS
from tests.support.gateways.gateway import Cluster, wait_until
from tests.support.gateways.rollout_gateways import call


def test_apps_that_are_not_live_are_named(capsys: pytest.CaptureFixture[str]) -> None:
    """Neither a new app nor a route to a suspended app is reported as a problem."""
    cluster = Cluster()
    try:
        gateway = cluster.gateway()

        def rows(command: str) -> list[str]:
            main([command, "--endpoint", f"127.0.0.1:{gateway.internal_port}"])
            return [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]

        def named() -> list[str]:
            return [row for row in rows("status") if row.startswith("app-")]

        page = {"name": "page", "plugins": [{"respond": {"status": 200}}]}
        # These live apps would fill the first page if they came before the pending one.
        live = [f"app-{number}" for number in range(MAX_PROBLEMS + 1)]
        change = {
            "apps": {**{name: {} for name in live}, "app-off": {"state": "suspended"}},
            "rules": {name: {"routes": [page]} for name in live},
        }
        assert call(gateway, "POST", "changes?wait=20", change).get("acked")
        call(gateway, "PUT", "apps/app-acme", {"tenant": "acme"})
        call(gateway, "PUT", "tenants/acme", {"suspended": True})
        wait_until(lambda: "2 apps are suspended. Nothing has failed." in rows("status"))

        api = {"name": "api", "match": [{"prefix": "/api"}], "to": "off"}
        change = {
            "apps": {"app-new": {}},
            "rules": {"app-0": {"upstreams": {"off": {"app": "app-off"}}, "routes": [api, page]}},
        }
        assert call(gateway, "POST", "changes?wait=20", change).get("acked")
        expected = ["app-0 down (app_suspended)", "app-new pending (no_hosts)"]
        wait_until(lambda: named() == expected, description=lambda: str(named()))
        listed = " ".join(rows("apps"))
        assert "pending (no_hosts)" in listed
        assert "suspended (tenant_suspended)" in listed
        assert "2 apps are suspended." in rows("status")
    finally:
        cluster.stop()
