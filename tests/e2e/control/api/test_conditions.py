"""No write ignores If-Match or If-None-Match."""

import http.client
import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from smartgw.cli.main import main
from tests.support.api import issuer
from tests.support.clients.tls import shared_ca
from tests.support.gateways.tenant_gateways import GatewayApi, Platform, run_platform
from tests.support.processes.servers import WAIT_TIMEOUT, free_port_range

CREATE = {"If-None-Match": "*"}
FALSE_CONDITIONS = ({"If-Match": '"0-0"'}, CREATE)
ZONE_FILE = """
@ 60 SOA ns.example.net. admin.example.net. 1 60 60 60 60
@ 60 NS ns.example.net.
www 60 A 192.0.2.1
"""


@pytest.fixture(scope="module")
def pool_port() -> int:
    return free_port_range(1)[0]


@pytest.fixture(scope="module")
def platform(pool_port: int) -> Iterator[Platform]:
    listen = {"pool": f"127.0.0.1:{pool_port}-{pool_port}"}
    with run_platform(listen=listen, domains={"probe": False}) as running:
        yield running


def labeled(customer: object) -> dict[str, Any]:
    return {"labels": {"customer": str(customer)}}


def send(
    platform: Platform, method: str, path: str, operation: Any, body: object, headers: Any
) -> tuple[int, Any]:
    """Send a body in the operation's first media type, and return the status and the response."""
    headers = {"Authorization": f"Bearer {platform.gateway.operator_token()}", **headers}
    data = None
    if "requestBody" in operation:
        headers["Content-Type"], content = next(iter(operation["requestBody"]["content"].items()))
        body = content.get("example", {}) if body is None else body
        data = body if isinstance(body, str) else json.dumps(body)
    port = platform.gateway.internal_port
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_TIMEOUT)
    try:
        connection.request(method.upper(), path, data, headers)
        response = connection.getresponse()
        return response.status, json.loads(response.read() or "{}")
    finally:
        connection.close()


def test_every_write_fails_on_a_false_condition(platform: Platform, pool_port: int) -> None:
    """An operation that documents If-Match answers 412, and any other rejects the header."""
    chain, key = shared_ca().sign(["www.example.org"], time.time())
    bodies = {
        "put_app": {},
        "put_key": {"apps": ["*"]},
        "put_tenant": {},
        "put_rules": {"routes": [{"name": "all"}]},
        "put_plugins": {"plugins": [{"ip_filter": {"allow": ["127.0.0.0/8"]}}]},
        "put_domain": {},
        "import_zone": ZONE_FILE,
        "replace_certificate": {"renew": False, "certificate": chain.decode(), "key": key.decode()},
    }
    platform.call_ok("PUT", "apps/shop", {})
    platform.call_ok("PUT", "tenants/acme", {})
    webhook = {"url": "https://backend.example.org/", "events": ["budget"]}
    names = {
        "key_id": platform.call_ok("POST", "keys", {"apps": ["*"]})["id"],
        "webhook_id": platform.call_ok("POST", "webhooks", webhook)["id"],
        "hostname": "www.example.org",
        "cluster": platform.cluster.cluster_id,
        "port": pool_port,
    }
    writes = []
    for template, methods in platform.call_ok("GET", "openapi.json")["paths"].items():
        for method, operation in methods.items():
            examples = {
                item["name"]: item.get("example") for item in operation.get("parameters", ())
            }
            path = template.format_map(examples | names)
            request = (method, path, operation, bodies.get(operation["operationId"]))
            if method != "get":
                writes.append((request, "If-Match" in examples))
            if method == "put" and "If-Match" in examples:
                status, reply = send(platform, *request, {})
                assert status in (200, 201), (path, reply)
    assert len(writes) > 70
    unexpected = []
    for request, is_conditional in writes:
        for condition in FALSE_CONDITIONS:
            status, reply = send(platform, *request, condition)
            expected = (412, None) if is_conditional else (400, *condition)
            if (status, reply.get("error", {}).get("parameter")) != expected:
                unexpected.append(f"{request[:2]} with {condition}: {status} {reply}")
    assert not unexpected, "\n".join(unexpected)


def test_one_of_fifty_concurrent_claims_wins(platform: Platform) -> None:
    second = platform.cluster.gateway(platform.settings | {"listen": {}})
    gateways = (platform, GatewayApi(second))
    platform.call_ok("PUT", "apps/race", {})

    def race(path: str, headers: dict[str, str], rejection: tuple[int, str]) -> None:
        def claim(customer: int) -> tuple[int, str]:
            api = gateways[customer % 2]
            return api.call("PUT", path, labeled(customer), headers=headers).outcome

        with ThreadPoolExecutor(50) as pool:
            outcomes = list(pool.map(claim, range(50)))
        assert sorted(outcomes) == [(201, ""), *[rejection] * 49]
        winner = labeled(outcomes.index((201, "")))["labels"]
        assert [api.call_ok("GET", path)["labels"] for api in gateways] == [winner, winner]

    race("apps/race/domains/conditional.example.org", CREATE, (412, "precondition_failed"))
    race("apps/race/domains/unconditional.example.org", {}, (409, "needs_force"))


def test_a_change_replaces_labels_only_when_confirmed(platform: Platform) -> None:
    path = "apps/applied/domains/applied.example.org"
    platform.call_ok("PUT", "apps/applied", {})
    platform.call_ok("PUT", path, labeled(42))

    def apply(fields: dict[str, Any], **options: object) -> tuple[int, str]:
        domains = {"applied.example.org": {"app": "applied", **fields}}
        return platform.call("POST", "changes", {"domains": domains, **options}).outcome

    assert apply(labeled(42)) == (200, "")
    assert apply(labeled(99)) == apply({}) == (409, "needs_force")
    assert apply(labeled(99), force=True) == (200, "")


def test_a_dry_run_of_large_rules_honors_its_condition(platform: Platform) -> None:
    platform.call_ok("PUT", "apps/large", {})
    rules = {"routes": [{"name": f"r{n}", "match": [{"prefix": f"/{n:0200}"}]} for n in range(300)]}
    path = "apps/large/rules?dry_run=true"
    assert platform.call("PUT", path, rules, headers=CREATE).status == 200
    assert platform.call("PUT", path, rules, headers={"If-Match": "*"}).status == 412


def test_the_create_command_replaces_labels_only_with_force(
    platform: Platform, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("SMARTGW_ENDPOINT", platform.url)
    monkeypatch.setenv("SMARTGW_TOKEN", issuer.token())
    platform.call_ok("PUT", "apps/sites", {})
    command = ["domains", "create", "cli.example.org", "--app", "sites", "--no-wait", "--label"]
    assert main([*command, "customer=42"]) == 0
    assert main([*command, "customer=99"]) == 1
    assert "other labels" in capsys.readouterr().err
    assert main([*command, "customer=99", "--force"]) == 0
