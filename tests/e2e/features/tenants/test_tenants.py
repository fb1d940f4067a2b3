"""Tenant permissions, entitlements and secrets on a real gateway."""

import json
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from infra.generate.api import openapi
from smartgw.base.permissions import Permission
from smartgw.cli.main import main
from smartgw.proxy.plugins.scrypt import hash_password
from tests.support.api.issuer import token
from tests.support.apps.upstreams import Connection
from tests.support.cli.stdin import piped
from tests.support.gateways.gateway import seed_file, wait_until
from tests.support.gateways.rollout_gateways import marked_rules
from tests.support.gateways.tenant_gateways import Platform, PlatformResponse, run_platform

ACME, BETA = (token(tenants=[name], exp=1 << 34) for name in ("acme", "beta"))


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with run_platform(processes={"workers": 2}) as instance:
        yield instance


def smartgw(platform: Platform, line: str) -> int:
    return main([*line.split(), "--endpoint", platform.url, "--token", token()])


def create_resources(platform: Platform, name: str) -> dict[str, Any]:
    """Create one resource of each kind for a tenant, and return their request parameters."""
    platform.call_ok("PUT", f"tenants/{name}", {})
    change = {"apps": {name: {"tenant": name}}, "rules": {name: {}}}
    applied = platform.call("POST", "changes", change, headers={"X-Request-Id": name})
    platform.call_ok("PUT", f"apps/{name}/domains/shop.example.com", {})
    platform.call_ok("PUT", f"secrets/{name}?tenant={name}", {"value": "v"})
    platform.call_ok(
        "PUT", f"policies/{name}?tenant={name}", {"plugins": [{"body_limit": {"max_bytes": 1}}]}
    )
    platform.call_ok("PUT", f"budget-groups/{name}?tenant={name}", {"day": 1})
    platform.call_ok("PUT", f"gateways/{name}", {"tenants": [name]})
    key = platform.call_ok("POST", "keys", {"apps": ["*"], "tenant": name})
    webhook = platform.call_ok("POST", "webhooks", {"url": "https://a.invalid", "tenant": name})
    held = {"apps": {f"{name}-2": {"tenant": name}}, "rollout": "canary"}
    rollout = platform.call_ok("POST", "changes", held)["rollout"]
    return resource_params(name) | {
        "token_id": platform.call_ok("POST", f"apps/{name}/join-tokens", {})["token_id"],
        "rollout_id": rollout["id"],
        "webhook_id": webhook["id"],
        "key_id": key["id"],
        "generation": applied.body["generation"],
    }


def resource_params(name: str) -> dict[str, Any]:
    values = dict.fromkeys(("app_id", "tenant", "gateway", "secret", "policy", "request_id"), name)
    return values | {
        "budget_group": name,
        "token_id": "app-0",
        "rollout_id": "r999",
        "webhook_id": "wh_0",
        "key_id": "0" * 12,
        "generation": 999_999,
    }


class ApiOperation:
    """An operation in the OpenAPI document."""

    def __init__(self, path: str, method: str, spec: dict[str, Any]) -> None:
        self.path = path
        self.method = method.upper()
        self.spec = spec
        self.name, self.permission, self.scope = map(
            spec.get, ("operationId", "x-permission", "x-scope")
        )
        # A patch also reads the record, and a webhook reads events.
        also_reads = self.method == "PATCH" or self.name == "create_webhook"
        self.permissions = [self.permission, Permission.READ] if also_reads else [self.permission]

    def call(self, platform: Platform, resources: dict[str, Any], bearer: str) -> PlatformResponse:
        parameters, tenant = self.spec.get("parameters", ()), resources["tenant"]
        values = {
            parameter["name"]: parameter.get("example") for parameter in parameters
        } | resources
        query_names = (parameter["name"] for parameter in parameters if parameter["in"] == "query")
        # In these operations, `gateway` is a filter that only the platform may use.
        is_filter = self.name in ("list_hosts", "list_requests", "read_traffic_history")
        filled = ("tenant",) if is_filter else ("tenant", "gateway")
        query = "&".join(f"{name}={tenant}" for name in query_names if name in filled)
        body = {
            "put_app": {"tenant": tenant},
            "move_app": {"to": "any"},
            "create_webhook": {"url": "https://a.invalid", "tenant": tenant},
            "put_budget_group": {"day": 2},
            "put_policy": {"plugins": [{"compress": {}}]},
            "put_domain_target": {"enabled": False},
            "put_secret": {"value": "other"},
            "put_remote_gateway": {"tenants": [tenant]},
            "apply_change": {"rules": {resources["app_id"]: {"literal_paths": True}}},
            "roll_back": {"generation": resources["generation"]},
            **{name: {"apps": ["*"], "tenant": tenant} for name in ("create_key", "put_key")},
        }.get(str(self.name), {} if "requestBody" in self.spec else None)
        return platform.call(self.method, f"{self.path.format(**values)}?{query}", body, bearer)


def test_each_operation_with_each_kind_of_token(platform: Platform) -> None:
    """Another tenant's resource is indistinguishable from a resource that does not exist."""
    paths = openapi(undocumented=True)["paths"]
    operations = [
        ApiOperation(path, *pair) for path, methods in paths.items() for pair in methods.items()
    ]
    operations = [
        operation for operation in operations if operation.spec["security"] == [{"service": []}]
    ]
    # These need a CA, or respond to a foreign name with 200. See test_tenant_views.py.
    tested_elsewhere = [
        operation
        for operation in operations
        if operation.scope == "tenants"
        and re.search("/certificates|/explain|/owner|/installer|/password-hashes", operation.path)
    ]
    operations = [operation for operation in operations if operation not in tested_elsewhere]
    assert len(operations) > 60
    own_resources, rival_resources, missing = (
        create_resources(platform, "mine"),
        create_resources(platform, "rival"),
        resource_params("ghost"),
    )
    tenant_token = token(tenants=["mine"])

    def anonymize(response: PlatformResponse, resources: dict[str, Any]) -> object:
        names = "|".join(rf"\b{value}\b" for value in resources.values())
        return (
            response.status,
            re.sub(names, "", response.body["error"]["message"]),
            response.outcome,
            {**response.headers, "Content-Length": ""},
            [*response.body["error"]],
        )

    for operation in operations:
        others = [permission for permission in Permission if permission != operation.permission]
        for outsider in (
            "none",
            token("session"),
            token(tenants="mine"),
            token(permissions="read"),
        ):
            assert operation.call(platform, own_resources, outsider).status == 401, operation.name
        for unprivileged_token in (
            token(permissions=others),
            token(permissions=others, tenants=["mine"]),
        ):
            assert operation.call(platform, own_resources, unprivileged_token).outcome == (
                403,
                "not_allowed",
            ), operation.name
        is_list = str(operation.name).startswith(("list_", "read_traffic", "usage"))
        for bearer in (
            tenant_token,
            token(tenants=[]),
            token(tenants=["mine"], permissions=operation.permissions),
        ):
            response = operation.call(platform, rival_resources, bearer)
            if operation.scope in ("platform", "controller"):
                assert response.outcome == (403, "not_allowed"), operation.name
            elif is_list and operation.name != "list_links":  # that list is part of one app
                assert response.status == 200, operation.name
                assert "rival" not in str(response.body), operation.name
            else:
                assert response.status == 404, operation.name
                absent = operation.call(platform, missing, bearer)
                assert anonymize(response, rival_resources) == anonymize(absent, missing), (
                    operation.name
                )
    # Run deletions last, and delete the app after the resources that belong to it.
    for operation in sorted(
        operations, key=lambda operation: (operation.method == "DELETE", -len(operation.path))
    ):
        if operation.scope not in ("platform", "controller") and operation.name not in (
            "check_domain",
            "revoke_host",
            "revoke_host_by_id",
            "revoke_link",
        ):
            response = operation.call(
                platform, own_resources, token(tenants=["mine"], permissions=operation.permissions)
            )
            assert response.status in (200, 201, 204, 409), (operation.name, response.body)


def test_tenant_cannot_take_another_tenants_resources(platform: Platform) -> None:
    """A tenant cannot overwrite, move or deploy another tenant's resources.

    The dashboard enforces the same restriction.
    """
    for name in ("acme", "beta"):
        platform.call_ok("PUT", f"tenants/{name}", {"hostnames": 1})
    platform.call_ok("PUT", "apps/bank", {"hostnames": ["bank.example"]}, BETA)
    assert platform.call_ok("PUT", "apps/shop", {}, ACME)["tenant"] == "acme"
    catalog = {"llm": {}, "catalog": {"models": {"m": [{"id": "d", "app": "bank"}]}}}
    for app_id, body in (
        ("bank", {"tenant": "acme"}),
        ("shop", {"tenant": "beta"}),
        ("shop", catalog),
    ):
        assert platform.call("PUT", f"apps/{app_id}", body, ACME).status == 404
        assert platform.call("POST", "changes", {"apps": {app_id: body}}, ACME).status == 404
    assert platform.call_ok("POST", "changes", {"delete": ["apps/bank"]}, ACME)["changed"] == []
    assert platform.call("POST", "changes", {"plugins": []}, ACME).outcome == (403, "not_allowed")
    conflict = platform.call("PUT", "apps/shop", {"hostnames": ["bank.example"]}, ACME)
    assert (conflict.status, conflict.body["error"].get("holder")) == (409, None)
    assert platform.call("POST", "/dashboard/code", token=ACME).status == 403
    code = platform.call_ok("POST", "/dashboard/write", token=token(permissions=["read"]))["code"]
    dashboard_token = platform.call_ok("POST", "/dashboard/token", token=code)["token"]
    assert platform.call("DELETE", "apps/bank", token=dashboard_token).outcome == (
        403,
        "not_allowed",
    )


def test_reused_app_id_does_not_expose_old_history(platform: Platform) -> None:
    """A reused app ID does not expose the old rules, which may contain passwords."""

    def written(bearer: str, marker: str) -> object:
        platform.call_ok("PUT", "apps/heir", {}, bearer)
        change = {"rules": {"heir": marked_rules(marker)}}
        generation = platform.call_ok("POST", "changes", change, bearer)["generation"]
        return {"generation": generation, "force": True, "dry_run": True}

    rival_resources = written(BETA, "of-beta")
    platform.call_ok("DELETE", "apps/heir", token=BETA)
    own = written(ACME, "of-acme")
    for limit in (1, 2):
        assert platform.call("POST", "rollbacks", rival_resources, ACME).outcome == (
            404,
            "unknown_change",
        )
        assert "of-acme" in str(platform.call_ok("POST", "rollbacks", own, ACME))
        platform.call_ok("PUT", "apps/heir", {"limit": limit}, ACME)


def write_via_each_path(
    platform: Platform, bearer: str, app: str, body: object
) -> set[tuple[int, str]]:
    """Write an app through a PUT, a change and a rollout, and return the outcomes."""
    change = {"apps": {app: body}}
    return {
        platform.call("PUT", f"apps/{app}", body, bearer).outcome,
        platform.call("POST", "changes", change, bearer).outcome,
        platform.call("POST", "changes", {**change, "rollout": "canary"}, bearer).outcome,
    }


def test_concurrent_writes_leave_no_orphaned_records(platform: Platform) -> None:
    """Concurrent writes leave no rules or catalog that outlives its app."""

    def statuses(*calls: tuple[str, str, object]) -> list[int]:
        sent = [
            pool.submit(platform.call, http_method, path, body, racer)
            for http_method, path, body in calls
        ]
        return [one.result().status for one in sent]

    racer = token(tenants=["racer"])
    with ThreadPoolExecutor(4) as pool:
        for app in (f"race-{number}" for number in range(8)):
            catalog = {"llm": {}, "catalog": {"models": {"m": [{"id": "d", "app": app}]}}}
            for path, body in ((f"apps/{app}/rules", {}), (f"apps/{app}-models", catalog)):
                platform.call_ok("PUT", f"apps/{app}", {}, racer)
                if statuses(("DELETE", f"apps/{app}", None), ("PUT", path, body))[0] == 204:
                    assert platform.call("GET", path).status == 404
        # These ids are not valid DNS labels, so they do not claim a hostname.
        platform.call_ok("PUT", "tenants/few", {"apps": 1})
        racer = token(tenants=["few"])
        instance = statuses(*(("PUT", f"apps/FEW{number}", {}) for number in range(4)))
        assert sorted(instance) == [201, 403, 403, 403]


def test_only_the_platform_can_lift_a_suspension(platform: Platform) -> None:
    """A tenant cannot overwrite the suspension, delete the app or roll it back."""
    refused = 403, "not_allowed"
    instance = {"apps": {"spam": {"state": "retired"}}, "rules": {"spam": {}}}
    platform.call_ok("POST", "changes", instance, ACME)
    assert write_via_each_path(platform, ACME, "spam", {"state": "suspended"}) == {refused}
    suspension = {"apps": {"spam": {"tenant": "acme", "state": "suspended"}}}
    generation = platform.call_ok("POST", "changes", suspension)["generation"]
    for body in ({"state": "active"}, {"state": "retired"}, {"state": "suspended", "label": "x"}):
        assert write_via_each_path(platform, ACME, "spam", body) == {refused}
    for method, path, desired_body in (
        ("DELETE", "apps/spam", None),
        ("POST", "changes", {"delete": ["apps/spam", "rules/spam"]}),
        ("POST", "rollbacks", {"generation": generation, "force": True}),
    ):
        assert platform.call(method, path, desired_body, ACME).outcome == refused
    platform.call_ok("GET", "apps/spam/rules")
    platform.call_ok("POST", "rollbacks", {"generation": generation})
    assert platform.call_ok("PUT", "apps/spam", {"state": "active"}, ACME)["state"] == "active"


def test_a_suspended_app_keeps_its_domains(platform: Platform) -> None:
    """The domains cannot move to the tenant's other apps by `from`, release or a
    new proof.
    """
    zone, domain = "dns/zones/example.org", "*.scam.example.org"
    old, new = (f"apps/{app}/domains/{domain}" for app in ("scam", "twin"))

    def prove(claim: dict[str, Any]) -> None:
        (txt,) = (
            proof_option for proof_option in claim["records"] if proof_option["proof"] == "txt"
        )
        record = {"ttl": 60, "rdata": [json.dumps(txt["value"])]}
        platform.call_ok("PUT", f"{zone}/rrsets/{txt['name']}./TXT", record)

    platform.call_ok("PUT", zone, {"nameservers": ["ns1.example.org."]})
    platform.call_ok("POST", "changes", {"apps": {"scam": {}, "twin": {}}}, ACME)
    prove(platform.call_ok("PUT", old, {}, ACME))
    assert platform.call_ok("POST", f"{old}/check", token=ACME)["state"] == "active"
    spare = platform.call_ok("PUT", new, {}, ACME)
    platform.call_ok("PUT", "apps/scam", {"tenant": "acme", "state": "suspended"})
    prove(spare)
    assert platform.call_ok("POST", f"{new}/check")["state"] == "proven"
    for method, path, body in (
        ("PUT", new, {}),
        ("PUT", new, {"from": "scam"}),
        ("PUT", new.replace("*", "www"), {}),
        ("DELETE", old, None),
        ("DELETE", "apps/scam", None),
    ):
        assert platform.call(method, path, body, ACME).outcome == (403, "not_allowed"), path
    assert platform.call_ok("GET", old)["state"] == "active"
    platform.call_ok("DELETE", new, token=ACME)
    assert platform.call_ok("PUT", new, {"from": "scam"})["state"] == "active"


def test_tenant_cannot_claim_unregistered_app(platform: Platform) -> None:
    """A tenant cannot claim an unregistered app and take over its hosts or callers."""
    app = platform.cluster.new_app()
    platform.cluster.enroll("not-started", [app])
    assert write_via_each_path(platform, ACME, app, {"label": "elsewhere"}) == {(409, "name_taken")}
    assert write_via_each_path(platform, ACME, "thief", {"label": app}) == {(409, "name_taken")}
    platform.call_ok("PUT", f"apps/{app}", {}, token(tenants=["default"]))


def test_only_the_platform_can_name_the_default_tenant(platform: Platform) -> None:
    named = {"tenant": "default"}
    assert platform.call("PUT", "apps/ordinary", named, ACME).outcome == (404, "unknown_tenant")
    assert platform.call_ok("PUT", "apps/ordinary", named)["tenant"] is None


def test_hostnames_and_python_plugins_require_platform_grant(platform: Platform) -> None:
    """Hostnames and Python plugins require a grant from the platform.

    A tenant without a record keeps what it was granted, but cannot add more.
    """
    bearer, names = token(tenants=["fresh"]), {"hostnames": ["www.fresh.example"]}
    assert write_via_each_path(platform, bearer, "fresh", names) == {(403, "not_entitled")}
    platform.call_ok("PUT", "apps/fresh", {**names, "tenant": "fresh"})
    platform.call_ok("PUT", "apps/fresh", {**names, "limit": 5}, bearer)
    path, rules = "apps/fresh/rules", {"plugins": [{"python": {"file": "absent.py"}}]}
    assert platform.call("PUT", path, rules, bearer).outcome == (403, "not_entitled")
    platform.call_ok("PUT", "tenants/fresh", {"plugins": ["python"]})
    assert platform.call("PUT", path, rules, bearer).outcome == (409, "missing_plugin")


def test_plain_http_upstream_requires_platform_grant(platform: Platform) -> None:
    """A plain HTTP upstream needs a grant, since it could reach others' hosts."""
    platform.call_ok("PUT", "apps/tunnel", {}, ACME)
    path, url = "apps/tunnel/rules", "http://127.0.0.1:8000"
    granted_rules = {"upstreams": {"inside": {"urls": ["https://example.com", url]}}}
    login = {"routes": [{"name": "all", "plugins": [{"forward_auth": {"url": url}}]}]}
    for rules in (granted_rules, login):
        assert platform.call("PUT", path, rules, ACME).outcome == (403, "not_allowed")
    platform.call_ok("PUT", path, {"upstreams": {"out": {"urls": ["https://example.com"]}}}, ACME)
    platform.call_ok("PUT", path, granted_rules)
    platform.call_ok("PUT", path, granted_rules | marked_rules("own"), ACME)


def test_tenant_record_limits_are_enforced(platform: Platform) -> None:
    """The limits on apps, routes and plugins apply to every write path."""
    assert (
        smartgw(
            platform, "tenants create small --apps 2 --routes 1 --hostnames 0 --plugins headers"
        )
        == 0
    )
    small, body = {"tenant": "small"}, [{"body_limit": {"max_bytes": 1}}]
    platform.call_ok("PUT", "apps/s1", small)
    platform.call_ok("POST", "changes", {"apps": {"big": {}}, "rules": {"big": {"plugins": body}}})
    for method, path, desired_body in (
        ("POST", "changes", {"apps": {"s2": small, "s3": small}}),
        ("PUT", "apps/s1/rules", {"routes": [{"name": "a"}, {"name": "b", "priority": 1}]}),
        ("PUT", "apps/s1/rules", {"routes": [{"name": "a", "plugins": body}]}),
        ("PUT", "apps/s1", small | {"hostnames": ["www.bank.example"]}),
        ("PUT", "apps/big", small),
    ):
        assert platform.call(method, path, desired_body).outcome == (403, "not_entitled")
    platform.call_ok("POST", "changes", {"apps": {"s2": small, "s3": small}, "delete": ["apps/s1"]})
    assert smartgw(platform, "tenants set small --apps 1") == smartgw(platform, "tenants") == 0
    assert platform.call_ok("GET", "tenants/small")["routes"] == 1
    platform.call_ok("PUT", "apps/s2", small | {"state": "suspended"})
    assert smartgw(platform, "tenants delete small") == 1


def test_rejected_rules_leave_no_parts_behind(platform: Platform) -> None:
    """Rejected rules leave no parts behind that could fill the shared state.

    This includes rules that are rejected for a secret in the last part.
    """
    platform.call_ok("PUT", "apps/large", {}, ACME)
    routes = [{"name": f"r{n}", "match": [{"path": f"/{n:0200}"}]} for n in range(300)]
    rules = {"routes": routes, "plugins": [{"headers": {"request": {"set": {"K": "secret:k"}}}}]}
    assert platform.call("PUT", "apps/large/rules", rules, ACME).outcome == (409, "unknown_secret")
    assert "ruleparts." not in " ".join(platform.stored_values())
    platform.call_ok("PUT", "secrets/k", {"value": "v"}, ACME)
    platform.call_ok("PUT", "apps/large/rules", rules, ACME)
    assert "ruleparts." in " ".join(platform.stored_values())
    assert platform.call("DELETE", "secrets/k", token=ACME).outcome == (409, "in_use")
    platform.call_ok("DELETE", "apps/large/rules", token=ACME)
    platform.call_ok("DELETE", "secrets/k", token=ACME)


def test_remote_gateways_per_tenant_are_limited(platform: Platform) -> None:
    """Remote gateways are limited per tenant because they consume platform resources."""
    instance = (
        platform.call("PUT", f"gateways/b{n}", {"tenants": ["beta"]}, BETA) for n in range(11)
    )
    assert [response.status for response in instance] == [201] * 10 + [403]


@pytest.mark.parametrize("tenants", [None, ["acme"]])
def test_dry_run_requires_read_permission(platform: Platform, tenants: list[str] | None) -> None:
    """A dry run requires read permission because it reveals the current records."""
    change = {"apps": {"dry": {}}, "dry_run": True}
    for permission, status in (("read", 200), ("write", 403)):
        assert (
            platform.call(
                "POST", "changes", change, token(permissions=[permission], tenants=tenants)
            ).status
            == status
        )


def echo(connection: Connection) -> None:
    while True:
        connection.reply(str(connection.request().header("x-key")).encode())


def test_secret_is_revealed_only_to_the_app(
    platform: Platform, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Secret values never appear in responses, the audit log, logs or the state store."""
    host = platform.cluster.host(echo)
    path, fields = f"apps/{host.app}/rules", {"set": {"X-Key": "Bearer secret:stripe"}}
    rules = {"plugins": [{"headers": {"request": fields}}]}
    platform.call_ok("PUT", f"apps/{host.app}?force=true", {"tenant": "acme"})
    platform.call_ok("PUT", "secrets/stripe", {"value": "hush-of-beta"}, BETA)
    assert platform.call("PUT", path, rules).outcome == (409, "unknown_secret")
    monkeypatch.setattr("sys.stdin", piped("hush-1\n"))
    assert smartgw(platform, "secrets create stripe --tenant acme") == 0
    response_header_rules = {"plugins": [{"headers": {"response": fields}}]}
    assert platform.call("PUT", path, response_header_rules).outcome == (400, "bad_body")
    platform.call_ok("PUT", f"{path}?wait=30", rules)
    assert platform.gateway.request(host.hostname).body == b"Bearer hush-1"
    written = [
        platform.call_ok("PUT", "secrets/stripe?wait=30", {"value": "hush-2"}, ACME) for _ in "12"
    ]
    assert written[0]["etag"] == written[1]["etag"]
    assert platform.gateway.request(host.hostname).body == b"Bearer hush-2"
    assert smartgw(platform, "secrets delete stripe --tenant acme") == 1
    assert smartgw(platform, "secrets delete stripe --tenant beta") == 0
    reads = (path, "secrets", "changes", "events", f"explain?host={host.hostname}")
    outputs = [
        *(platform.call_ok("GET", one) for one in reads),
        *(
            one.read_bytes()
            for one in platform.folder.rglob("*")
            if one.suffix in (".blk", ".jsonl")
        ),
        platform.call("PUT", "secrets/stripe", {"value": "hush\n"}, ACME),
        *(written, platform.stored_values(), platform.gateway.log()),
    ]
    assert "hush" not in str(outputs)


def test_a_secret_under_an_unknown_key_locks_its_app(platform: Platform) -> None:
    """A gateway that cannot decrypt a secret rejects all requests to the app that uses
    it.
    """
    host = platform.cluster.host()
    platform.call_ok("PUT", "secrets/login", {"value": hash_password(b"b", bytes(16))})
    rules = {"plugins": [{"basic_auth": {"users": {"a": "secret:login"}}}]}
    platform.call_ok("POST", "changes", {"apps": {host.app: {}}, "rules": {host.app: rules}})
    new = str(seed_file(platform.folder / "new.seed", "new"))
    other = Platform(
        platform.cluster,
        encryption={"key_file": new, "secondary_key_file": platform.encryption["key_file"]},
    )
    platform.cluster.wait_healthy(host)
    other.call_ok("PUT", "secrets/login", {"value": hash_password(b"b", bytes(16))})
    other.call_ok("PUT", "apps/after?wait=30", {})
    query_names = (host.hostname, "/", "GET", "Authorization: Basic YTpi")
    assert [one.gateway.request(*query_names).status for one in (other, platform)] == [200, 503]
    assert "locked_secret" in json.dumps(other.call_ok("GET", "gateways"))
    # The rules are not the last record of this change, so their revision is not its generation.
    change = {
        "apps": {"locked": {}},
        "rules": {"locked": rules},
        "domains": {"locked.example.com": {"app": "locked"}},
    }
    answer = other.call_ok("POST", "changes?wait=30", change)
    assert [one["reason"] for one in answer["refused"]] == ["locked_secret"]

    def is_critical() -> bool:
        return any(
            (one["id"], one["severity"]) == ("change_not_applied", "critical")
            and f"generation {answer['generation']}:" in one["message"]
            for one in platform.call_ok("GET", "problems")["problems"]
        )

    wait_until(is_critical, description="a critical problem that names the change")
