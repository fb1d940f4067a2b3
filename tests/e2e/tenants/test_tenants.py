"""Tenant permissions, entitlements and secrets on a real gateway (contract 16.16, 16.17)."""

import io
import json
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from smartgw.base.rights import Right
from smartgw.commands.main import main
from smartgw.proxy.plugins.scrypt import hash_password
from tests.support.api.issuer import token
from tests.support.gateway import seed_file, wait_until
from tests.support.rollout_gateways import marked
from tests.support.tenant_gateways import Platform, Told, platform_of
from tests.support.upstreams import Connection

ACME, BETA = (token(tenants=[name], exp=1 << 34) for name in ("acme", "beta"))


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with platform_of(processes={"workers": 2}) as made:
        yield made


def smartgw(platform: Platform, line: str) -> int:
    return main([*line.split(), "--endpoint", platform.url, "--token", token()])


def things_of(platform: Platform, name: str) -> dict[str, Any]:
    """Create one resource of each kind for a tenant, and return their request parameters."""
    platform.done("PUT", f"tenants/{name}", {})
    change = {"apps": {name: {"tenant": name}}, "rules": {name: {}}}
    generation = platform.done("POST", "changes", change)["generation"]
    platform.done("PUT", f"apps/{name}/domains/shop.example.com", {})
    platform.done("PUT", f"secrets/{name}?tenant={name}", {"value": "v"})
    platform.done("PUT", f"remote-gateways/{name}", {"tenants": [name]})
    key = platform.done("POST", "keys", {"apps": ["*"], "tenant": name})
    held = {"apps": {f"{name}-2": {"tenant": name}}, "rollout": "canary"}
    rollout = platform.done("POST", "changes", held)["rollout"]
    return named(name) | {
        "rollout_id": rollout["id"],
        "key_id": key["id"],
        "generation": generation,
    }


def named(name: str) -> dict[str, Any]:
    values = dict.fromkeys(("app_id", "tenant", "gateway", "secret"), name)
    return values | {"rollout_id": "r999", "key_id": "0" * 12, "generation": 999_999}


class Described:
    """An operation in the OpenAPI document."""

    def __init__(self, path: str, method: str, members: dict[str, Any]) -> None:
        self.path = path
        self.method = method.upper()
        self.members = members
        self.name, self.right, self.about = map(members.get, ("operationId", "x-right", "x-about"))

    def call(self, platform: Platform, things: dict[str, Any], bearer: str) -> Told:
        parameters, tenant = self.members.get("parameters", ()), things["tenant"]
        values = {one["name"]: one.get("example") for one in parameters} | things
        asked = (one["name"] for one in parameters if one["in"] == "query")
        query = "&".join(f"{name}={tenant}" for name in asked if name in ("tenant", "gateway"))
        body = {
            "put_app": {"tenant": tenant},
            "put_secret": {"value": "other"},
            "put_remote_gateway": {"tenants": [tenant]},
            "apply_change": {"rules": {things["app_id"]: {"literal_paths": True}}},
            "roll_back": {"generation": things["generation"]},
            **{name: {"apps": ["*"], "tenant": tenant} for name in ("create_key", "put_key")},
        }.get(str(self.name), {} if "requestBody" in self.members else None)
        return platform.call(self.method, f"{self.path.format(**values)}?{query}", body, bearer)


def test_each_operation_with_each_kind_of_token(platform: Platform) -> None:
    """16.16: another tenant's resource is indistinguishable from a resource that does not exist."""
    paths = platform.done("GET", "openapi.json")["paths"]
    operations = [Described(path, *pair) for path, some in paths.items() for pair in some.items()]
    operations = [one for one in operations if one.members["security"] == [{"service": []}]]
    assert len(operations) > 60
    own, theirs, missing = things_of(platform, "mine"), things_of(platform, "rival"), named("ghost")
    mine = token(tenants=["mine"])

    def anonymous(told: Told, things: dict[str, Any]) -> object:
        names = "|".join(rf"\b{value}\b" for value in things.values())
        return (
            told.status,
            re.sub(names, "", told.body["error"]["message"]),
            told.outcome,
            {**told.headers, "Content-Length": ""},
            [*told.body["error"]],
        )

    for one in operations:
        others = [right for right in Right if right != one.right]
        for outsider in (
            "none",
            token("session"),
            token(tenants="mine"),
            token(permissions="read"),
        ):
            assert one.call(platform, own, outsider).status == 401, one.name
        for lacking in (token(permissions=others), token(permissions=others, tenants=["mine"])):
            assert one.call(platform, own, lacking).outcome == (403, "not_allowed"), one.name
        for bearer in (mine, token(tenants=[]), token(tenants=["mine"], permissions=[one.right])):
            told = one.call(platform, theirs, bearer)
            if one.about == "platform":
                assert told.outcome == (403, "not_allowed"), one.name
            elif str(one.name).startswith("list_") or one.name == "usage":
                assert told.status == 200, one.name
                assert "rival" not in str(told.body), one.name
            else:
                assert told.status == 404, one.name
                absent = one.call(platform, missing, bearer)
                assert anonymous(told, theirs) == anonymous(absent, missing), one.name
    # Run deletions last, and delete the app after the resources that belong to it.
    for one in sorted(operations, key=lambda one: (one.method == "DELETE", -len(one.path))):
        if one.about != "platform" and one.name != "check_domain":
            told = one.call(platform, own, token(tenants=["mine"], permissions=[one.right]))
            assert told.status in (200, 201, 204, 409), (one.name, told.body)


def test_a_tenant_takes_nothing_of_another(platform: Platform) -> None:
    """16.16: not by overwriting, moving or deploying it, and not through the dashboard."""
    for name in ("acme", "beta"):
        platform.done("PUT", f"tenants/{name}", {"hostnames": 1})
    platform.done("PUT", "apps/bank", {"hostnames": ["bank.example"]}, BETA)
    assert platform.done("PUT", "apps/shop", {}, ACME)["tenant"] == "acme"
    catalog = {"llm": {}, "catalog": {"models": {"m": [{"id": "d", "app": "bank"}]}}}
    for app_id, body in (
        ("bank", {"tenant": "acme"}),
        ("shop", {"tenant": "beta"}),
        ("shop", catalog),
    ):
        assert platform.call("PUT", f"apps/{app_id}", body, ACME).status == 404
        assert platform.call("POST", "changes", {"apps": {app_id: body}}, ACME).status == 404
    assert platform.done("POST", "changes", {"delete": ["apps/bank"]}, ACME)["changed"] == []
    assert platform.call("POST", "changes", {"plugins": []}, ACME).outcome == (403, "not_allowed")
    taken = platform.call("PUT", "apps/shop", {"hostnames": ["bank.example"]}, ACME)
    assert (taken.status, taken.body["error"].get("holder")) == (409, None)
    assert platform.call("POST", "/dashboard/code", token=ACME).status == 403
    code = platform.done("POST", "/dashboard/write", token=token(permissions=["read"]))["code"]
    page = platform.done("POST", "/dashboard/token", token=code)["token"]
    assert platform.call("DELETE", "apps/bank", token=page).outcome == (403, "not_allowed")


def test_the_id_of_a_deleted_app_brings_none_of_its_past(platform: Platform) -> None:
    """16.14, 16.16: a rollback dry run shows old rules, which may contain passwords."""

    def written(bearer: str, mark: str) -> object:
        platform.done("PUT", "apps/heir", {}, bearer)
        change = {"rules": {"heir": marked(mark)}}
        generation = platform.done("POST", "changes", change, bearer)["generation"]
        return {"generation": generation, "force": True, "dry_run": True}

    theirs = written(BETA, "of-beta")
    platform.done("DELETE", "apps/heir", token=BETA)
    own = written(ACME, "of-acme")
    for limit in (1, 2):
        assert platform.call("POST", "rollbacks", theirs, ACME).outcome == (404, "unknown_change")
        assert "of-acme" in str(platform.done("POST", "rollbacks", own, ACME))
        platform.done("PUT", "apps/heir", {"limit": limit}, ACME)


def each_way(platform: Platform, bearer: str, app: str, body: object) -> set[tuple[int, str]]:
    """Write an app through a PUT, a change and a rollout, and return the outcomes."""
    change = {"apps": {app: body}}
    return {
        platform.call("PUT", f"apps/{app}", body, bearer).outcome,
        platform.call("POST", "changes", change, bearer).outcome,
        platform.call("POST", "changes", {**change, "rollout": "canary"}, bearer).outcome,
    }


def test_writes_at_once_leave_nothing_for_the_next_app(platform: Platform) -> None:
    """16.2, 16.16: rules or a catalog that outlive an app would apply to the next app with
    that id.
    """

    def statuses(*calls: tuple[str, str, object]) -> list[int]:
        sent = [pool.submit(platform.call, how, path, body, racer) for how, path, body in calls]
        return [one.result().status for one in sent]

    racer = token(tenants=["racer"])
    with ThreadPoolExecutor(4) as pool:
        for app in (f"race-{number}" for number in range(8)):
            catalog = {"llm": {}, "catalog": {"models": {"m": [{"id": "d", "app": app}]}}}
            for path, body in ((f"apps/{app}/rules", {}), (f"apps/{app}-models", catalog)):
                platform.done("PUT", f"apps/{app}", {}, racer)
                if statuses(("DELETE", f"apps/{app}", None), ("PUT", path, body))[0] == 204:
                    assert platform.call("GET", path).status == 404
        # These ids are not valid DNS labels, so they do not claim a hostname.
        platform.done("PUT", "tenants/few", {"apps": 1})
        racer = token(tenants=["few"])
        made = statuses(*(("PUT", f"apps/FEW{number}", {}) for number in range(4)))
        assert sorted(made) == [201, 403, 403, 403]


def test_only_the_platform_ends_a_suspension(platform: Platform) -> None:
    """16.16: a tenant cannot overwrite the suspension, delete the app or roll it back."""
    refused = 403, "not_allowed"
    made = {"apps": {"spam": {"state": "retired"}}, "rules": {"spam": {}}}
    platform.done("POST", "changes", made, ACME)
    assert each_way(platform, ACME, "spam", {"state": "suspended"}) == {refused}
    suspension = {"apps": {"spam": {"tenant": "acme", "state": "suspended"}}}
    generation = platform.done("POST", "changes", suspension)["generation"]
    for body in ({"state": "active"}, {"state": "retired"}, {"state": "suspended", "label": "x"}):
        assert each_way(platform, ACME, "spam", body) == {refused}
    for method, path, wanted in (
        ("DELETE", "apps/spam", None),
        ("POST", "changes", {"delete": ["apps/spam", "rules/spam"]}),
        ("POST", "rollbacks", {"generation": generation, "force": True}),
    ):
        assert platform.call(method, path, wanted, ACME).outcome == refused
    platform.done("GET", "apps/spam/rules")
    platform.done("POST", "rollbacks", {"generation": generation})
    assert platform.done("PUT", "apps/spam", {}, ACME)["state"] == "active"


def test_a_suspended_app_keeps_its_domains(platform: Platform) -> None:
    """16.16: the domains cannot move to the tenant's other apps by `from`, release or a
    new proof.
    """
    zone, domain = "dns/zones/example.org", "*.scam.example.org"
    old, new = (f"apps/{app}/domains/{domain}" for app in ("scam", "twin"))

    def prove(claim: dict[str, Any]) -> None:
        (txt,) = (one for one in claim["expected"] if one["proof"] == "txt")
        record = {"ttl": 60, "rdata": [json.dumps(txt["value"])]}
        platform.done("PUT", f"{zone}/rrsets/{txt['name']}./TXT", record)

    platform.done("PUT", zone, {"nameservers": ["ns1.example.org."]})
    platform.done("POST", "changes", {"apps": {"scam": {}, "twin": {}}}, ACME)
    prove(platform.done("PUT", old, {}, ACME))
    assert platform.done("POST", f"{old}/check", token=ACME)["served"]
    spare = platform.done("PUT", new, {}, ACME)
    platform.done("PUT", "apps/scam", {"tenant": "acme", "state": "suspended"})
    prove(spare)
    assert platform.done("POST", f"{new}/check")["state"] == "proven"
    for method, path, body in (
        ("PUT", new, {}),
        ("PUT", new, {"from": "scam"}),
        ("PUT", new.replace("*", "www"), {}),
        ("DELETE", old, None),
        ("DELETE", "apps/scam", None),
    ):
        assert platform.call(method, path, body, ACME).outcome == (403, "not_allowed"), path
    assert platform.done("GET", old)["served"]
    platform.done("DELETE", new, token=ACME)
    assert platform.done("PUT", new, {"from": "scam"})["served"]


def test_an_app_without_a_record_is_not_free(platform: Platform) -> None:
    """16.16: a tenant could otherwise take over the app's hosts or its callers."""
    app = platform.cluster.host().app
    assert each_way(platform, ACME, app, {"label": "elsewhere"}) == {(409, "name_taken")}
    assert each_way(platform, ACME, "thief", {"label": app}) == {(409, "name_taken")}
    platform.done("PUT", f"apps/{app}", {}, token(tenants=["default"]))


def test_hostnames_and_python_need_the_platform(platform: Platform) -> None:
    """15.13, 16.16: a tenant without a record keeps the ones it was granted, but cannot
    add more.
    """
    bearer, names = token(tenants=["fresh"]), {"hostnames": ["www.fresh.example"]}
    assert each_way(platform, bearer, "fresh", names) == {(403, "not_entitled")}
    platform.done("PUT", "apps/fresh", {**names, "tenant": "fresh"})
    platform.done("PUT", "apps/fresh", {**names, "limit": 5}, bearer)
    path, rules = "apps/fresh/rules", {"plugins": [{"python": {"file": "absent.py"}}]}
    assert platform.call("PUT", path, rules, bearer).outcome == (403, "not_entitled")
    platform.done("PUT", "tenants/fresh", {"plugins": ["python"]})
    assert platform.call("PUT", path, rules, bearer).outcome == (409, "missing_plugin")


def test_plain_http_needs_the_platform(platform: Platform) -> None:
    """15.9, 16.16: plain HTTP could reach the hosts of other tenants' restricted apps directly."""
    platform.done("PUT", "apps/tunnel", {}, ACME)
    path, url = "apps/tunnel/rules", "http://127.0.0.1:8000"
    given = {"upstreams": {"inside": {"urls": ["https://example.com", url]}}}
    login = {"routes": [{"name": "all", "plugins": [{"forward_auth": {"url": url}}]}]}
    for rules in (given, login):
        assert platform.call("PUT", path, rules, ACME).outcome == (403, "not_allowed")
    platform.done("PUT", path, {"upstreams": {"out": {"urls": ["https://example.com"]}}}, ACME)
    platform.done("PUT", path, given)
    platform.done("PUT", path, given | marked("own"), ACME)


def test_the_record_of_a_tenant_bounds_it(platform: Platform) -> None:
    """16.16: the limits on apps, routes and plugins apply to every write path."""
    assert (
        smartgw(platform, "tenants set small --apps 2 --routes 1 --hostnames 0 --plugins headers")
        == 0
    )
    small, body = {"tenant": "small"}, [{"body_limit": {"max_bytes": 1}}]
    platform.done("PUT", "apps/s1", small)
    platform.done("POST", "changes", {"apps": {"big": {}}, "rules": {"big": {"plugins": body}}})
    for method, path, wanted in (
        ("POST", "changes", {"apps": {"s2": small, "s3": small}}),
        ("PUT", "apps/s1/rules", {"routes": [{"name": "a"}, {"name": "b", "priority": 1}]}),
        ("PUT", "apps/s1/rules", {"routes": [{"name": "a", "plugins": body}]}),
        ("PUT", "apps/s1", small | {"hostnames": ["www.bank.example"]}),
        ("PUT", "apps/big", small),
    ):
        assert platform.call(method, path, wanted).outcome == (403, "not_entitled")
    platform.done("POST", "changes", {"apps": {"s2": small, "s3": small}, "delete": ["apps/s1"]})
    assert smartgw(platform, "tenants set small --apps 1") == smartgw(platform, "tenants") == 0
    assert platform.done("GET", "tenants/small")["routes"] == 1
    platform.done("PUT", "apps/s2", small | {"state": "suspended"})
    assert smartgw(platform, "tenants delete small") == 1


def test_refused_rules_leave_no_parts(platform: Platform) -> None:
    """16.2, 16.16: leftover parts would let a tenant fill the state. Secrets in the last part count
    too.
    """
    platform.done("PUT", "apps/large", {}, ACME)
    routes = [{"name": f"r{n}", "match": [{"path": f"/{n:0200}"}]} for n in range(300)]
    rules = {"routes": routes, "plugins": [{"headers": {"request": {"set": {"K": "secret:k"}}}}]}
    assert platform.call("PUT", "apps/large/rules", rules, ACME).outcome == (409, "unknown_secret")
    assert b"ruleparts." not in platform.done("GET", "bundle")
    platform.done("PUT", "secrets/k", {"value": "v"}, ACME)
    platform.done("PUT", "apps/large/rules", rules, ACME)
    assert b"ruleparts." in platform.done("GET", "bundle")
    assert platform.call("DELETE", "secrets/k", token=ACME).outcome == (409, "in_use")
    platform.done("DELETE", "apps/large/rules", token=ACME)
    platform.done("DELETE", "secrets/k", token=ACME)


def test_a_tenant_registers_few_gateways(platform: Platform) -> None:
    """16.9: each remote gateway consumes platform resources."""
    made = (
        platform.call("PUT", f"remote-gateways/b{n}", {"tenants": ["beta"]}, BETA)
        for n in range(11)
    )
    assert [told.status for told in made] == [201] * 10 + [403]


@pytest.mark.parametrize("tenants", [None, ["acme"]])
def test_a_dry_run_is_a_read(platform: Platform, tenants: list[str] | None) -> None:
    """16.16: a dry run reveals the current records."""
    change = {"apps": {"dry": {}}, "dry_run": True}
    for right, status in (("read", 200), ("write", 403)):
        assert (
            platform.call(
                "POST", "changes", change, token(permissions=[right], tenants=tenants)
            ).status
            == status
        )


def echo(connection: Connection) -> None:
    while True:
        connection.reply(str(connection.request().one("x-key")).encode())


def test_a_secret_reaches_the_app_and_nothing_else(
    platform: Platform, monkeypatch: pytest.MonkeyPatch
) -> None:
    """16.17: secret values never appear in responses, the audit log, logs or the state store."""
    host = platform.cluster.host(echo)
    path, fields = f"apps/{host.app}/rules", {"set": {"X-Key": "Bearer secret:stripe"}}
    rules = {"plugins": [{"headers": {"request": fields}}]}
    platform.done("PUT", f"apps/{host.app}", {"tenant": "acme"})
    platform.done("PUT", "secrets/stripe", {"value": "hush-of-beta"}, BETA)
    assert platform.call("PUT", path, rules).outcome == (409, "unknown_secret")
    monkeypatch.setattr("sys.stdin", io.StringIO("hush-1\n"))
    assert smartgw(platform, "secrets set stripe --tenant acme") == 0
    shown = {"plugins": [{"headers": {"response": fields}}]}
    assert platform.call("PUT", path, shown).outcome == (400, "bad_body")
    platform.done("PUT", f"{path}?wait=30", rules)
    assert platform.gateway.request(host.hostname).body == b"Bearer hush-1"
    written = [
        platform.done("PUT", "secrets/stripe?wait=30", {"value": "hush-2"}, ACME) for _ in "12"
    ]
    assert written[0]["etag"] == written[1]["etag"]
    assert platform.gateway.request(host.hostname).body == b"Bearer hush-2"
    assert smartgw(platform, "secrets delete stripe --tenant acme") == 1
    assert smartgw(platform, "secrets delete stripe --tenant beta") == 0
    reads = (path, "secrets", "changes", "bundle", "events", f"explain?host={host.hostname}")
    seen = [
        *(platform.done("GET", one) for one in reads),
        *(
            one.read_bytes()
            for one in platform.folder.rglob("*")
            if one.suffix in (".blk", ".jsonl")
        ),
        platform.call("PUT", "secrets/stripe", {"value": "hush\n"}, ACME),
        *(written, platform.gateway.log()),
    ]
    assert "hush" not in str(seen)


def test_secrets_follow_a_new_key_of_the_vault(platform: Platform) -> None:
    """9.4, 16.17: a gateway that cannot decrypt a secret rejects all requests to the app that uses
    it.
    """
    host = platform.cluster.host()
    platform.done("PUT", "secrets/door", {"value": hash_password(b"b", bytes(16))})
    rules = {"plugins": [{"basic_auth": {"users": {"a": "secret:door"}}}]}
    platform.done("POST", "changes", {"apps": {host.app: {}}, "rules": {host.app: rules}})
    new = str(seed_file(platform.folder / "new.seed", "new"))
    other = Platform(
        platform.cluster,
        encryption={"key_file": new, "secondary_key_file": platform.vault["key_file"]},
    )
    platform.cluster.wait_healthy(host)
    assert smartgw(other, "secrets reencrypt") == 0
    other.done("PUT", "apps/after?wait=30", {})
    asked = (host.hostname, "/", "GET", "Authorization: Basic YTpi")
    assert [one.gateway.request(*asked).status for one in (other, platform)] == [200, 503]
    assert "locked_secret" in json.dumps(other.done("GET", "gateways"))
    # The rules are not the last record of this change, so their revision is not its generation.
    change = {
        "apps": {"locked": {}},
        "rules": {"locked": rules},
        "domains": {"locked.example.com": {"app": "locked"}},
    }
    answer = other.done("POST", "changes?wait=30", change)
    assert [one["reason"] for one in answer["refused"]] == ["locked_secret"]

    def is_critical() -> bool:
        return any(
            (one["id"], one["severity"]) == ("change_rejected", "critical")
            and f"generation {answer['generation']}:" in one["message"]
            for one in platform.done("GET", "problems")["problems"]
        )

    wait_until(is_critical, description="a critical problem that names the change")
