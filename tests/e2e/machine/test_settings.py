"""Shared settings, on machines that `smartgw init` and `smartgw join` set up."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from smartgw.client.client import ApiClient, ApiEndpoint, ApiResponse
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine

PATH = "/api/v3/settings"
RULES = {"plugins": [{"respond": {"status": 200, "body": "hello"}}]}


def serve_shop(machine: InstalledMachine, *options: str) -> None:
    machine.init(*options)
    config(machine, "set", "certs.redirect=false")
    machine.api.post("/api/v3/changes", {"apps": {"shop": {}}, "rules": {"shop": RULES}})


def config(machine: InstalledMachine, *args: str) -> str:
    code, output, errors = machine.run("config", *args)
    assert code == 0, output + errors
    return output


def change(api: ApiClient, values: dict[str, Any]) -> ApiResponse:
    return api.request("PATCH", PATH, {"settings": values})


def stored(machine: InstalledMachine) -> dict[str, Any]:
    settings = machine.api.get(PATH)["settings"]
    return {item["key"]: item["value"] for item in settings if item["source"] == "shared"}


def rate_limit(machine: InstalledMachine, domain: str = DOMAIN) -> str | None:
    """Return the quota and window with which the app is served, or None if it is not served."""
    with closing(HTTPConnection(machine.address, machine.ports.http, timeout=30)) as connection:
        try:
            connection.request("GET", "/", headers={"Host": f"shop.{domain}"})
            response = connection.getresponse()
        except OSError:
            return None
        policy = response.getheader("RateLimit-Policy", "")
        return policy.partition(";")[2] if response.status == 200 else None


def client_with_token(machine: InstalledMachine, name: str, *options: str) -> ApiClient:
    permissions = [f"--permission={right}" for right in ("read", "write", "rollout")]
    code, output, errors = machine.run("tokens", "create", name, "--json", *permissions, *options)
    assert code == 0, errors
    token = json.loads(output)["token"]
    return ApiClient(ApiEndpoint(f"127.0.0.1:{machine.ports.internal}", token))


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InstalledMachine]:
    with InstalledMachine(tmp_path_factory.mktemp("m")) as machine:
        serve_shop(machine, "--workers", "2")
        yield machine


@pytest.fixture
def machine(installed: InstalledMachine) -> Iterator[InstalledMachine]:
    before = stored(installed)
    yield installed
    assert change(installed.api, dict.fromkeys(stored(installed)) | before).status == 200


@pytest.mark.slow
def test_settings_reach_a_later_gateway_and_survive_without_nats(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    folder = tmp_path_factory.mktemp("m")
    with (
        InstalledMachine(folder) as first,
        InstalledMachine(folder, "gw-2", address="127.0.0.2") as second,
    ):
        serve_shop(first)
        assert rate_limit(first) == "q=6000;w=60"
        review = ("rollouts.require_rollout=rules", "rollouts.approvals=1")
        output = config(first, "set", "rate_limits.requests=700", *review)
        assert "rate_limits.requests: 6000 -> 700" in output

        second.set_up("join", first.invite())
        wait_until(lambda: rate_limit(second) is not None)
        assert rate_limit(second) == "q=700;w=60"
        unreviewed = second.api.request("PUT", "/api/v3/apps/shop/rules", {"plugins": []})
        assert unreviewed.status == 409
        assert "rollout" in unreviewed.error

        config(second, "set", f"base_domains={DOMAIN},other.test", "rate_limits.requests=800")
        wait_until(lambda: rate_limit(first, "other.test") == "q=800;w=60")
        assert rate_limit(second, "other.test") == "q=800;w=60"

        values = {"timeouts.keepalive": 70, "limits.headers": 90, "plugins.timeout": 1}
        with ThreadPoolExecutor() as pool:
            writes = ({key: value} for key, value in values.items())
            responses = list(pool.map(change, (first.api, second.api, first.api), writes))
        assert [response.status for response in responses] == [200, 200, 200]
        wait_until(lambda: stored(second).items() >= values.items())

        second.stop()
        first.stop()
        second.start()
        wait_until(lambda: rate_limit(second, "other.test") is not None)
        assert rate_limit(second, "other.test") == "q=800;w=60"
        assert not second.api.get("/api/v3/membership")["live"]

        first.init()
        assert stored(first)["rate_limits.requests"] == 800


def test_workers_apply_a_change(machine: InstalledMachine) -> None:
    output = config(machine, "set", "rate_limits.requests=900", "rate_limits.window=30", "--wait")
    assert "Applied on 1/1" in output
    assert {rate_limit(machine) for _ in range(10)} == {"q=900;w=30"}
    assert "window: 60.0 (default) -> 30" in output
    assert "900 -> 600 (default)" in config(machine, "unset", "rate_limits", "--wait")
    assert {rate_limit(machine) for _ in range(10)} == {"q=600;w=60"}
    assert "600  (default)" in config(machine, "show", "rate_limits.requests")


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"rate_limits.requests": 0}, "0 is not greater than 0"),
        ({"rate_limit.requests": 5}, "did you mean rate_limits.requests?"),
        ({"listen.http": ["0.0.0.0:80"]}, "smartgw.toml"),
        ({"tunnels.verifier_token": "hunter2"}, "must refer to a secret"),
        ({"tunnels.verifier_token": "secret:none"}, "smartgw secrets create none --platform"),
        ({"rate_limit.requests": None}, "did you mean rate_limits.requests?"),
        ({"rate_limits": None}, "is a table"),
        ({"hostnames": [f"api.{DOMAIN}", f"shop.{DOMAIN}"]}, "away from app shop"),
        ({"hostnames": []}, f"api.{DOMAIN} in hostnames"),
        ({"base_domains": ["other.test"]}, f"base_domains+=NEW base_domains-={DOMAIN}"),
        ({"base_domains": None}, f"keep {DOMAIN}"),
        ({"acme.directories": ["letsencrpyt"]}, "is not a known CA"),
        ({"acme.directories": ["https://ann:hunter2@ca.test/"]}, "a username or password"),
    ],
)
def test_invalid_value_changes_nothing(
    machine: InstalledMachine, values: dict[str, Any], message: str
) -> None:
    before = stored(machine)
    body = {"settings": {"timeouts.keepalive": 5, **values}}
    for method, path in (("PATCH", PATH), ("POST", "/api/v3/changes")):
        response = machine.api.request(method, path, body)
        assert message in response.error
        assert "hunter2" not in response.error
    assert stored(machine) == before


def test_the_api_cannot_take_a_hostname_from_a_named_listener(machine: InstalledMachine) -> None:
    machine.api.put("/api/v3/apps/lan", {"listener": "lan", "hostnames": ["lan.test"]})
    values = {"hostnames": [f"api.{DOMAIN}", "lan.test"]}
    assert "away from app lan" in change(machine.api, values).error


@pytest.mark.parametrize("hostname", ["wiki.test", "www.wiki.test", "*.wiki.test"])
def test_a_new_base_domain_cannot_cover_an_apps_hostname(
    machine: InstalledMachine, hostname: str
) -> None:
    machine.api.put("/api/v3/apps/wiki", {"hostnames": [hostname]})
    values = {"base_domains": [DOMAIN, "wiki.test"]}
    assert "away from app wiki" in change(machine.api, values).error
    machine.api.post("/api/v3/changes", {"settings": values, "apps": {"wiki": {}}})
    assert stored(machine).items() >= values.items()


def test_removing_a_base_domain_prints_a_warning(machine: InstalledMachine) -> None:
    assert "warning" not in machine.run("config", "set", f"base_domains={DOMAIN},other.test")[2]
    _, _, errors = machine.run("config", "set", f"base_domains={DOMAIN}")
    assert "apps lose their hostnames under other.test" in errors


def test_apply_prune_and_rollback(machine: InstalledMachine, tmp_path: Path) -> None:
    before = stored(machine)
    export = tmp_path / "export.json"
    export.write_text(config(machine, "show", "--export"))
    assert "nothing to change" in machine.run("diff", str(export))[1]
    file = tmp_path / "site.toml"
    file.write_text('manager = "site"\n[apps.blog]\n[settings.timeouts]\nkeepalive = 5\n')
    assert "timeouts.keepalive: 5" in machine.run("diff", str(file))[1]
    generation = json.loads(machine.run("apply", str(file), "--json")[1])["generation"]
    file.write_text('manager = "site"\n[apps.blog]\n')
    assert machine.run("apply", str(file), "--prune")[0] == 0
    assert stored(machine) == before | {"timeouts.keepalive": 5}
    assert "timeouts.keepalive" in machine.run("rollback", str(generation))[1]
    assert stored(machine) == before
    config(machine, "set", "limits.headers=90")
    assert "limits.headers" in machine.run("history")[1]


def test_only_an_admin_changes_settings_and_their_secrets(machine: InstalledMachine) -> None:
    secret = "/api/v3/secrets/verifier?platform=true"
    machine.api.put(secret, {"value": "hunter2"})
    written = change(machine.api, {"tunnels.verifier_token": "secret:verifier"}).body
    before = stored(machine)
    body = {"settings": {"rate_limits.requests": 1}}
    writer = client_with_token(machine, "writer")
    tenant = client_with_token(machine, "tenant", "--tenant=acme")
    requests: list[tuple[str, str, Any]] = [
        ("PATCH", PATH, body),
        ("POST", "/api/v3/changes", body),
        ("POST", "/api/v3/changes", {**body, "rollout": {"strategy": "immediate"}}),
        ("POST", "/api/v3/changes", {"delete": ["settings"]}),
        ("POST", "/api/v3/rollbacks", {"generation": written["generation"]}),
        ("PUT", secret, {"value": "other"}),
        ("PUT", secret, {"value": "hunter2"}),
        ("DELETE", secret, None),
    ]
    for request in requests:
        assert writer.request(*request).status == 403, request
        assert tenant.request(*request).status in (403, 404), request
    leak = {"plugins": [{"headers": {"request": {"set": {"X-Leak": "secret:verifier"}}}}]}
    assert "cannot share secret" in writer.request("POST", "/api/v3/changes", leak).error
    assert machine.api.request("DELETE", secret).status == 409
    assert "hunter2" not in json.dumps(writer.get(PATH))
    assert writer.post("/api/v3/changes", {**body, "dry_run": True})["changed"]
    assert tenant.request("POST", "/api/v3/changes", {**body, "dry_run": True}).status in (403, 404)
    assert tenant.request("GET", PATH).status in (403, 404)
    assert stored(machine) == before


def test_local_operator_repairs_unusable_limits(machine: InstalledMachine) -> None:
    values = {
        "rate_limits.service_requests": 1,
        "rate_limits.api_requests": 1,
        "limits.headers": 1,
        "timeouts.request_headers": 0.001,
        "timeouts.keepalive": 0.001,
        "auth.control_on_hostnames": False,
        "rollouts.approvals": 10,
    }
    assert change(machine.api, values).status == 200
    wait_until(lambda: rate_limit(machine) is None)
    config(machine, "unset", *values, "--wait")
    assert rate_limit(machine) == "q=6000;w=60"
