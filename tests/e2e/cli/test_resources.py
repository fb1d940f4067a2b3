"""The commands that manage resources, against a real gateway."""

import json
import shlex
from collections.abc import Callable, Iterator
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

import pytest

from smartgw.cli.main import main
from tests.support.cli.stdin import piped
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine

Cli = Callable[..., str]


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InstalledMachine]:
    with InstalledMachine(tmp_path_factory.mktemp("resources")) as machine:
        machine.init()
        yield machine


@pytest.fixture
def cli(
    machine: InstalledMachine, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Cli:
    def run(command: str, code: int = 0, stdin: str = "value") -> str:
        monkeypatch.setattr("sys.stdin", piped(stdin))
        capsys.readouterr()
        status = main([*shlex.split(command), "--endpoint", machine.api.gateway.address])
        out, err = capsys.readouterr()
        assert status == code, err
        return " ".join((err if code else out).split())

    return run


@pytest.mark.parametrize(
    ("resource", "name", "options", "end"),
    [
        ("apps", "fresh", "--timeout 2m", "delete fresh"),
        ("tenants", "fresh", "--apps 0", "delete fresh"),
        ("secrets", "fresh", "--platform", "delete fresh --platform"),
        ("tokens", "fresh", "--expires 30d", "revoke fresh"),
        ("zones", "fresh.example", "-n ns.example.net", "delete fresh.example --all"),
        ("models", "hub", "big one=gpu", "delete hub big"),
    ],
)
def test_create_list_show_and_delete(
    cli: Cli, resource: str, name: str, options: str, end: str
) -> None:
    cli(f"{resource} create {name} {options}")
    assert "already exists" in cli(f"{resource} create {name} {options}", 1)
    wait_until(lambda: name in cli(resource))
    assert name in cli(f"{resource} show {name}")
    cli(f"{resource} {end}")
    wait_until(lambda: name not in cli(resource))


@pytest.mark.parametrize(
    ("resource", "options"),
    [
        ("apps", "--limit 5"),
        ("api-keys", "--app a"),
        ("budgets", "--day 5"),
        ("models", "big one=gpu"),
        ("policies", "--user anna"),
        ("secrets", ""),
        ("tenants", "--apps 5"),
    ],
)
def test_set_does_not_create_a_mistyped_name(cli: Cli, resource: str, options: str) -> None:
    name, typo = f"{resource}-right", f"{resource}-rihgt"
    cli(f"{resource} create {name} {options}")
    assert f"did you mean {name}?" in cli(f"{resource} set {typo} {options}", 1)
    cli(f"{resource} show {typo}" if resource != "tenants" else f"tenants delete {typo}", 1)
    cli(f"{resource} set {name} {options}")


def test_set_points_to_the_resource_that_was_meant(cli: Cli) -> None:
    cli("apps create ledger --tenant finance")
    cli("api-keys create auditor --app ledger")
    assert "smartgw apps set ledger --budget" in cli("budgets set ledger --day 100", 1)
    assert "smartgw api-keys set auditor" in cli("budgets set auditor --day 100", 1)
    assert "did you mean finance?" in cli("apps set ledger --tenant finanse", 1)
    for command in (
        "apps create a",
        "api-keys create --app a",
        "secrets create a",
        "tokens create a",
    ):
        assert "did you mean finance?" in cli(f"{command} --tenant finanse", 1)
    cli("apps create ledger-2 --tenant finance2")
    assert "not an LLM app" in cli("models create ledger big one=gpu", 1)
    assert "has no model" in cli("models set ledger big one=gpu", 1)
    assert "not exist" in cli("zones set-nameservers missing.example -n ns.example.net", 1)


def test_lists_grow_until_an_item_is_removed(cli: Cli) -> None:
    def callers(options: str) -> object:
        return json.loads(cli(f"apps set lists {options} --json"))["callers"]

    cli("apps create lists")
    assert callers("--callers keys") == ["keys"]
    assert callers("--callers sessions") == ["keys", "sessions"]
    assert callers("--remove-callers keys") == ["sessions"]
    assert callers("--callers anyone") == ["anyone"]
    cli("api-keys create lister --app a")
    key = json.loads(cli("api-keys set lister --app b --scope 'GET /*' --model big --json"))
    assert (key["apps"], key["scopes"], key["models"]) == (["a", "b"], ["GET /*"], ["big"])
    assert "allows these apps: a, b." in cli("api-keys set lister --app a")
    assert "did you mean big?" in cli("api-keys set lister --remove-model bgi", 1)
    assert "would be empty" in cli("api-keys set lister --remove-model big", 1)


def test_deployments_are_merged_by_id(cli: Cli) -> None:
    def deployments(arguments: str) -> dict[str, Any]:
        catalog = json.loads(cli(f"models set merged qwen {arguments} --json"))
        return {deployment["id"]: deployment for deployment in catalog["models"]["qwen"]}

    cli("secrets create provider")
    cli("models create merged qwen gpu=qwen-gpu")
    assert [*deployments("spare=https://a.example,secret=provider,priority=1")] == ["gpu", "spare"]
    spare = deployments("spare=https://a.example/:2")["spare"]
    assert (spare["weight"], spare["priority"], spare["secret"]) == (2, 1, "provider")
    assert not deployments("spare=https://b.example")["spare"].get("secret")
    assert [*deployments("--remove-deployments gpu")] == ["spare"]
    with pytest.raises(SystemExit, match="2"):
        cli("models set merged qwen gpu=qwen-gpu:10%")
    assert "needs a deployment" in cli("models set merged qwen --remove-deployments spare", 1)
    assert "did you mean qwen?" in cli("models set merged qwne gpu=qwen-gpu", 1)


def test_an_invited_app_can_switch_to_another_password_policy(cli: Cli) -> None:
    cli("invite host --app invited --policy user:anna")
    cli("policies create successor --user bo")
    assert '"invited" -> "successor"' in cli("apps set invited --policy successor")


@pytest.mark.parametrize(
    "command",
    [
        "tokens create piped",
        "api-keys create --app piped",
        "webhooks create https://backend.example.net/hooks",
    ],
)
def test_only_the_secret_goes_to_stdout(cli: Cli, command: str) -> None:
    assert len(cli(command).split()) == 1


def test_a_deleted_domain_is_not_listed(cli: Cli) -> None:
    cli("apps create sites")
    cli("domains create kept.example.org gone.example.org --app sites --no-wait")
    cli("domains delete gone.example.org")
    for command in ("domains list", "domains list --json"):
        assert "kept.example.org" in cli(command)
        assert "gone.example.org" not in cli(command)


def test_name_servers_can_be_replaced(cli: Cli) -> None:
    cli("zones create moved.example -n old.example.net")
    assert "new.example.net" in cli("zones set-nameservers moved.example -n new.example.net")


def test_keys_are_selected_by_name(cli: Cli) -> None:
    def create(name: str) -> str:
        return str(json.loads(cli(f"api-keys create {name} --app a --expires 30d --json"))["id"])

    first, second = create("alice"), create("alice")
    error = cli("api-keys revoke alice", 1)
    assert first in error
    assert second in error
    impostor = create(first)
    cli(f"api-keys revoke {first}")
    assert "revoked" not in cli(f"api-keys show {impostor}")
    assert second in cli("api-keys rotate alice --overlap 1h")
    cli("api-keys set alice --name bob --expires never --day 5")
    assert "expires never" in cli("api-keys show bob")
    cli("api-keys set bob --day none")
    cli("api-keys revoke bob")
    assert "revoked" in cli(f"api-keys show {second}")
    assert "not found" in cli("api-keys revoke carol", 1)


def test_an_api_token_cannot_hide_a_join_token(cli: Cli) -> None:
    join_id = json.loads(cli("invite host --app joined --expires 1h --json"))["token_id"]
    api_id = json.loads(cli(f"tokens create {join_id} --json"))["id"]
    assert api_id in cli(f"tokens revoke {join_id}", 1)
    assert "used 0/1" in cli(f"tokens show {join_id} --kind join")
    cli(f"tokens revoke {api_id}")
    cli(f"tokens revoke {join_id}")
    assert join_id not in cli("tokens")


def test_tenants_without_a_record_are_listed(cli: Cli) -> None:
    cli("apps create owned --tenant with-app")
    token = cli("tokens create theirs --tenant with-token")
    assert {"with-app", "with-token"} <= set(cli("tenants").split())
    assert "with-app" not in cli(f"tenants --token {token}")


def test_show_leads_with_url_health_and_protection(cli: Cli) -> None:
    cli("apps create shop --wait")
    wait_until(lambda: cli("apps show shop").startswith(f"url https://shop.{DOMAIN}"))
    assert "Start its host, or add one: smartgw invite host" in cli("apps show shop")
    assert "access public" in cli("apps show shop")
    cli("apps set shop --callers keys")
    assert "callers keys" in cli("apps show shop")
    assert " private " in cli("apps")
    cli("api-keys create shopper --app shop")
    wait_until(lambda: "is allowed to call" in cli(f"explain shop.{DOMAIN} --key shopper"))


def test_a_failed_request_is_found_by_url_and_by_id(cli: Cli, machine: InstalledMachine) -> None:
    cli("apps create broken --plain-http yes --wait")
    url = f"https://broken.{DOMAIN}/cart"

    def failures() -> list[str]:
        with closing(HTTPConnection("127.0.0.1", machine.ports.http, timeout=30)) as client:
            client.request("GET", "/cart", headers={"Host": f"broken.{DOMAIN}"})
            client.getresponse().read()
        found = json.loads(cli(f"explain {url} --json"))["failed_requests"]
        return [request["request_id"] for request in found if request["reason"] == "no_upstream"]

    wait_until(failures)
    request_id = failures()[0]
    assert "REQUEST ID" in cli(f"explain {url}")
    assert "503 no_upstream" in cli(f"explain {request_id}")


def test_explain_respects_ip_filter(cli: Cli) -> None:
    cli("apps create office")
    rules = {"plugins": [{"ip_filter": {"allow": ["192.0.2.0/24"]}}]}
    cli("apps rules set office -", stdin=json.dumps(rules))
    wait_until(lambda: "403 ip_denied" in cli(f"explain office.{DOMAIN} --client 203.0.113.7"))
    wait_until(lambda: "503 no_upstream" in cli(f"explain office.{DOMAIN} --client 192.0.2.7"))
    assert "access partly public: The networks that ip_filter" in cli("apps show office")
