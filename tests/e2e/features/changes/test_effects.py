"""A write says what it destroys or exposes, and changes only what it names."""

import json
import shlex
import sys
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import pytest

from smartgw.cli.main import main
from smartgw.client.client import ApiClient, ApiResponse
from tests.support.cli.stdin import piped
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine

V3 = "/api/v3"
Cli = Callable[..., str]


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiClient]:
    with InstalledMachine(tmp_path_factory.mktemp("effects")) as machine:
        machine.init()
        wait_until(lambda: machine.api.request("GET", "/readyz").status == 200)
        yield machine.api


@pytest.fixture
def cli(api: ApiClient, capsys: pytest.CaptureFixture[str]) -> Cli:
    def run(command: str, code: int = 0) -> str:
        capsys.readouterr()
        status = main([*shlex.split(command), "--endpoint", api.gateway.address])
        output = " ".join("".join(capsys.readouterr()).split())
        assert status == code, output
        return output

    return run


def patch(api: ApiClient, path: str, body: object, etag: str = "*") -> ApiResponse:
    headers = {"Content-Type": "application/merge-patch+json", "If-Match": etag}
    return api.request("PATCH", f"{V3}/{path}", json.dumps(body).encode(), headers)


def test_the_advice_after_a_deletion_restores_the_app(api: ApiClient, cli: Cli) -> None:
    api.put(f"{V3}/apps/restored", {"limit": 7})
    undo = cli("apps delete restored").partition("To undo this, run: smartgw ")[2]
    assert f"{undo.removeprefix('rollback ')} " in cli("history restored")
    cli(undo)
    assert api.get(f"{V3}/apps/restored")["limit"] == 7


def test_every_way_to_make_a_change_has_the_same_warnings(api: ApiClient) -> None:
    path = f"{V3}/apps/vault"
    settings = {"callers": ["keys"], "hostnames": ["vault.example"], "budget": {"day": 9}}
    change: dict[str, Any] = {"apps": {"vault": {"callers": ["anyone"]}}}
    api.put(path, {})
    protected = api.post(f"{V3}/changes", {"apps": {"vault": settings}})
    assert protected["warnings"] == []
    for method, target, body in (
        ("PUT", f"{path}?dry_run=true", {"callers": ["anyone"]}),
        ("POST", f"{V3}/changes", {**change, "dry_run": True}),
        ("POST", f"{V3}/rollbacks", {"generation": protected["generation"]}),
        ("PUT", path, {"callers": ["anyone"]}),
        ("PATCH", path, dict.fromkeys(settings)),
        ("POST", f"{V3}/changes", change),
    ):
        before = api.put(path, settings)
        result = api.result(api.request(method, target, body))
        assert [warning["message"] for warning in result["warnings"]] == [
            "app vault no longer requires a credential",
            "app vault is no longer served as vault.example",
            "app vault loses its budget day=9",
        ], (method, target, body)
        if result.get("dry_run"):
            assert api.get(path) == before
    # A rollout cannot open an app, but it has the other warnings.
    api.put(path, settings)
    staged = {"apps": {"vault": {"callers": ["keys"]}}, "rollout": "canary"}
    assert [warning["message"] for warning in api.post(f"{V3}/changes", staged)["warnings"]] == [
        "app vault is no longer served as vault.example",
        "app vault loses its budget day=9",
    ]


@pytest.mark.parametrize(
    ("field", "value", "default"),
    [
        ("callers", ["keys"], ["anyone"]),
        ("exposure", "internal", "auto"),
        ("policy", "office", None),
        ("tenant", "omitted", None),
    ],
)
def test_omitting_a_protection_needs_force(
    api: ApiClient, field: str, value: object, default: object
) -> None:
    """A write that forgets a field neither opens an app nor takes it from its tenant."""
    api.put(f"{V3}/policies/office", {"plugins": [{"ip_filter": {"allow": ["10.0.0.0/8"]}}]})
    path = f"{V3}/apps/{field}"
    change = {"apps": {field: {"limit": 5}}}
    api.put(path, {field: value})
    assert api.request("PUT", path, {"limit": 5}).detail("reason") == "needs_force"
    for body in (change, {**change, "rollout": "canary"}):
        assert api.request("POST", f"{V3}/changes", body).detail("reason") == "needs_force"
        assert api.get(path)[field] == value
    assert api.post(f"{V3}/changes", {**change, "dry_run": True})["warnings"][0]["needs_force"]

    always_needs_force = field in ("policy", "tenant")
    for deliberate in (
        {**change, "force": True},
        {"apps": {field: {field: default}}, "force": always_needs_force},
    ):
        api.put(f"{path}?force=true", {field: value})
        api.post(f"{V3}/changes", deliberate)
        assert api.get(path)[field] == default
    api.put(f"{path}?force=true", {field: value})
    assert api.put(f"{path}?force=true", {})[field] == default
    api.put(f"{path}?force=true", {field: value})
    assert (
        patch(api, f"apps/{field}?force={json.dumps(always_needs_force)}", {field: None}).body[
            field
        ]
        == default
    )


def test_removing_a_guard_needs_force_in_every_form(api: ApiClient, cli: Cli) -> None:
    guarded = {"plugins": [{"ip_filter": {"allow": ["10.0.0.0/8"]}}]}
    wider = {"plugins": [{"ip_filter": {"allow": ["10.0.0.0/8", "192.0.2.0/24"]}}]}
    opened = {"plugins": [{"ip_filter": {"allow": ["0.0.0.0/0"]}}]}
    harmless: dict[str, Any] = {"plugins": [{"compress": {}}]}
    large = {"routes": [{"name": f"r{n}", "match": [{"prefix": f"/{n:0200}"}]} for n in range(300)]}
    api.put(f"{V3}/policies/lan", guarded)
    api.put(f"{V3}/apps/by-policy", {"policy": "lan"})
    api.put(f"{V3}/apps/by-rules", {})
    generation = api.post(f"{V3}/changes", {"rules": {"by-rules": guarded}})["generation"]
    writes: list[tuple[str, str, dict[str, Any] | None]] = [
        ("POST", "rollbacks", {"generation": generation}),
        ("PUT", "apps/by-rules/rules", harmless),
        ("PUT", "apps/by-rules/rules", opened),
        ("PUT", "apps/by-rules/rules", large),
        ("DELETE", "apps/by-rules/rules", None),
        ("POST", "changes", {"rules": {"by-rules": harmless}}),
        ("POST", "changes", {"delete": ["rules/by-rules"]}),
        ("PUT", "apps/by-policy", {"policy": None}),
        ("PUT", "policies/lan", harmless),
        ("POST", "changes", {"policies": {"lan": opened}}),
        ("PUT", "plugins", {"plugins": []}),
    ]
    for method, path, body in writes:
        restored = {"apps": {"by-policy": {"policy": "lan"}}, "policies": {"lan": guarded}}
        api.post(f"{V3}/changes", {**restored, "rules": {"by-rules": guarded}})
        if path == "plugins":
            api.put(f"{V3}/plugins", guarded)

        def send(
            flag: str, method: str = method, path: str = path, body: Any = body
        ) -> ApiResponse:
            if method == "POST":
                return api.request(method, f"{V3}/{path}", {**body, flag: True})
            return api.request(method, f"{V3}/{path}?{flag}=true", body)

        assert send("dry_run").body["warnings"][0]["needs_force"], path
        assert api.request(method, f"{V3}/{path}", body).detail("reason") == "needs_force", path
        assert api.get(f"{V3}/apps/by-rules/rules") == guarded
        assert send("force").status in (200, 204), path

    api.put(f"{V3}/policies/lan", guarded)
    assert "may admit more callers" in str(api.put(f"{V3}/policies/lan", wider)["warnings"])
    assert "add --force" in cli("apps set by-policy --policy ''", 1)
    cli("apps set by-policy --policy '' --force --wait")


def test_letting_anyone_spend_a_provider_key_needs_force(api: ApiClient) -> None:
    api.put(f"{V3}/secrets/paid?tenant=default", {"value": "hidden"})
    deployment = {"id": "one", "url": "https://ai.example", "secret": "paid"}
    app = {"catalog": {"models": {"m": [deployment]}}, "protocol": "llm", "callers": ["anyone"]}
    guard = {"plugins": [{"require_caller": {"any": True}}]}
    path = f"{V3}/apps/paid"

    def assert_refused(*responses: ApiResponse) -> None:
        for response in responses:
            assert response.detail("reason") == "needs_force", response.body
            assert "spend a provider's key" in str(response.body)

    for _ in ("new", "public"):
        assert_refused(
            api.request("PUT", path, {**app, "callers": ["anyone", "keys"]}),
            api.request("POST", f"{V3}/changes", {"apps": {"paid": app}}),
        )
        api.put(path, {})
    assert_refused(patch(api, "apps/paid", app))
    api.put(f"{path}?force=true", app)
    api.put(path, {**app, "limit": 5})
    api.put(path, {**app, "callers": ["keys"]})
    generation = api.get(f"{V3}/changes")["changes"][0]["generation"]
    assert_refused(
        patch(api, "apps/paid", {"callers": ["anyone"]}),
        api.request("POST", f"{V3}/rollbacks", {"generation": generation}),
    )
    staged = {"apps": {"paid": {"callers": ["anyone"]}}, "rollout": "canary"}
    assert api.request("POST", f"{V3}/changes", staged).detail("reason") == "would_expose_app"

    api.put(f"{V3}/policies/paying", guard)
    api.put(path, {**app, "callers": ["anyone"], "policy": "paying"})
    harmless = {"plugins": [{"timeout": {"seconds": 5}}]}
    assert_refused(api.request("PUT", f"{V3}/policies/paying", harmless))
    api.put(f"{path}/rules", guard)
    api.put(f"{path}?force=true", app)
    assert_refused(
        api.request("PUT", f"{path}/rules", harmless),
        api.request("DELETE", f"{path}/rules"),
    )


def test_reusing_the_name_of_a_deleted_tenant_needs_force(api: ApiClient, cli: Cli) -> None:
    cli("tenants create reused")
    cli("tenants delete reused")
    assert "inherits the JWTs" in cli("tenants create reused", 1)
    assert "was deleted" in cli("tokens create heir --tenant reused", 1)
    change = api.request("POST", f"{V3}/changes", {"tenants": {"reused": {}}})
    assert change.detail("reason") == "needs_force"
    cli("tenants create reused --force")
    cli("tokens create heir --tenant reused")


@pytest.mark.parametrize("applied", [False, True])
def test_a_recreated_app_returns_to_its_owner(api: ApiClient, applied: bool) -> None:
    """The former owner still has the app's data."""
    path = f"{V3}/apps/ledger"
    cluster = api.get(f"{V3}/discovery/owner?app=ledger")["owner"]
    cases: list[tuple[str, dict[str, object], str | None]] = [
        (cluster, {}, cluster),
        (cluster, {"owner": None}, None),
        (cluster, {"tenant": "stranger"}, None),
        ("any", {}, None),
    ]
    for former, body, expected in cases:
        api.put(path, {"owner": former})
        api.delete(path)
        if applied:
            api.post(f"{V3}/changes", {"apps": {"ledger": body}})
        else:
            api.put(path, body)
        assert api.get(path)["owner"] == expected
        api.delete(path)


def test_losing_a_guard_is_reported_without_a_body(api: ApiClient, cli: Cli) -> None:
    guard = {"ip_filter": {"allow": ["10.0.0.0/8"]}}
    routes = [
        {"name": f"r{number}", "match": [{"prefix": f"/{number}"}], "plugins": [guard]}
        for number in range(200)
    ]
    api.put(f"{V3}/apps/panel", {"exposure": "internal"})
    api.put(f"{V3}/apps/panel/rules", {"routes": routes})
    assert "add --force" in cli("apps rules delete panel", 1)
    output = cli("apps rules delete panel --force")
    assert "warning: requests for route r0 of app panel lose the guard ip_filter" in output
    assert "more not shown" in output
    assert "is no longer internal, so anyone" in cli("apps set panel --exposure auto")


def test_a_deleted_hostname_stays_unknown_until_an_app_claims_it(api: ApiClient, cli: Cli) -> None:
    def explained() -> Any:
        return api.get(f"{V3}/explain?host=db.corp.example")

    cli("apps create catch-all --hostnames '*.corp.example'")
    cli("apps create database --hostnames db.corp.example --callers keys")
    deletion = api.post(f"{V3}/changes", {"delete": ["apps/database"]})
    assert "add it to an app's hostnames" in str(explained()["steps"])
    api.post(f"{V3}/rollbacks", {"generation": deletion["generation"]})
    assert explained()["app_id"] == "database"
    cli("apps delete database")
    assert explained()["app_id"] is None
    for option in ("--hostnames", "--remove-hostnames"):
        cli(f"apps set catch-all {option} db.corp.example")
        assert explained()["app_id"] == "catch-all"


def test_likely_mistakes_get_a_warning(cli: Cli) -> None:
    assert "warning" not in cli("apps create shop")
    assert "warning: anyone can call app shop without a key" in cli("api-keys create --app shop")
    assert "has no app nosuch" in cli("api-keys create --app nosuch")
    assert "did you mean shop?" in cli("apps create shpo --limit 100")
    cli("apps set shop --callers keys")
    assert "warning" not in cli("api-keys create --app shop")


def test_adding_a_person_to_a_policy_is_no_warning(
    cli: Cli, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", piped("a-long-enough-password\n" * 9))
    cli("apps create photos --policy user:ana")
    assert "warning" not in cli("policies set photos --user bo")


def test_inviting_a_host_for_an_app_without_a_url_gets_a_warning(cli: Cli) -> None:
    assert "warning: app My_App gets no URL" in cli("invite host --app My_App")


def test_warnings_reveal_nothing_about_other_tenants(api: ApiClient) -> None:
    token = api.post(f"{V3}/tokens", {"name": "acme", "tenant": "acme"})["token"]
    acme = ApiClient(replace(api.gateway, token=token))
    missing = acme.post(f"{V3}/keys", {"apps": ["payroll"]})["warnings"][0]["message"]
    api.put(f"{V3}/apps/payroll", {"tenant": "rival"})
    assert acme.post(f"{V3}/keys", {"apps": ["payroll"]})["warnings"][0]["message"] == missing
    assert api.put(f"{V3}/apps/payrol?dry_run=true", {})["warnings"]
    assert "warnings" not in acme.put(f"{V3}/apps/payrol", {})
    assert patch(acme, "apps/payroll", {}).status == 404
    assert patch(acme, "apps/payrol", {"tenant": "rival"}).status == 404


def test_a_token_for_one_app_patches_only_that_app(api: ApiClient) -> None:
    api.put(f"{V3}/apps/store", {"tenant": "acme"})
    api.put(f"{V3}/apps/stare", {"tenant": "acme"})
    token = api.post(f"{V3}/tokens", {"name": "one", "tenant": "acme", "apps": ["stare"]})["token"]
    narrow = ApiClient(replace(api.gateway, token=token))
    assert patch(narrow, "apps/stare", {"limit": 5}).status == 200
    assert patch(narrow, "apps/store", {}).status == 403


def test_a_terminal_asks_before_domains_are_deleted(
    api: ApiClient, cli: Cli, monkeypatch: pytest.MonkeyPatch
) -> None:
    api.put(f"{V3}/apps/sites", {})
    api.put(f"{V3}/apps/sites/domains/www.customer.com", {})
    assert "add --force" in cli("apps delete sites", 1)
    for stream in (sys.stdin, sys.stderr):
        monkeypatch.setattr(stream, "isatty", lambda: True)
    monkeypatch.setattr("smartgw.client.terminal.DEVICE", "/dev/no-terminal/tty")
    monkeypatch.setattr(sys.stdin, "readline", iter(("\n", "y\n")).__next__)
    assert "Continue?" in cli("apps delete sites", 1)
    assert cli("apps delete sites").count("www.customer.com") == 1
    assert api.request("GET", f"{V3}/apps/sites").status == 404


def test_apps_set_changes_only_what_it_names(api: ApiClient, cli: Cli) -> None:
    cli("apps create chat --protocol llm --budget caller=20 day=100 --hostnames a.example")
    cli("apps set chat --labels a=1 --labels b=2")
    cli("models set chat --llm-weights output=4")
    assert "budget.caller: 20 -> 30" in cli("apps set chat --budget caller=30")
    cli("apps set chat --hostnames b.example --labels c=3 --remove-labels a")
    cli("models set chat --llm-weights input=2")
    app = api.get(f"{V3}/apps/chat")
    assert (app["budget"]["day"], app["hostnames"]) == (100, ["a.example", "b.example"])
    assert (app["labels"], app["llm"]["weights"]["output"]) == ({"b": "2", "c": "3"}, 4)
    output = cli("apps set chat --remove-hostnames a.example --remove-budget caller")
    assert 'hostnames: - "a.example"' in output
    assert "budget.caller: 30 -> null" in output
    assert "does not contain" in cli("apps set chat --remove-hostnames a.example", 1)
    cli("apps set chat --callers keys")
    cli("apps set chat --remove-callers keys", 1)
    assert api.get(f"{V3}/apps/chat")["callers"] == ["keys"]


def test_models_set_keeps_other_prices_and_the_default(api: ApiClient, cli: Cli) -> None:
    output = cli(
        "models create hub big one=gpu --callers anyone --default yes --price input=1 output=2"
    )
    assert "anyone can call catalog hub" in output
    cli("models create hub small one=gpu --default no")
    cli("models set hub big --price output=3")
    app = api.get(f"{V3}/apps/hub")
    assert (app["catalog"]["default"], app["llm"]["prices"]["big"]["input"]) == ("big", 1)


def test_a_new_catalog_requires_keys_and_warns_only_about_risks(api: ApiClient, cli: Cli) -> None:
    assert "warning" not in cli("models create private-hub m one=new-gpu").lower()
    assert api.get(f"{V3}/apps/private-hub")["callers"] == ["keys"]

    cli("tenants create lender")
    cli("apps create lent-gpu --tenant lender")
    output = cli("models create private-hub other one=lent-gpu")
    assert "lent-gpu is internal" in output
    assert "share its prompt cache" in output

    catalog = {"models": {"m": [{"id": "one", "url": "https://ai.example"}]}}
    change = {"apps": {"open-hub": {"catalog": catalog, "callers": ["anyone"]}}, "dry_run": True}
    assert "anyone can call" in str(api.post(f"{V3}/changes", change)["warnings"])


def test_other_set_commands_edit_lists(api: ApiClient, cli: Cli) -> None:
    cli("tenants create beta --networks 10.1.0.0/16,10.2.0.0/16 --apps 3")
    assert "apps: 3 -> 4" in cli("tenants set beta --remove-networks 10.1.0.0/16 --apps 4")
    assert api.get(f"{V3}/tenants/beta")["networks"] == ["10.2.0.0/16"]
    key = api.post(f"{V3}/keys", {"apps": ["a", "b"], "budget": {"caller": 1, "day": 2}})
    cli(f"api-keys set {key['id']} --app c --remove-app a --day none")
    key = api.get(f"{V3}/keys/{key['id']}")
    assert (key["apps"], key["budget"]) == (["b", "c"], {"caller": 1, "day": None, "month": None})
    assert f'-> ["{DOMAIN}", "b.test"]' in cli("config set base_domains+=B.Test.")
    assert "apps lose their hostnames under b.test" in cli("config set base_domains-=b.test")
    assert "does not contain" in cli("config set base_domains-=b.test", 1)


def test_removing_a_base_domain_names_the_custom_domains(cli: Cli) -> None:
    cli("apps create storefront")
    for domain in ("kept.example.org", "released.example.org"):
        cli(f"domains create {domain} --app storefront --no-wait")
    cli("domains delete released.example.org")
    assert "custom domains" not in cli("config set base_domains+=old.test")
    output = cli("config set base_domains-=old.test")
    assert "keep *.old.test in DNS" in output
    assert "kept.example.org" in output
    assert "released.example.org" not in output


def test_an_update_starts_over_after_a_concurrent_write(api: ApiClient) -> None:
    path = f"{V3}/apps/raced"

    def change(before: Mapping[str, Any]) -> dict[str, Any]:
        if not before.get("limit"):
            api.put(path, {"limit": 7} if before else {})
        return {"sticky": "cookie"}

    app = api.result(api.update(path, change, create=True))
    assert (app["limit"], app["sticky"]) == (7, "cookie")


def test_the_body_of_a_get_can_be_sent_back(api: ApiClient) -> None:
    api.put(f"{V3}/apps/echo", {"protocol": "llm", "budget": {"app": None}})
    api.put(f"{V3}/tenants/echo", {"apps": 3})
    key = api.post(f"{V3}/keys", {"apps": ["*"], "budget": {"day": 5}})
    for path in ("apps/echo", "tenants/echo", f"keys/{key['id']}"):
        body = api.get(f"{V3}/{path}")
        assert api.put(f"{V3}/{path}", body) == body == patch(api, path, {}).body
        assert api.request("PUT", f"{V3}/{path}", body | {"limt": 1}).status == 400
    domain = f"{V3}/apps/echo/domains/echo.customer.com"
    api.put(domain, {"mapped": False})
    assert api.put(domain, api.get(domain))["mapped"] is False
    assert api.request("PUT", f"{V3}/apps/echo", {"internal": True}).status == 400


def test_concurrent_patches_keep_all_other_fields(api: ApiClient) -> None:
    first = api.put(f"{V3}/apps/busy", {"callers": ["keys"], "labels": {"old": "x"}})
    bodies = [{"labels": {f"n{number}": "x", "old": None}} for number in range(16)]
    with ThreadPoolExecutor(8) as pool:
        assert {*pool.map(lambda body: patch(api, "apps/busy", body).status, bodies)} == {200}
    app = api.get(f"{V3}/apps/busy")
    assert (len(app["labels"]), app["callers"]) == (16, ["keys"])
    assert patch(api, "apps/busy", {"limit": 1}, f'"{first["etag"]}"').status == 412
    assert patch(api, "apps/busy", {"limt": None}).status == 400
    assert patch(api, "apps/absent", {}).status == 404
