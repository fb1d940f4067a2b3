"""The history, rollouts and splits in the browser, as a tenant and across a restart."""

import tomllib
from collections.abc import Iterator

import pytest

from smartgw.cli.main import main
from smartgw.features.apps.rules_toml import format_rules
from smartgw.proxy.plugins.scrypt import hash_password
from tests.support.api import issuer
from tests.support.browsers.dashboard import DESKTOP_WIDTH, PHONE_WIDTH, open_dashboard
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import wait_until
from tests.support.gateways.rollout_gateways import (
    STICKY,
    UNMATCHED_RULES,
    RolloutDriver,
    call,
    marked_rules,
    markers_by_user,
    reason,
    register,
    served_markers,
    wait_for_all_reports,
)
from tests.support.gateways.tenant_gateways import run_platform

pytestmark = pytest.mark.slow

DIALOG = "dialog[open]"
TENANT = issuer.token(sub="ann", tenants=["acme"], exp=1 << 34)


@pytest.fixture(scope="module")
def federation(tmp_path_factory) -> Iterator[Federation]:
    folder = tmp_path_factory.mktemp("history")
    with Federation(folder, ("c1", "c2"), settings=issuer.settings(folder)) as running:
        wait_for_all_reports([*running.gateways.values()])
        call(running.gateways["c1"], "PUT", "tenants/acme", {})
        yield running


@pytest.fixture
def app(federation):
    app_id = federation.app("c1")
    register(federation.gateways["c1"], app_id, {**STICKY, "tenant": "acme", "limit": 100_000})
    federation.host("c1", app_id, version="1.0")
    return app_id


async def confirm(dashboard, label, expected, within=""):
    await dashboard.click(label, within=within)
    await dashboard.wait_text(expected, DIALOG)
    await dashboard.click(label)
    await dashboard.wait_dialog_closed()


async def test_an_aborted_edit_does_not_revert_later_edits_unnoticed(federation, chromium, app):
    gateway = federation.gateways["c1"]
    aborted = RolloutDriver(gateway, "canary", rules={app: marked_rules("tpyo")})
    aborted.wait_for_state("paused", "start")
    aborted.wait_for_state("rolled_back", "abort")
    assert reason(call(gateway, "PUT", f"apps/{app}/rules", marked_rules("later"))) is None
    async with open_dashboard(chromium, gateway, TENANT, route=f"rollouts/{aborted.id}") as page:
        await page.click(f"Edit and try again: rules of {app}")
        await page.wait_text("Someone else changed these rules")
        await page.wait_text('"later"', "main .diff-added")
        await page.wait_text("Review changes", "main .btn-primary:disabled")
        await page.click("Start over from their version")
        await page.wait_no_text("Someone else changed these rules")
        assert tomllib.loads(await page.value("Rules (TOML)")) == marked_rules("later")


async def test_an_aborted_edit_is_corrected_promoted_and_undone(federation, chromium, app):
    gateway = federation.gateways["c1"]
    aborted = RolloutDriver(gateway, "canary", rules={app: marked_rules("tpyo")})
    aborted.wait_for_state("paused", "start")
    aborted.wait_for_state("rolled_back", "abort")
    wait_until(lambda: aborted.fetch()["has_edit"])
    async with open_dashboard(chromium, gateway, TENANT, route=f"apps/{app}/rules") as dashboard:
        await dashboard.click(f"rollout {aborted.id}")
        await dashboard.wait_text('= "tpyo"', "main .diff")
        assert not await dashboard.text("main .step-failed, main .tone-warning")
        await dashboard.click(f"Edit and try again: rules of {app}")
        assert tomllib.loads(await dashboard.value("Rules (TOML)")) == marked_rules("tpyo")
        await dashboard.fill("Rules (TOML)", format_rules(marked_rules("new")))
        await dashboard.click("Review changes")
        await dashboard.fill("How to apply", "Staged rollout")
        waves = "Wave 1: all callers at 1 of 2 gateways. Wave 2: all callers. You promote"
        await dashboard.wait_text(waves, DIALOG)
        await dashboard.click("Apply")
        await dashboard.wait_text("Paused", "main")
        await confirm(dashboard, "Promote", "Wave 2 of 2 gives the change to all callers.")
        await dashboard.wait_text("Complete", "main")
        await confirm(dashboard, "Roll back", f"Change the rules of app {app}")
        await dashboard.wait_text("completed, and then undone by change", "main")
        assert not await dashboard.can_click("Roll back")
        await dashboard.wait_text('= "new"', "main .diff")
        await dashboard.go(f"apps/{app}/changes")
        await dashboard.wait_text("Undone", "main")
        assert not await dashboard.can_click("Roll back", within="Aborted rollout")
        await dashboard.assert_never_received("c1/gateway-", "c2/gateway-")


async def test_a_rollout_at_a_single_gateway_keeps_its_strategy(chromium):
    with run_platform() as platform:
        register(platform.gateway, "shop")
        rollout = RolloutDriver(platform.gateway, "staged", rules={"shop": marked_rules("new")})
        async with open_dashboard(
            chromium, platform.gateway, route=f"rollouts/{rollout.id}"
        ) as page:
            await page.wait_text("Staged", "main")
            assert "Custom waves" not in await page.text("main")


async def test_earlier_requests_do_not_count_for_a_wave(federation, chromium, app):
    gateway = federation.gateways["c1"]
    served_markers([gateway], app)
    wait_until(lambda: call(gateway, "GET", f"traffic/apps/{app}")["stats"]["requests"])
    rollout = RolloutDriver(gateway, "canary", rules={app: marked_rules("new")})
    rollout.wait_for_state("paused", "start")
    async with open_dashboard(chromium, gateway, route=f"rollouts/{rollout.id}") as dashboard:
        await dashboard.wait_text("requests in the ten minutes before", "main")
        assert (await dashboard.text("main")).count("No requests in this wave yet") == 2
        await dashboard.go(f"apps/{app}/rules")
        await dashboard.wait_text("New rules are being rolled out")
        assert not await dashboard.can_click("Split traffic")
        await dashboard.click("Edit rules")
        await dashboard.wait_text("cannot be changed until their rollout has ended")
    rollout.wait_for_state("rolled_back", "abort")


async def test_a_split_shows_where_requests_really_go(federation, chromium, app):
    gateway = federation.gateways["c1"]
    ping = {"name": "ping", "match": [{"prefix": "/ping"}], "plugins": [{"respond": {}}]}
    call(gateway, "PUT", f"apps/{app}/rules", {"routes": [ping, {"name": "rest"}]})
    wait_until(lambda: call(gateway, "GET", f"apps/{app}")["status"]["live"])
    async with open_dashboard(chromium, gateway, TENANT, route=f"apps/{app}/rules") as dashboard:
        await dashboard.wait_text("The gateway answers with 503", "main")
        await dashboard.click("Split traffic")
        await dashboard.fill("Add a version", "2.*")
        await dashboard.fill("New share (%)", "110")
        await dashboard.wait_text("add up to at most 100%", DIALOG)
        assert "-10%" not in await dashboard.text(DIALOG)
        await dashboard.fill("New share (%)", "50")
        await dashboard.wait_text("v2 0% (set to 50%, but no host is healthy)", DIALOG)
        await dashboard.click("Review changes")
        await dashboard.wait_text("but no such host is healthy", DIALOG)
        await dashboard.click("Apply")
        await dashboard.wait_text("set to 50%, but no host is healthy", "main")
        federation.host("c1", app, version="2.0")
        await dashboard.wait_no_text("no host is healthy", "main")
        await dashboard.wait_text("v2 50%", "main")
        await dashboard.go(f"apps/{app}")
        await dashboard.wait_text("status 503", "main .item-list")
        call(gateway, "PUT", f"apps/{app}/rules", {"plugins": [{"respond": {"status": 503}}]})
        await dashboard.go(f"apps?match={app}")
        await dashboard.wait_text("Closed", "main tbody")


async def test_a_deleted_app_is_restored_from_its_page(federation, chromium):
    gateway = federation.gateways["c1"]
    register(gateway, "deleted", {"tenant": "acme", "limit": 77})
    call(gateway, "DELETE", "apps/deleted?wait=20&force=true")
    async with open_dashboard(chromium, gateway, TENANT) as dashboard:
        await dashboard.go("apps/never-existed")
        await dashboard.wait_text("App not found")
        assert not await dashboard.can_click("Roll back")
        for tab in ("/settings", ""):
            await dashboard.go(f"apps/deleted{tab}")
            await dashboard.wait_text("You can roll this change back.")
        await dashboard.assert_accessible()
        await confirm(dashboard, "Roll back", "Create app deleted")
        await dashboard.wait_text("77 requests per caller")
        await dashboard.wait_no_text("You can roll this change back.")


async def test_an_apps_changes_name_people_and_automatic_rollbacks(federation, chromium, app):
    gateway = federation.gateways["c1"]
    strategy = {"strategy": "canary", "min_requests": 10}
    rollout = RolloutDriver(gateway, strategy, rules={app: UNMATCHED_RULES})
    rollout.wait_for_state("paused", "start")

    def has_failed():
        for each in federation.gateways.values():
            markers_by_user(each, app)
        return rollout.fetch()["state"] == "rolled_back"

    wait_until(has_failed, description=rollout.fetch)

    def set_people(**passwords):
        users = {name: hash_password(text.encode(), b"s" * 16) for name, text in passwords.items()}
        policy = {"plugins": [{"basic_auth": {"users": users}}]}
        assert reason(call(gateway, "PUT", f"policies/{app}?tenant=acme", policy)) is None

    set_people(anna="first")
    call(gateway, "PATCH", f"apps/{app}", {"policy": app})
    set_people(anna="first", bo="first")
    set_people(anna="first", bo="second")
    set_people(bo="second")
    async with open_dashboard(chromium, gateway, TENANT) as dashboard:
        for route in (f"apps/{app}/changes", "changes"):
            await dashboard.go(route)
            for row in (
                f"Rolled back rollout {rollout.id} automatically",
                f"Added bo to policy acme/{app}",
                f"Reset the password of bo in policy acme/{app}",
                f"Removed anna from policy acme/{app}",
            ):
                await dashboard.wait_text(row, "main")


async def test_rolling_back_a_password_says_what_happens(federation, chromium, tmp_path):
    gateway = federation.gateways["c1"]
    hashes = [hash_password(b"password", bytes([number]) * 16) for number in range(3)]

    def set_people(**users):
        policy = {"plugins": [{"sign_in": {"users": users}}]}
        assert reason(call(gateway, "PUT", "policies/crew?tenant=acme", policy)) is None
        return call(gateway, "GET", "changes?match=acme/crew")["changes"][0]["request_id"]

    set_people(bo=hashes[0])
    reset = set_people(bo=hashes[1])
    set_people(bo=hashes[1], cy=hashes[0])
    async with open_dashboard(chromium, gateway, TENANT, route=f"changes/{reset}") as dashboard:
        await dashboard.wait_text("earlier password of bo works again", "main")
        await dashboard.wait_text('sign_in = { users = { bo = "hidden:', "main .diff")
        await dashboard.click("Roll back")
        await dashboard.wait_text("Reset the password of bo in policy acme/crew.", DIALOG)
        assert "$scrypt" not in await dashboard.text()
        await dashboard.screenshot(tmp_path / "rollback.png")
        await dashboard.click("Roll back")
        await dashboard.wait_text("has already undone it", "main")
        (plugin,) = call(gateway, "GET", "policies/crew?tenant=acme")["plugins"]
        assert plugin["sign_in"]["users"] == {"bo": hashes[0], "cy": hashes[0]}

        overwritten = set_people(bo=hashes[1], cy=hashes[0])
        set_people(bo=hashes[2], cy=hashes[0])
        await dashboard.go(f"changes/{overwritten}")
        await dashboard.wait_text("because a later change restricted it", "main")
        assert not await dashboard.can_click("Roll back")
        await dashboard.screenshot(tmp_path / "refused.png")


async def test_the_history_is_the_same_after_a_restart(federation, chromium, app, capsys):
    gateway = federation.gateways["c1"]
    for state in ("retired", "active"):
        call(gateway, "PATCH", f"apps/{app}", {"state": state})
    before = call(gateway, "GET", f"changes?app={app}")["changes"]
    gateway.kill()
    gateway.start()
    for each in federation.gateways.values():
        wait_until(lambda: call(each, "GET", f"changes?app={app}")["changes"] == before)  # noqa: B023
    assert main(["history", app, "--endpoint", f"127.0.0.1:{gateway.internal_port}"]) == 0
    assert f"Resumed app {app}" in capsys.readouterr().out
    async with open_dashboard(chromium, gateway, TENANT, route="changes") as dashboard:
        await dashboard.wait_text("Created tenant acme", "main")
        assert not await dashboard.can_click("Roll back", within="Created tenant acme")
        for width in (PHONE_WIDTH, DESKTOP_WIDTH):
            await dashboard.emulate(width)
            await dashboard.assert_accessible()
        await confirm(dashboard, "Roll back", f"Retire app {app}.", within=f"Resumed app {app}")
        await dashboard.wait_text(f"retired app {app}", "main")
        await dashboard.click(f"Resumed app {app}")
        await dashboard.wait_text("has already undone it", "main")
