"""What a token that is limited to one app can read about traffic."""

import json

import pytest

from smartgw.cli.main import main
from tests.support.apps.upstreams import per_request
from tests.support.gateways.gateway import wait_until
from tests.support.gateways.tenant_gateways import run_platform


def test_an_app_token_sees_only_its_apps_traffic(capsys: pytest.CaptureFixture[str]) -> None:
    with run_platform(processes={"shutdown_delay": 0}) as platform:
        apps = ["shop", "hidden"]
        for app in apps:
            platform.call_ok("PUT", f"apps/{app}", {})
        host = platform.cluster.host(per_request(lambda connection, _: connection.reply()), apps)
        wait_until(lambda: platform.gateway.state(host.host_id) == "healthy")
        fields = {"name": "deploy", "permissions": ["read"], "apps": ["shop"]}
        status, body = platform.gateway.internal("/api/v3/tokens", "POST", fields)
        assert status == 201, body
        token = json.loads(body)["token"]

        assert main(["apps", "show", "shop", "--endpoint", platform.url, "--token", token]) == 0
        assert host.host_id in capsys.readouterr().out
        (row,) = platform.call_ok("GET", "hosts?app=shop", token=token)["hosts"]
        assert (row["apps"], row["address"]) == (["shop"], None)
        assert platform.call_ok("GET", "traffic/history?app=shop", token=token)["times"]
        for path in ("hosts", "traffic/history", "requests"):
            for query in ("", "app=hidden", "app=shop&gateway=c1/g1"):
                assert platform.call("GET", f"{path}?{query}", token=token).status == 403
