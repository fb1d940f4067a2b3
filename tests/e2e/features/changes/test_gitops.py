"""Files as the source of truth: managers, pruning, domains, zones and tenants."""

import json
import re
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli.main import main
from tests.support.api import issuer as issuing
from tests.support.gateways.config_changes import fetch_text, respond_with
from tests.support.gateways.gateway import wait_until
from tests.support.gateways.tenant_gateways import Platform, run_platform

Run = Callable[..., str]
ZONE = """\
$TTL 300
@ SOA ns.example.net. admin.example.net. 1 3600 600 86400 60
@ NS ns.example.net.
www A 192.0.2.1
"""


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    # Domain checks go to a closed port, so no claim is ever verified.
    with run_platform(domains={"resolvers": ["127.0.0.1:9"]}) as instance:
        yield instance


@pytest.fixture
def run(
    platform: Platform,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> Run:
    """Runs a command in the test's directory, checks its exit code, and returns its output."""
    monkeypatch.chdir(tmp_path)

    def smartgw(line: str, *, code: int = 0) -> str:
        exit_code = main(
            [*shlex.split(line), "--endpoint", platform.url, "--token", issuing.token()]
        )
        output = "".join(capsys.readouterr())
        assert exit_code == code, output
        return output

    return smartgw


def write(name: str, **document: object) -> None:
    path = Path(name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(document))


def apply(platform: Platform, token: str = "", **change: object) -> Any:
    return platform.call_ok("POST", "changes", change, token)


def roll_back(platform: Platform, change: Any, token: str = "") -> Any:
    return platform.call_ok("POST", "rollbacks", {"generation": change["generation"]}, token)


def actions(applied: Any) -> dict[str, str]:
    return {entry["record"]: entry["action"] for entry in applied["changed"]}


def managed(platform: Platform, manager: str, token: str = "") -> list[str]:
    """Return the names of a manager's records."""
    return list(apply(platform, token, manager=manager, dry_run=True)["orphaned"])


@pytest.mark.smoke
def test_pruning_undoes_a_reverted_commit(platform: Platform, run: Run) -> None:
    """Removing a file removes its records, and no others."""
    write("site/shop.json", manager="site", apps={"shop": {}})
    run("apply site")
    platform.call_ok("PUT", "apps/manual", {})
    write("other/blog.json", apps={"blog": {}})
    run("apply other")
    write("site/rules.json", rules={"shop": respond_with("broken")})
    run("apply site --wait")
    assert fetch_text(platform.gateway, "shop") == "broken"

    Path("site/rules.json").unlink()
    assert "? rules/shop\n" in run("diff site --exit-code", code=1)
    assert "add --prune" in run("apply site")
    assert "- rules/shop\n" in run("diff site --prune")
    assert fetch_text(platform.gateway, "shop") == "broken"
    output = run("apply site --prune --wait")
    assert re.findall(r"^[-+~?] .*", output, re.MULTILINE) == ["- rules/shop"]
    assert fetch_text(platform.gateway, "shop") != "broken"
    assert run("diff site --exit-code") == "nothing to change: 1 record up to date\n"
    for app in ("manual", "blog"):
        platform.call_ok("GET", f"apps/{app}")

    run("rollback " + re.findall(r"generation (\d+)", output)[0])
    assert managed(platform, "site") == ["apps/shop", "rules/shop"]


@pytest.mark.smoke
def test_wrong_input_prunes_nothing(platform: Platform, run: Run) -> None:
    """An empty, unrelated or much smaller input needs --force."""
    write("many/first.json", apps={"many-0": {}})
    write("many/rest.json", apps={f"many-{number}": {} for number in range(1, 12)})
    run("apply many --manager many")
    write("empty.json")
    write("unrelated.json", apps={"unrelated": {}})
    for name in ("empty.json", "unrelated.json", "many/first.json"):
        assert "--force" in run(f"apply {name} --manager many --prune", code=1)
    run("apply mnay --manager many --prune", code=1)
    assert len(managed(platform, "many")) == 12
    output = run("apply many/first.json --manager first --prune")
    assert 'takes over from manager "many": apps/many-0' in output
    assert len(managed(platform, "many")) == 11
    run("apply empty.json --manager many --prune --force")
    assert platform.call("GET", "apps/many-1").status == 404
    platform.call_ok("GET", "apps/many-0")
    assert platform.call("POST", "changes", {"prune": True}).status == 400


def test_repositories_with_the_same_directory_name_do_not_prune_each_other(
    platform: Platform, run: Run
) -> None:
    """Repositories do not prune each other, even if a manager is named after the directory."""
    write("east/deploy/apps.json", apps={"east": {}})
    write("west/deploy/apps.json", apps={"west": {}})
    run("apply east/deploy")
    assert "? apps/east\n" in run("apply west/deploy")
    for command in ("diff", "apply"):
        assert "explicit manager" in run(f"{command} west/deploy --prune --force", code=1)
    run("apply west/deploy --manager deploy --prune --force")
    platform.call_ok("GET", "apps/east")
    assert managed(platform, "path:deploy") == ["apps/east"]


def test_a_record_recreated_by_hand_is_not_managed(platform: Platform) -> None:
    """An edit keeps the manager, but a new record under the same name has none."""
    apps: dict[str, Any] = {"edited": {}, "put": {}, "posted": {}, "restored": {}}
    apply(platform, manager="hand", apps=apps, rules={"edited": respond_with("a")})
    platform.call_ok("PUT", "apps/edited", {"limit": 5})
    for path in ("apps/put", "apps/posted", "apps/edited/rules"):
        platform.call_ok("DELETE", path)
    platform.call_ok("PUT", "apps/put", {})
    platform.call_ok("PUT", "apps/edited/rules", respond_with("a"))
    apply(platform, apps={"posted": {}})
    roll_back(platform, platform.call_ok("DELETE", "apps/restored?wait=30"))
    assert managed(platform, "hand") == ["apps/edited", "apps/restored"]


def test_a_rollback_restores_the_managers(platform: Platform) -> None:
    """A rollback undoes adoptions and takeovers, but not assignments by later changes."""
    platform.call_ok("PUT", "apps/adopted", {})
    apply(platform, manager="one", apps={"taken": {}})
    change = apply(platform, manager="two", apps={"adopted": {}, "taken": {}, "added": {}})
    apply(platform, manager="two", apps={"later": {}})
    assert managed(platform, "one") == []
    assert actions(roll_back(platform, change)) == {"apps/added": "delete"}
    assert managed(platform, "one") == ["apps/taken"]
    assert managed(platform, "two") == ["apps/later"]


def test_maximum_size_change_still_records_its_manager(platform: Platform) -> None:
    """The inventory does not count toward the limit of 1,000 records."""
    tenants: dict[str, Any] = {f"full-{number}": {} for number in range(1000)}
    applied = platform.call_ok("POST", "changes?wait=60", {"manager": "full", "tenants": tenants})
    assert len(managed(platform, "full")) == 1000
    undo = {"generation": applied["generation"], "dry_run": True}
    assert len(platform.call_ok("POST", "rollbacks", undo)["changed"]) == 1000


def test_rollouts_keep_the_managers(platform: Platform) -> None:
    """A record stays managed after an aborted prune, and a rolled-out record becomes managed."""

    def finish(applied: Any, action: str, state: str) -> None:
        path = f"rollouts/{applied['rollout']['id']}"
        platform.call_ok("POST", f"{path}/{action}")
        wait_until(lambda: platform.call_ok("GET", path)["state"] == state, 60)

    token = issuing.token(tenants=["roller"])
    base: dict[str, Any] = {"manager": "waves", "apps": {"waved": {}}}
    apply(platform, token, **base)
    added = apply(platform, token, **base, rules={"waved": respond_with("a")}, rollout="immediate")
    finish(added, "start", "complete")
    finish(apply(platform, token, **base, prune=True, rollout="canary"), "abort", "rolled_back")
    assert managed(platform, "waves", token) == ["apps/waved", "rules/waved"]
    finish(apply(platform, token, **base, prune=True, rollout="immediate"), "start", "complete")
    assert managed(platform, "waves", token) == ["apps/waved"]
    early = {"apps": {"soon": {}}, "domains": {"soon.example.org": {"app": "soon"}}}
    assert platform.call("POST", "changes", {**early, "rollout": "canary"}).status == 400


def test_a_staged_rollout_on_one_gateway_waits_for_requests(platform: Platform) -> None:
    apply(platform, apps={"staged": {}})
    strategy = {"strategy": "staged", "promote_after": 0}
    rollout = apply(platform, rules={"staged": respond_with("new")}, rollout=strategy)["rollout"]
    assert rollout["waves"] == 3
    path = f"rollouts/{rollout['id']}"
    platform.call_ok("POST", f"{path}/start")
    wait_until(lambda: "0 of the 200 requests" in platform.call_ok("GET", path)["reason"], 60)
    platform.call_ok("POST", f"{path}/abort")
    wait_until(lambda: platform.call_ok("GET", path)["state"] == "rolled_back", 60)


def test_pruning_a_zone_needs_force(platform: Platform, run: Run) -> None:
    """A rollback cannot restore a zone, so a missing file must not delete it."""
    write("dns/keep.json", manager="dns", apps={"beside-zone": {}})
    write("dns/zone.json", zones={"pruned.example": {"text": ZONE}})
    run("apply dns")
    Path("dns/zone.json").unlink()
    assert "zones/pruned.example is deleted" in run("apply dns --prune", code=1)
    assert platform.call("GET", "dns/zones/pruned.example").status == 200
    run("apply dns --prune --force")
    assert platform.call("GET", "dns/zones/pruned.example").status == 404


def test_apply_manages_domains_zones_and_tenants(platform: Platform, run: Run) -> None:
    """Each kind is created, diffed, skipped when unchanged, and pruned."""
    write("all/keep.json", manager="all", apps={"kept": {}})
    write(
        "all/more.json",
        tenants={"acme": {"apps": 1}},
        apps={"store": {"tenant": "acme"}},
        domains={"WWW.example.org": {"app": "store"}},
        zones={"example.org": {"file": "example.org.zone"}},
    )
    Path("all/example.org.zone").write_text(ZONE)
    assert "192.0.2.1" in run("diff all")
    assert platform.call("GET", "dns/zones/example.org").status == 404
    assert "smartgw domains show www.example.org" in run("apply all")
    domain = platform.call_ok("GET", "apps/store/domains/www.example.org")
    assert domain["state"] == "pending"
    platform.call_ok("PUT", "tenants/acme", {"apps": 1, "suspended": True})
    assert run("apply all") == "nothing to change: 5 records up to date\n"
    assert (
        platform.call_ok("GET", "apps/store/domains/www.example.org")["target"] == domain["target"]
    )

    Path("all/example.org.zone").write_text(ZONE.replace("192.0.2.1", "192.0.2.2"))
    write("all/over.json", apps={"over": {"tenant": "acme"}})
    assert "acme" in run("apply all", code=1)
    assert b"192.0.2.1" in platform.call_ok("GET", "dns/zones/example.org/file")
    Path("all/over.json").unlink()
    write("all/keep.json", manager="all", apps={"kept": {"limit": 5}})
    output = run("apply all")
    assert "~ zones/example.org\n" in output
    rollback_output = run("rollback " + re.findall(r"generation (\d+)", output)[0])
    assert "does not restore zones" in rollback_output
    write("all/keep.json", manager="all", apps={"kept": {}})
    assert b"192.0.2.2" in platform.call_ok("GET", "dns/zones/example.org/file")
    Path("all/example.org.zone").write_text(ZONE + "bad A nonsense\n")
    assert "more.json:1: zones/example.org: line 5" in run("apply all", code=1)

    Path("all/more.json").unlink()
    run("tenants resume acme")
    assert "domain www.example.org is deleted" in run("apply all --prune", code=1)
    assert platform.call("GET", "dns/zones/example.org").status == 200
    assert "4 records changed" in run("apply all --prune --force")
    for path in ("dns/zones/example.org", "tenants/acme", "apps/store"):
        assert platform.call("GET", path).status == 404
    assert platform.call_ok("GET", "domains?app_id=store")["domains"] == []


def test_a_pruned_domain_is_released(platform: Platform) -> None:
    """A pruned domain does not block its app, and a rollback reuses its DNS records."""
    path = "apps/named/domains/named.example.org"
    base: dict[str, Any] = {"manager": "names", "apps": {"named": {}}}
    apply(platform, **base, domains={"named.example.org": {"app": "named"}})
    target = platform.call_ok("GET", path)["target"]
    pruned = apply(platform, **base, prune=True)
    assert actions(pruned) == {"domains/named/named.example.org": "delete"}
    assert platform.call_ok("GET", path)["state"] == "released"
    roll_back(platform, pruned)
    restored = platform.call_ok("GET", path)
    assert (restored["state"], restored["target"]) == ("pending", target)
    assert actions(apply(platform, **base, prune=True)) == actions(pruned)
    assert actions(apply(platform, delete=["apps/named"])) == {"apps/named": "delete"}


@pytest.mark.smoke
def test_apply_enforces_tenant_permissions_and_quotas(platform: Platform) -> None:
    """Permissions and quotas match each record's own API, and managers are per tenant."""
    red = issuing.token(tenants=["red"])
    blue = issuing.token(tenants=["blue"])
    apply(platform, tenants={"red": {"quotas": {"domains": 1}}})
    for token, app in ((red, "red-1"), (blue, "blue-1"), ("", "operator-1")):
        apply(platform, token, manager="same", apps={app: {}})
    own = {"app": "red-1"}
    refused: list[tuple[object, int]] = [
        ({"tenants": {"red": {}}}, 403),
        ({"delete": ["tenants/red"]}, 403),
        ({"zones": {"red.example": {"text": ZONE}}}, 403),
        ({"delete": ["zones/example.org"], "dry_run": True}, 403),
        ({"domains": {"a.example.org": {"app": "blue-1"}}}, 404),
        ({"domains": {"a.example.org": {**own, "state": "active"}}}, 400),
        ({"domains": {"co.uk": own}}, 400),
        ({"domains": {"a.example.org": own, "b.example.org": own}}, 403),
    ]
    for change, status in refused:
        assert platform.call("POST", "changes", change, red).status == status, change
    apply(platform, red, manager="same", apps={"red-2": {}}, domains={"a.example.org": own})
    platform.call_ok("PUT", "apps/red-2?force=true", {"tenant": "blue"})
    pruned = apply(platform, red, manager="same", prune=True, force=True)
    assert actions(pruned) == {"apps/red-1": "delete", "domains/red-1/a.example.org": "delete"}
    assert (
        platform.call("POST", "rollbacks", {"generation": pruned["generation"]}, blue).status == 404
    )
    for app in ("red-2", "blue-1", "operator-1"):
        platform.call_ok("GET", f"apps/{app}")
    # The new quota applies to the rest of the same change.
    two_apps = {"tight-1": {"tenant": "tight"}, "tight-2": {"tenant": "tight"}}
    tight = {"tenants": {"tight": {"apps": 1}}, "apps": two_apps}
    assert platform.call("POST", "changes", tight).outcome == (403, "not_entitled")


def test_rules_accepts_a_file_for_apply(platform: Platform, run: Run) -> None:
    """Errors give the location in the file, and a note does not change the reported status."""
    platform.call_ok("PUT", "apps/ruled", {})
    shadowed = {"routes": [{"name": "first", "priority": 1}, {"name": "second"}]}
    write("ruled.json", apps={"ruled": {}}, rules={"ruled": shadowed})
    assert "first" in run("apps rules test ruled ruled.json")
    output = run("apps rules set ruled ruled.json")
    assert output.startswith("the rules for ruled were applied\nnote: ")
    assert "nothing to change" in run("diff ruled.json --exit-code")
    assert "has no rules for app other" in run("apps rules set other ruled.json", code=1)
    write("ruled.json", rules={"ruled": {"routes": [{"name": "a", "to": "nowhere"}]}})
    assert "ruled.json:1: /rules/ruled/routes/0/to" in run(
        "apps rules set ruled ruled.json", code=1
    )
    write("bare.json", **shadowed)
    assert "rules.APP.routes" in run("apply bare.json", code=1)
