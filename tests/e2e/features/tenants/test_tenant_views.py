"""A tenant sees its own certificates, changes and problems, and nothing else."""

import json
import re
import ssl
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from infra.generate.api import openapi
from smartgw.cli.main import main
from tests.support.api.issuer import token
from tests.support.clients.tls import TlsDownstream, write_certificate
from tests.support.gateways.gateway import BASE_DOMAIN, Host, wait_until
from tests.support.gateways.tenant_gateways import Platform, run_platform
from tests.support.processes.servers import free_port

HIDDEN = "zebra"
"""Part of every name that the tenant acme must not learn."""
ACME = token(tenants=["acme"], sub="anna", exp=1 << 34)
RIVAL = token(tenants=[HIDDEN], sub=f"{HIDDEN}-dev", exp=1 << 34)
OPERATOR = token(sub=f"{HIDDEN}-operator", exp=1 << 34)
DOMAIN = "shop.own.test"
RIVAL_DOMAIN = f"{HIDDEN}.{DOMAIN}"
CONTESTED = "contested.own.test"
ZONE = "dns/zones/own.test"


@dataclass(frozen=True)
class World:
    """Two tenants with the same kinds of resources. `params` names acme's."""

    platform: Platform
    https_port: int
    host: Host
    params: dict[str, str]

    def get(self, path: str, bearer: str = ACME) -> Any:
        return self.platform.call_ok("GET", path, token=bearer)

    def served_certificate(self, hostname: str) -> bytes | None:
        context = ssl.create_default_context()
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        with TlsDownstream(("127.0.0.1", self.https_port), hostname, context=context) as client:
            return client.socket.getpeercert(binary_form=True)


def add_domain(platform: Platform, app: str, domain: str, bearer: str) -> None:
    path = f"apps/{app}/domains/{domain}"
    claim = platform.call_ok("PUT", path, {}, bearer)
    proof = next(record for record in claim["records"] if record["proof"] == "txt")
    rrset = {"ttl": 60, "rdata": [json.dumps(proof["value"])]}
    platform.call_ok("PUT", f"{ZONE}/rrsets/{proof['name']}./TXT", rrset)
    assert platform.call_ok("POST", f"{path}/check", token=bearer)["state"] == "active"
    wait_until(lambda: certificate_state(platform, domain, bearer) == "valid")


def certificate_state(platform: Platform, domain: str, bearer: str) -> str | None:
    response = platform.call("GET", f"certificates/{domain}", token=bearer)
    return response.body["state"] if response.status == 200 else None


def populate(platform: Platform, tenant: str, app: str, domain: str, bearer: str) -> dict[str, str]:
    """Create one resource of each kind, and return the path parameters that name them."""
    platform.call_ok("PUT", f"tenants/{tenant}", {}, OPERATOR)
    platform.call_ok("PUT", f"apps/{app}-down", {}, bearer)
    add_domain(platform, app, domain, bearer)
    platform.call_ok("PUT", f"apps/{app}/domains/{CONTESTED}", {}, bearer)
    platform.call_ok("PUT", f"secrets/{app}", {"value": "v"}, bearer)
    platform.call_ok(
        "PUT", "policies/staff", {"plugins": [{"body_limit": {"max_bytes": 1}}]}, bearer
    )
    platform.call_ok("PUT", f"gateways/{app}", {"tenants": [tenant]}, bearer)
    platform.call_ok("PUT", f"budget-groups/{app}", {"day": 1}, bearer)
    key = platform.call_ok("POST", "keys", {"apps": [app], "labels": {"team": app}}, bearer)
    platform.call_ok("POST", f"apps/{app}/join-tokens", {}, bearer)
    rules = {"routes": [{"name": "all", "to": "hosts"}]}
    platform.call_ok("PUT", f"apps/{app}/rules?wait=30", rules, bearer)
    held = {"apps": {f"{app}-2": {"tenant": tenant}}, "rollout": "canary", "note": HIDDEN}
    rollout = platform.call_ok("POST", "changes", held, OPERATOR)["rollout"]
    names = {"tenant": tenant, "app_id": app, "gateway": app, "domain": domain, "hostname": domain}
    webhook = platform.call_ok("POST", "webhooks", {"url": f"https://{app}.invalid/"}, bearer)
    names |= {"budget_group": app, "webhook_id": webhook["id"]}
    return names | {"key_id": key["id"], "rollout_id": rollout["id"], "request_id": "same"}


@pytest.fixture(scope="module")
def world() -> Iterator[World]:
    port = free_port()
    settings: dict[str, Any] = {
        "gateway": f"{HIDDEN}-gateway",
        "listen": {"https": [f"127.0.0.1:{port}"]},
        "acme": {"directories": ["local"]},
        "certs": {"redirect": False},
    }
    with run_platform(**settings) as platform:
        platform.call_ok("PUT", ZONE, {"nameservers": ["ns1.own.test."]})
        apps = {"shop": {"tenant": "acme"}, HIDDEN: {"tenant": HIDDEN}}
        plugins: list[object] = [{"compress": {}}]
        platform.call_ok("POST", "changes", {"apps": apps, "plugins": plugins}, OPERATOR)
        host = platform.cluster.host(app="shop")
        platform.cluster.host(app=HIDDEN)
        params = populate(platform, "acme", "shop", DOMAIN, ACME)
        populate(platform, HIDDEN, HIDDEN, RIVAL_DOMAIN, RIVAL)
        yield World(platform, port, host, params)


def wait_for_outage(world: World) -> None:
    """Request an app without hosts of each tenant, until both are reported."""

    def is_reported() -> bool:
        for app in ("shop", "shop-down", HIDDEN, f"{HIDDEN}-down"):
            world.platform.gateway.request(f"{app}.{BASE_DOMAIN}")
        problems = world.get("problems", OPERATOR)["problems"]
        return {"shop-down", f"{HIDDEN}-down"} <= {each["subject"]["name"] for each in problems}

    wait_until(is_reported)


def targets(path: str, spec: dict[str, Any], params: dict[str, str]) -> Iterator[str]:
    """Yield requests for a GET operation: without filters, and with each that could leak."""
    parameters = spec.get("parameters", ())
    examples = {item["name"]: item.get("example") for item in parameters}
    url = path.format(**examples | params)
    required = {
        item["name"]: item["example"]
        for item in parameters
        if item["in"] == "query" and item.get("required")
    }
    yield f"{url}?{urlencode(required)}"
    names = [item["name"] for item in parameters if item["in"] == "query"]
    values = ("shop", HIDDEN, f"{HIDDEN}-down", DOMAIN, RIVAL_DOMAIN, CONTESTED)
    for name, value in product(names, values):
        if name in ("app", "app_id", "match", "tenant", "host", "root_of", "gateway"):
            yield f"{url}?{urlencode(required | {name: value})}"


def test_no_response_names_another_tenant_or_the_platforms_internals(world: World) -> None:
    """Covers every GET operation in the OpenAPI document, including those added later."""
    wait_for_outage(world)
    secrets = (HIDDEN, str(world.platform.folder), "compress", world.host.address)
    answered = set()
    for path, methods in openapi(undocumented=True)["paths"].items():
        spec = methods.get("get")
        # /readyz and /metrics are served only on the internal listener.
        if spec is None or not path.startswith("/api/") or "openapi" in path:
            continue
        for target in targets(path, spec, world.params):
            response = world.platform.call("GET", target, token=ACME)
            assert response.status < 500, (target, response.body)
            text = f"{response.body} {response.headers}"
            for value in (RIVAL_DOMAIN, f"{HIDDEN}-down", HIDDEN):
                if target.endswith(f"={value}"):
                    text = text.replace(f"'{value}'", "").replace(f" {value} ", "")  # an echo
            assert not [secret for secret in secrets if secret in text], (target, text)
            if response.status == 200:
                answered.add(spec["operationId"])
        if spec.get("x-scope") in ("tenants", "app"):
            assert spec["operationId"] in answered, path
    assert len(answered) > 20


def test_shared_hosts_are_never_named(world: World) -> None:
    platform = world.platform
    shared = platform.cluster.host(app=f"{HIDDEN}-shared")
    catalog = {"models": {"m": [{"id": "d", "app": shared.app}]}}
    guest = {"tenant": "guest", "catalog": catalog, "callers": ["anyone"]}
    change = {"apps": {"guest": guest, shared.app: {}}}
    platform.call_ok("POST", "changes?wait=30", change)
    hostname, bearer = f"guest.{BASE_DOMAIN}", token(tenants=["guest"])
    chat = "/v1/chat/completions"
    assert platform.gateway.request(hostname, chat, "POST", body=b'{"model": "m"}').status == 200
    paths = ("hosts?app=guest", f"explain?host={hostname}&method=POST&path={chat}")
    wait_until(lambda: all(shared.host_id in str(world.get(path, OPERATOR)) for path in paths))
    for path in (*paths, "hosts", "requests"):
        assert not {shared.host_id, shared.app} & {
            *re.findall(r"[\w-]+", str(world.get(path, bearer)))
        }
    wait_until(lambda: world.get("traffic/apps/guest", bearer)["stats"]["requests"] == 1)


def test_problems_name_only_the_tenants_app(world: World) -> None:
    wait_for_outage(world)
    (problem,) = [item for item in world.get("problems")["problems"] if item["id"] == "app_down"]
    assert (problem["subject"]["name"], problem["gateways"]) == ("shop-down", [])
    assert problem["next_step"].endswith("smartgw apps show shop-down")


def test_changes_are_the_tenants_own_even_after_a_restart(world: World) -> None:
    def listed(query: str = "") -> set[tuple[str, str]]:
        changes = world.get(f"changes?limit=1000&{query}")["changes"]
        return {(change["action"], change["author"]) for change in changes}

    own = {(action, "anna") for action in ("domain.put", "key.create", "join_token.create")}
    assert own | {("rollout.create", "operator"), ("tenant.create", "operator")} <= listed()
    assert own <= listed("app=shop")
    assert listed("app=shop-down") == {("app.create", "anna")}
    assert listed(f"match={HIDDEN}") == set()
    later = world.platform.cluster.gateway(
        world.platform.settings | {"gateway": "later", "listen": {}, "acme": {}}
    )
    # A link to a change works even if nobody has listed the changes on this gateway.
    request_id = world.get("changes?app=shop-down")["changes"][0]["request_id"]
    wait_until(lambda: later.internal(f"/api/v3/changes/{request_id}")[0] == 200)
    _, body = later.internal("/api/v3/changes?limit=1000")
    assert HIDDEN in body.decode()
    expected = listed()
    first, world.platform.gateway = world.platform.gateway, later
    try:
        wait_until(lambda: listed() == expected)
        assert HIDDEN not in str(world.get("changes?limit=1000"))
    finally:
        world.platform.gateway = first


def test_explain_treats_other_tenants_hostnames_as_unknown(world: World) -> None:
    own = world.get(f"explain?host={DOMAIN}")
    assert (own["outcome"], own["app_id"], own["route"]["plugins"]) == ("served", "shop", [])
    assert [host["host_id"] for host in own["attempts"][0]["hosts"]] == [world.host.host_id]
    assert world.get(f"explain?host={DOMAIN}", OPERATOR)["route"]["plugins"] == ["compress"]
    foreign, missing = (
        world.get(f"explain?host={name}") | {"hostname": None}
        for name in (RIVAL_DOMAIN, "missing.own.test")
    )
    assert foreign == missing
    assert "claimed by shop" in str(world.get(f"explain?host={CONTESTED}")["steps"])
    for query in ("gateway=c1/later", "client=203.0.113.7"):
        response = world.platform.call("GET", f"explain?host={DOMAIN}&{query}", token=ACME)
        assert response.outcome == (403, "not_allowed")


def test_explain_finds_only_the_tenants_failed_requests(
    world: World, capsys: pytest.CaptureFixture[str]
) -> None:
    def explain(request_id: str) -> int:
        return main(["explain", request_id, "--endpoint", world.platform.url, "--token", ACME])

    foreign, own = (
        world.platform.gateway.request(f"{app}-down.{BASE_DOMAIN}").header("x-request-id")
        for app in (HIDDEN, "shop")
    )
    wait_until(lambda: explain(own) == 0)
    assert "a gateway: 503 no_upstream" in capsys.readouterr().out
    assert explain(foreign) == 1


def test_failed_requests_are_filtered_before_the_limit(
    world: World, capsys: pytest.CaptureFixture[str]
) -> None:
    def listed(options: str) -> str:
        access = ["--endpoint", world.platform.url, "--token", ACME]
        assert main(["requests", "--limit", "1", *options.split(), *access]) == 0
        return capsys.readouterr().out

    gateway = world.platform.gateway
    own = gateway.request(f"shop-down.{BASE_DOMAIN}", "/checkout").header("x-request-id")
    gateway.request(f"{HIDDEN}-down.{BASE_DOMAIN}", "/checkout")

    def scan_is_newest() -> bool:
        gateway.request(f"shop-down.{BASE_DOMAIN}", "/.well-known/smartgw/scan")
        return "reserved_path" in listed("")

    wait_until(scan_is_newest)
    wait_until(lambda: own in listed("--match /CHECKOUT"))
    for options in ("--status 5xx", "--status 503", "--reason no_upstream", "--match healthy"):
        assert "no_upstream" in listed(options)
    assert listed(f"--match {HIDDEN}") == "No requests found.\n"
    assert world.platform.call("GET", "requests?reason=no_upstraem").status == 400


def test_lists_are_filtered_and_paged(world: World) -> None:
    def names(query: str, bearer: str) -> list[str]:
        return [item["name"] for item in world.get(f"certificates?{query}", bearer)["certificates"]]

    assert names("", ACME) == names("app=shop", OPERATOR) == [DOMAIN]
    assert names("match=own.test", OPERATOR) == [DOMAIN, RIVAL_DOMAIN]
    first = world.get("certificates?match=own.test&limit=1", OPERATOR)
    second = world.get(f"certificates?match=own.test&cursor={first['next_cursor']}", OPERATOR)
    assert (first["found"], second["found"], second["next_cursor"]) == (2, 2, None)
    assert [item["name"] for item in second["certificates"]] == [RIVAL_DOMAIN]
    for query in ("app=shop", "match=TEAM=shop"):
        keys = world.get(f"keys?{query}", OPERATOR)["keys"]
        assert [key["id"] for key in keys] == [world.params["key_id"]]
    domains = world.get("domains?match=CONTESTED", OPERATOR)["domains"]
    assert [item["domain"] for item in domains] == [CONTESTED, CONTESTED]


def pem_pair(folder: Path, *names: str) -> dict[str, str]:
    return {
        kind: Path(path).read_text() for kind, path in write_certificate(folder, "c", names).items()
    }


def der(pair: dict[str, str]) -> bytes:
    return ssl.PEM_cert_to_DER_cert(
        pair["certificate"].partition(ssl.PEM_FOOTER)[0] + ssl.PEM_FOOTER
    )


def test_an_upload_is_served_only_for_the_tenants_hostname(world: World, tmp_path: Path) -> None:
    pair = pem_pair(tmp_path, DOMAIN, RIVAL_DOMAIN, f"*.{DOMAIN}", CONTESTED)
    rivals = world.served_certificate(RIVAL_DOMAIN)
    for name in (RIVAL_DOMAIN, CONTESTED, BASE_DOMAIN, f"shop.{BASE_DOMAIN}", "missing.own.test"):
        for method, path, body in (("PUT", name, pair), ("POST", f"{name}/renew", None)):
            response = world.platform.call(method, f"certificates/{path}", body, ACME)
            assert response.outcome == (404, "unknown_certificate")
        assert world.platform.call("GET", f"certificates/{name}", token=ACME).status == 404
    reader = token(tenants=["acme"], permissions=["read"])
    assert world.platform.call("PUT", f"certificates/{DOMAIN}", pair, reader).status == 403
    world.platform.call_ok("PUT", f"certificates/{DOMAIN}", pair, ACME)
    wait_until(lambda: world.served_certificate(DOMAIN) == der(pair))
    assert world.get(f"certificates/{DOMAIN}")["source"] == "uploaded"
    assert world.get("changes?app=shop")["changes"][0]["action"] == "certificate.replace"
    assert world.served_certificate(RIVAL_DOMAIN) == rivals


def test_an_upload_is_replaced_when_the_domain_changes_hands(world: World, tmp_path: Path) -> None:
    platform, domain = world.platform, "sold.own.test"
    seller, buyer = (token(tenants=[name]) for name in ("seller", "buyer"))
    platform.call_ok("PUT", "apps/seller", {}, seller)
    platform.call_ok("PUT", "apps/buyer", {}, buyer)
    add_domain(platform, "seller", domain, seller)
    pair = pem_pair(tmp_path, domain)
    platform.call_ok("PUT", f"certificates/{domain}", pair, seller)
    wait_until(lambda: world.served_certificate(domain) == der(pair))
    platform.call_ok("DELETE", f"apps/seller/domains/{domain}", token=seller)
    add_domain(platform, "buyer", domain, buyer)
    wait_until(lambda: world.served_certificate(domain) != der(pair))


def test_an_upload_is_replaced_when_the_app_changes_hands(world: World, tmp_path: Path) -> None:
    platform, domain = world.platform, "moved.own.test"
    former = token(tenants=["former"])
    platform.call_ok("PUT", "apps/moved", {}, former)
    add_domain(platform, "moved", domain, former)
    pair = pem_pair(tmp_path, domain)
    platform.call_ok("PUT", f"certificates/{domain}", pair, former)
    wait_until(lambda: world.served_certificate(domain) == der(pair))
    platform.call_ok("PUT", "apps/moved?force=true", {"tenant": "successor"})
    wait_until(lambda: world.served_certificate(domain) != der(pair))


def test_a_domains_token_manages_its_own_certificates(world: World, tmp_path: Path) -> None:
    platform, domain = world.platform, "narrow.own.test"
    platform.call_ok("PUT", "apps/narrow", {"tenant": "narrow"})
    request = {"name": "narrow", "apps": ["narrow"], "permissions": ["domains"]}
    bearer = platform.call_ok("POST", "tokens", request, platform.gateway.operator_token())["token"]
    add_domain(platform, "narrow", domain, bearer)
    pair = pem_pair(tmp_path, domain, DOMAIN)
    platform.call_ok("PUT", f"certificates/{domain}", pair, bearer)
    wait_until(lambda: world.get(f"certificates/{domain}", bearer)["source"] == "uploaded")
    assert world.get("certificates", bearer)["found"] == 1
    assert platform.call("PUT", f"certificates/{DOMAIN}", pair, bearer).status == 403


def test_a_rollout_does_not_name_the_operators_who_acted_on_it(world: World) -> None:
    platform = world.platform
    change = {"apps": {"shop-3": {}}, "rollout": {"strategy": "canary", "approvals": 2}}
    path = f"rollouts/{platform.call_ok('POST', 'changes', change, ACME)['rollout']['id']}"
    platform.call_ok("POST", f"{path}/approve", token=OPERATOR)
    colleague = token(tenants=["acme"], sub="ben")
    approved = platform.call_ok("POST", f"{path}/approve", token=colleague)
    assert approved["approved_by"] == ["another user", "ben"]
    platform.call_ok("POST", f"{path}/abort", token=OPERATOR)
    assert world.get(path)["reason"] == "aborted by another user"
    assert world.get(path, OPERATOR)["approved_by"] == [f"{HIDDEN}-operator", "ben"]
    changes = world.get("changes?match=rollout.approve")["changes"]
    assert len(changes) == 2
    for item in changes:
        assert HIDDEN not in str(world.get(f"changes/{item['request_id']}"))


def test_renewals_are_limited_and_stop_with_a_suspension(world: World) -> None:
    platform, domain = world.platform, "often.own.test"
    bearer = token(tenants=["often"])
    platform.call_ok("PUT", "apps/often", {}, bearer)
    add_domain(platform, "often", domain, bearer)
    path = f"certificates/{domain}/renew"
    for _ in range(2):
        old = world.served_certificate(domain)
        platform.call_ok("POST", path, token=bearer)
        wait_until(lambda: world.served_certificate(domain) != old)  # noqa: B023
    assert platform.call("POST", path, token=bearer).outcome == (429, "rate_limited")
    platform.call_ok("PUT", "tenants/often", {"suspended": True})
    assert platform.call("POST", path, token=bearer).outcome == (403, "not_allowed")


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("certs", DOMAIN),
        (f"certs show {DOMAIN}", "shop"),
        ("history", "anna"),
        (f"explain {DOMAIN}", "a gateway of cluster c1: served"),
        ("explain shop", "app shop, active"),
        ("explain shop-down", "No healthy host is available"),
        ("status", "shop-down is down"),
        ("usage", "shop-down"),
        ("apps", "shop-down"),
        ("hosts", "healthy"),
        ("apps show shop", "REQUESTS"),
        ("domains", DOMAIN),
        ("api-keys", "shop"),
        ("rollouts", "r-"),
        ("tenants show acme", "hosts"),
    ],
)
def test_commands_work_with_a_tenant_token(
    world: World, capsys: pytest.CaptureFixture[str], line: str, expected: str
) -> None:
    wait_for_outage(world)
    code = main([*line.split(), "--endpoint", world.platform.url, "--token", ACME])
    output = capsys.readouterr()
    assert (code, output.err) == (1 if line == "status" else 0, "")  # an app is down
    assert expected in output.out
    assert HIDDEN not in output.out
    assert "None" not in output.out
