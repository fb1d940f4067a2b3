"""What a remote gateway does before a certificate arrives, and while its sources are down."""

import json

import pytest

from tests.support.apps.upstreams import per_request
from tests.support.gateways.budget_gateway import CHAT, model
from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.gateways.tenant_gateways import run_platform
from tests.support.processes.servers import free_port


def https_listener() -> dict[str, list[str]]:
    return {"https": [f"127.0.0.1:{free_port()}"]}


@pytest.mark.parametrize("has_ca", [True, False])
def test_plain_http_is_redirected_only_if_a_certificate_will_arrive(has_ca: bool) -> None:
    acme = {"directories": [f"https://127.0.0.1:{free_port()}/unreachable"] if has_ca else []}
    with run_platform(listen=https_listener(), acme=acme) as platform:
        for app, fields in {"shop": {}, "manual": {"acme": False}}.items():
            body = {"tenant": "acme", "hostnames": [f"{app}.test"], **fields}
            platform.call_ok("PUT", f"apps/{app}", body)
        # The apps have no hosts, so they respond with 503.
        expected = {
            "shop.test": 308 if has_ca else 503,
            "manual.test": 503,
            f"shop.{BASE_DOMAIN}": 503,
        }
        with platform.remote_gateway("edge-1", "acme", listen=https_listener()) as edge:

            def statuses() -> dict[str, int]:
                return {name: edge.request(name, "/login").status for name in expected}

            wait_until(lambda: statuses() == expected, description=statuses)
            platform.gateway.kill()
            edge.terminate()
            edge.start()
            assert statuses() == expected


def test_usage_survives_a_stop_without_sources() -> None:
    with run_platform() as platform:
        edge = platform.remote_gateway("edge-1", "acme", processes={"shutdown_delay": 0})
        platform.cluster.start(edge)
        platform.call_ok("PUT", "apps/chat?wait=30", {"tenant": "acme", "protocol": "llm"})
        platform.cluster.host(per_request(model), "chat")
        body = json.dumps({"model": "big", "messages": [{"role": "user", "content": "hi"}]})
        platform.gateway.kill()
        for _ in range(2):
            response = edge.request(f"chat.{BASE_DOMAIN}", CHAT, "POST", body=body.encode())
            assert response.status == 200
        edge.terminate()
        platform.gateway.start()
        edge.start()
        wait_until(lambda: not any((edge.folder / "state/usage").iterdir()))
        total = platform.call_ok("GET", "usage?app=chat")["total"]
        assert (total["calls"], total["input"], total["output"]) == (2, 4, 6)
