"""A host with several model servers keeps serving while any of them is up."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.apps.upstreams import Connection, Upstream
from tests.support.gateways.budget_gateway import CHAT, BudgetGateway
from tests.support.gateways.gateway import BASE_DOMAIN, Sidecar, wait_until
from tests.support.hosts.tunnel_hosts import TunnelHostProcess
from tests.support.processes.servers import Server

BUDGET = dict.fromkeys(("app", "caller"), 1_000_000_000)


@pytest.fixture(scope="module")
def metered(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BudgetGateway]:
    with BudgetGateway(tmp_path_factory.mktemp("gateway")) as running:
        yield running


def model_server(connection: Connection) -> None:
    """Respond with the deployment's id, but only at the right path and with the right key."""
    while True:
        request = connection.request()
        has_key = request.header_values("authorization") == [b"Bearer secret"]
        valid = has_key and request.raw_target == CHAT.encode()
        deployment = b"".join(request.header_values("x-smartgw-deployment")).decode()
        body = {"deployment": deployment, "usage": {"prompt_tokens": 1, "completion_tokens": 1}}
        status = "200 OK" if valid else "404 Not Found"
        connection.reply(json.dumps(body).encode(), status, "Content-Type: application/json")


@pytest.mark.parametrize("kind", ["sidecar", "tunnel"])
@pytest.mark.parametrize(("failing", "remaining"), [("stable", "canary"), ("canary", "stable")])
def test_the_remaining_server_gets_all_calls(
    metered: BudgetGateway, tmp_path: Path, kind: str, failing: str, remaining: str
) -> None:
    cluster, gateway = metered.cluster, metered.gateway
    app, catalog = cluster.new_app(), cluster.new_app("catalog")
    host_id = cluster.new_host_id()
    (tmp_path / "key").write_text("secret")

    def call() -> str:
        answer = gateway.request(f"{catalog}.{BASE_DOMAIN}", CHAT, "POST", body=b'{"model": "m"}')
        assert answer.status == 200, answer.body
        return str(json.loads(answer.body)["deployment"])

    with closing(Upstream(model_server)) as stable, closing(Upstream(model_server)) as canary:
        servers = {"stable": stable, "canary": canary}
        options = ["--deployment", f"canary={canary.address}/v1"]
        options += ["--header-file", f"Authorization={tmp_path / 'key'}"]
        host: Server
        if kind == "sidecar":
            host = Sidecar(cluster, host_id, [app], stable.port, raw=False)
            host.mode_flags = options
        else:
            url = f"http://127.0.0.1:{gateway.port}"
            host = TunnelHostProcess(cluster, app, host_id, stable.port, url, *options)
        with host:
            deployments = [{"id": name, "app": app} for name in servers]
            metered.put(
                catalog, catalog={"models": {"m": deployments}}, limit=100_000, budget=BUDGET
            )
            wait_until(lambda: call() == failing)
            servers[failing].close()

            def failure_detected() -> bool:
                assert call() == remaining
                return "refuses connections" in host.log()

            wait_until(failure_detected)
            assert {call() for _ in range(20)} == {remaining}
            assert gateway.state(host_id) == "healthy"

            servers[remaining].close()
            wait_until(lambda: gateway.reason(host_id) == "app_unreachable")
