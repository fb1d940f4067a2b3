"""Editing rules, splitting traffic, rollouts, rollbacks and app settings in the browser."""

import re
import shlex
import tomllib
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli.main import main
from smartgw.client.client import ApiEndpoint, response_body, send_api_request
from smartgw.features.apps.rules_toml import format_rules
from tests.support.api import issuer
from tests.support.apps.upstreams import Connection, Request, Script, per_request
from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import DESKTOP_WIDTH, PHONE_WIDTH, Dashboard, open_dashboard
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import Gateway, wait_until
from tests.support.gateways.rollout_gateways import (
    STICKY,
    RolloutDriver,
    call,
    marked_rules,
    register,
    served_markers,
    wait_for_all_reports,
)

pytestmark = pytest.mark.slow

EDITOR = "Rules (TOML)"
DIALOG = "dialog[open]"
OTHER_TENANT = "globex"
OTHER_APP = "globex-payroll"
as_operator_and_tenant = pytest.mark.parametrize("user", ["operator", "tenant"])


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    folder = tmp_path_factory.mktemp("workflows")
    settings = issuer.settings(folder)
    with Federation(folder, ("c1", "c2"), settings=settings) as running:
        wait_for_all_reports([*running.gateways.values()])
        gateway = running.gateways["c1"]
        register(gateway, OTHER_APP, {"tenant": OTHER_TENANT})
        RolloutDriver(gateway, "canary", rules={OTHER_APP: marked_rules("secret")})
        yield running


def respond_with(text: str) -> Script:
    def respond(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        connection.reply(text.encode())

    return per_request(respond)


@dataclass(frozen=True)
class App:
    """An app of the tenant acme, with a host in its owner c1 and rules marked "old"."""

    id: str
    federation: Federation
    chromium: Chromium

    @property
    def gateway(self) -> Gateway:
        return self.federation.gateways["c1"]

    @asynccontextmanager
    async def open(self, user: str, tab: str, **claims: Any) -> AsyncIterator[Dashboard]:
        """Open a tab of the app. A tenant must not receive anything about the other tenant."""
        token = issuer.token(sub="ann", tenants=["acme"], **claims) if user == "tenant" else None
        route = f"apps/{self.id}/{tab}"
        async with open_dashboard(self.chromium, self.gateway, token, route=route) as dashboard:
            yield dashboard
            if user == "tenant":
                await dashboard.assert_never_received(OTHER_TENANT, "c1/gateway-", "c2/gateway-")

    def api(self, method: str, path: str = "", body: object = None) -> Any:
        query = "" if method == "GET" else "?wait=20"
        return call(self.gateway, method, f"apps/{self.id}{path}{query}", body)

    def wait_for_marker(self, marker: str) -> None:
        """Wait until all callers get this marker or error status at both gateways."""
        gateways = self.federation.gateways.values()
        wait_until(lambda: served_markers(gateways, self.id) == [{marker}, {marker}])

    def write(self, user: str = "someone") -> bytes:
        """Send a POST request and return the response body."""
        hostname = self.federation.hostname(self.id)
        return self.gateway.request(hostname, "/", "POST", f"X-User: {user}").body

    async def run_shown_command(self, dashboard: Dashboard) -> None:
        """Run the CLI equivalent that the open dialog shows."""
        await dashboard.wait_text("smartgw", f"{DIALOG} .cli code")
        program, *arguments = shlex.split(await dashboard.text(f"{DIALOG} .cli code"))
        assert program == "smartgw"
        assert main([*arguments, "--endpoint", f"127.0.0.1:{self.gateway.internal_port}"]) == 0


@pytest.fixture
def app(federation: Federation, chromium: Chromium) -> App:
    app_id = federation.app("c1")
    register(federation.gateways["c1"], app_id, {**STICKY, "tenant": "acme", "limit": 100_000})
    federation.host("c1", app_id, respond_with("c1 1.0"), version="1.0")
    return App(app_id, federation, chromium)


async def review_rules(dashboard: Dashboard, rules: dict[str, Any]) -> None:
    await dashboard.click("Edit rules")
    await dashboard.fill(EDITOR, format_rules(rules))
    await dashboard.click("Review changes")
    await dashboard.wait_text("How to apply", DIALOG)


async def confirm(dashboard: Dashboard, label: str, within: str = "") -> None:
    """Click a button, and then the button of the same name in its dialog."""
    await dashboard.click(label, within=within)
    await dashboard.wait_text("CLI equivalent", DIALOG)
    await dashboard.click(label)
    await dashboard.wait_dialog_closed()


async def assert_accessible(dashboard: Dashboard) -> None:
    for width, theme in ((PHONE_WIDTH, "dark"), (DESKTOP_WIDTH, "light")):
        await dashboard.emulate(width, theme)
        await dashboard.assert_accessible()


@as_operator_and_tenant
async def test_rules_are_validated_reviewed_and_applied(app: App, user: str) -> None:
    async with app.open(user, "rules") as dashboard:
        await dashboard.click("Edit rules")
        for text, expected in (
            ('[[routes]]\nname = "a"\nto = hosts', ["Line 3 The document is not valid TOML"]),
            ("[[routes]]\nmatch = [", ["Line 2 The document is not valid TOML"]),
            (
                '[[routes]]\nname = "a"\nto = "b"\n[upstreams.b]\napp = "missing"',
                ["Line 5 /upstreams/b/app"],
            ),
            (
                '# Two errors\n[[routes]]\nname = "b"\npriority = "high"\n[[routes]]\nname = "C"',
                ["Line 4 /routes/0/priority", "Line 6 /routes/1/name"],
            ),
        ):
            await dashboard.fill(EDITOR, text)
            await dashboard.click("Review changes")
            for message in expected:
                await dashboard.wait_text(message)
        await assert_accessible(dashboard)
        await dashboard.click("Line 4")
        assert await dashboard.page.evaluate("getSelection().toString()") == 'priority = "high"'
        await dashboard.go("rollouts")
        await dashboard.go(f"apps/{app.id}/rules")
        assert await dashboard.value(EDITOR) == text
        await dashboard.click("Discard")

        await review_rules(dashboard, marked_rules("new"))
        assert '"old"' in await dashboard.text(".diff-removed")
        assert '"new"' in await dashboard.text(".diff-added")
        await assert_accessible(dashboard)
        assert app.api("GET", "/rules") == marked_rules("old")
        await dashboard.click("Apply")
        await dashboard.wait_text('"new"', "pre.rules-source")
        app.wait_for_marker("new")


async def test_examples_from_the_docs_can_be_pasted(app: App) -> None:
    register(app.gateway, "orders", {"tenant": "acme"})
    page = Path(__file__).parents[4] / "docs/routing/routes.md"
    examples = re.findall(r"```toml\n(.*?)```", page.read_text(), re.S)
    # The gateway would send health checks to an example's URLs.
    examples = [example for example in examples if "urls" not in example]
    assert examples
    async with app.open("tenant", "rules") as dashboard:
        for example in examples:
            await dashboard.click("Edit rules")
            await dashboard.fill(EDITOR, example)
            await dashboard.click("Review changes")
            await dashboard.click("Apply")
            await dashboard.wait_text(example.strip(), "pre.rules-source")
            assert app.api("GET", "/rules") == tomllib.loads(example)


@pytest.mark.parametrize("had_rules", [True, False])
async def test_concurrent_edit_of_rules_is_not_overwritten(app: App, had_rules: bool) -> None:
    if not had_rules:
        app.api("DELETE", "/rules")
    async with app.open("operator", "rules") as dashboard:
        await review_rules(dashboard, marked_rules("mine"))
        app.api("PUT", "/rules", marked_rules("theirs"))
        await dashboard.click("Apply")
        await dashboard.click("Reload")
        await dashboard.wait_text("Their changes")
        assert '"theirs"' in await dashboard.text(".diff")
        assert app.api("GET", "/rules") == marked_rules("theirs")
        assert tomllib.loads(await dashboard.value(EDITOR)) == marked_rules("mine")
        await dashboard.click("Continue with my draft")
        await dashboard.click("Review changes")
        await dashboard.wait_text('"theirs"', f"{DIALOG} .diff-removed")
        await dashboard.click("Apply")
        await dashboard.wait_dialog_closed()
        app.wait_for_marker("mine")


@as_operator_and_tenant
async def test_staged_rollout_is_aborted_then_completed(app: App, user: str) -> None:
    async def start_rollout(dashboard: Dashboard) -> None:
        await dashboard.go(f"apps/{app.id}/rules")
        await review_rules(dashboard, marked_rules("new"))
        await dashboard.fill("How to apply", "Canary rollout")
        await dashboard.fill("Note", "new checkout")
        await dashboard.wait_text("--rollout canary", DIALOG)
        await dashboard.click("Apply")
        await dashboard.wait_text("Paused", "main")

    async with app.open(user, "rules") as dashboard:
        await start_rollout(dashboard)
        assert app.api("GET", "/rules") == marked_rules("old")
        assert '"old"' in await dashboard.text("main .diff-removed")
        assert '"new"' in await dashboard.text("main .diff-added")
        await assert_accessible(dashboard)
        await confirm(dashboard, "Abort")
        await dashboard.wait_text("Rolled back", "main")
        app.wait_for_marker("old")

        await start_rollout(dashboard)
        rollout_route = await dashboard.page.evaluate("location.hash")
        await dashboard.click(f"rules/{app.id}")
        await dashboard.wait_text("New rules are being rolled out")
        await dashboard.go("rollouts")
        await dashboard.wait_text("new checkout")
        await assert_accessible(dashboard)
        await dashboard.go(rollout_route)
        await confirm(dashboard, "Promote")
        await dashboard.wait_text("Complete", "main")
        app.wait_for_marker("new")
        await confirm(dashboard, "Roll back")
        app.wait_for_marker("old")


@as_operator_and_tenant
async def test_traffic_split_keeps_the_other_rules(app: App, user: str) -> None:
    app.federation.host("c1", app.id, respond_with("c1 2.0"), version="2.0")
    admin = {"name": "admin", "match": [{"prefix": "/admin"}], "priority": 5}
    app.api("PUT", "/rules", {**marked_rules("old"), "routes": [admin, {"name": "rest"}]})

    def versions() -> set[bytes]:
        return {app.write(f"user-{number}") for number in range(40)}

    async with app.open(user, "rules") as dashboard:
        await dashboard.click("Split traffic", within="rest")
        await dashboard.wait_text("Running now: 1.0, 2.0", DIALOG)
        await dashboard.fill("Add a version", "2.*")
        await dashboard.fill("New share (%)", "0.5")
        await dashboard.wait_text("99.5%", DIALOG)
        await assert_accessible(dashboard)
        await dashboard.click("Review changes")
        await dashboard.click("Apply")
        await dashboard.wait_text("99.5%", "main")
        assert app.api("GET", "/rules") == {
            **marked_rules("old"),
            "routes": [admin, {"name": "rest", "to": {"hosts": 9950, "v2": 50}}],
            "upstreams": {"v2": {"hosts": {"version": "2.*"}}},
        }
        for share, expected in (("100", {b"c1 2.0"}), ("0", {b"c1 1.0"})):
            await dashboard.click("Change split")
            await dashboard.fill("Share of v2 (%)", share)
            await dashboard.click("Review changes")
            await dashboard.click("Apply")
            await dashboard.wait_text(f"v2 {share}%", "main")
            wait_until(lambda: versions() == expected, description=versions)  # noqa: B023


@as_operator_and_tenant
async def test_rollback_shows_its_effect_and_never_forces_silently(app: App, user: str) -> None:
    def change(marker: str) -> None:
        body = {"rules": {app.id: marked_rules(marker)}, "note": f"use {marker}"}
        endpoint = ApiEndpoint(
            f"127.0.0.1:{app.gateway.internal_port}", issuer.token(sub="bob", tenants=["acme"])
        )
        response_body(send_api_request(endpoint, "POST", "/api/v3/changes", body), (200,))

    change("second")
    change("third")
    async with app.open(user, "changes") as dashboard:
        await assert_accessible(dashboard)
        await dashboard.click(f"Changed the rules of app {app.id} (plugins)", within="use third")
        await dashboard.wait_text('"third"', ".diff-added")
        await dashboard.wait_text('"second"', ".diff-removed")
        await assert_accessible(dashboard)
        await confirm(dashboard, "Roll back")
        app.wait_for_marker("second")

        change("fourth")
        await dashboard.go(f"apps/{app.id}/changes")
        await dashboard.click("Roll back", within="use second")
        await dashboard.wait_text("changed again afterward", DIALOG)
        await dashboard.click("Roll back")
        await dashboard.wait_text("To continue, select", DIALOG)
        await dashboard.fill("Also undo the later changes", True)
        change("fifth")
        await dashboard.click("Roll back")
        await dashboard.wait_text("Someone changed these records just now", DIALOG)
        assert app.api("GET", "/rules") == marked_rules("fifth")
        await dashboard.click("Cancel")
        await dashboard.click("Roll back", within="use second")
        await dashboard.fill("Also undo the later changes", True)
        await dashboard.click("Roll back")
        await dashboard.wait_dialog_closed()
        app.wait_for_marker("old")


@as_operator_and_tenant
async def test_move_is_held_aborted_and_finished(app: App, user: str) -> None:
    async def hold_move(dashboard: Dashboard) -> None:
        await dashboard.click("Move app")
        await dashboard.fill("New owner", "c2")
        await dashboard.fill("Hold before changing the owner", True)
        await dashboard.click("Move app")

    async with app.open(user, "settings") as dashboard:
        await hold_move(dashboard)
        await dashboard.wait_text("has no healthy host", DIALOG)
        await assert_accessible(dashboard)
        app.federation.host("c2", app.id, respond_with("c2 1.0"))
        await dashboard.click("Move app")
        await dashboard.wait_text("Moving to c2", "main")
        assert b"app_moving" in app.write()
        await assert_accessible(dashboard)
        await confirm(dashboard, "Abort move")
        assert app.write() == b"c1 1.0"
        await hold_move(dashboard)
        await dashboard.wait_dialog_closed()
        await confirm(dashboard, "Finish move")
        assert app.write() == b"c2 1.0"

        await dashboard.wait_text("Pinned", "main")
        await dashboard.click("Move app")
        await dashboard.fill("New owner", "c1")
        await dashboard.fill("Continue without gateways that do not confirm", True)
        await dashboard.click("Move app")
        await dashboard.wait_text(f"{app.id} is now owned by c1")
        assert app.write() == b"c1 1.0"

        await dashboard.wait_dialog_closed()
        await dashboard.wait_text("Owner\nc1", "main")  # the next move needs the new epoch
        await dashboard.click("Move app")
        await dashboard.fill("New owner", "(unpin)")
        await dashboard.fill("Hold before changing the owner", True)
        await dashboard.click("Move app")
        await dashboard.wait_dialog_closed()
        await confirm(dashboard, "Finish move")
        await dashboard.wait_text("Automatic", "main")


@as_operator_and_tenant
async def test_suspend_resume_and_delete(app: App, user: str) -> None:
    stop = "Suspend app" if user == "operator" else "Retire app"
    async with app.open(user, "settings") as dashboard:
        await dashboard.click(stop)
        await dashboard.wait_text(stop, DIALOG)
        changed = app.api("PUT", "", {**STICKY, "tenant": "acme", "limit": 54_321})
        await dashboard.click(stop)
        await dashboard.click("Reload")
        await dashboard.wait_text("54,321", "main")
        assert app.api("GET")["state"] == "active"
        await confirm(dashboard, stop)
        app.wait_for_marker("503")
        await confirm(dashboard, "Resume app")
        app.wait_for_marker("old")
        wait_until(lambda: app.api("GET")["status"]["live"])
        resumed = app.api("GET")
        assert {name for name in resumed if resumed[name] != changed[name]} <= {
            "etag",
            "last_visited_at",
            "status",
            "updated_at",
        }

        await dashboard.wait_text(stop)
        app.api("PUT", f"/domains/{app.id}.customer.com", {})
        await dashboard.click("Delete app")
        await dashboard.wait_text(f"domain {app.id}.customer.com is deleted", DIALOG)
        await dashboard.assert_accessible()
        await dashboard.click("Delete app")
        await dashboard.wait_text("To delete the app, type its ID", DIALOG)
        await dashboard.fill(f"Type {app.id} to confirm", app.id)
        await dashboard.click("Delete app")
        await dashboard.wait_dialog_closed()
        assert app.api("GET")["error"]["reason"] == "unknown_app"


async def test_the_review_warns_about_a_lost_guard(app: App) -> None:
    app.api("PUT", "/rules", {"plugins": [{"ip_filter": {"allow": ["10.0.0.0/8"]}}]})
    async with app.open("tenant", "rules") as dashboard:
        await review_rules(dashboard, marked_rules("new"))
        await dashboard.wait_text(f"app {app.id} loses the guard ip_filter", DIALOG)
        await dashboard.click("Apply")
        await dashboard.wait_text(f"Applied the rules of {app.id}")


async def test_controls_follow_permissions(app: App) -> None:
    async with app.open("tenant", "rules", permissions=["read", "write"]) as dashboard:
        await review_rules(dashboard, marked_rules("new"))
        assert "Canary" not in await dashboard.text(DIALOG)
    rollout = RolloutDriver(app.gateway, "canary", rules={app.id: marked_rules("new")})
    async with app.open("tenant", "rules", permissions=["read"]) as dashboard:
        for route, text in (
            (f"apps/{app.id}/rules", "X-Rules"),
            (f"apps/{app.id}/changes", "Created rollout"),
            (f"apps/{app.id}/settings", "Owner cluster"),
            (f"rollouts/{rollout.id}", "Not started"),
        ):
            await dashboard.go(route)
            await dashboard.wait_text(text, "main")
            assert await dashboard.text("main button.btn") == "", route
    rollout.wait_for_state("rolled_back", "abort")


async def test_shown_commands_have_the_same_effect(
    app: App, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    async with app.open("operator", "rules") as dashboard:
        await dashboard.page.command(
            "Browser.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path)
        )
        for note, file in (("", "rules.toml"), ("-it's $(new)", "change.json")):
            await review_rules(dashboard, marked_rules(file))
            await dashboard.fill("Note", note)
            await dashboard.click(f"Download {file}")
            wait_until((tmp_path / file).exists)
            await app.run_shown_command(dashboard)
            app.wait_for_marker(file)
            await dashboard.click("Cancel")
            await dashboard.click("Discard")
            await dashboard.wait_text(file, "pre.rules-source")

        await dashboard.go(f"apps/{app.id}/changes")
        await dashboard.click("Roll back", within="-it's $(new)")
        await dashboard.wait_text("CLI equivalent", DIALOG)
        await app.run_shown_command(dashboard)
        app.wait_for_marker("rules.toml")
        await dashboard.click("Cancel")

        app.federation.host("c2", app.id, respond_with("c2 1.0"))
        await dashboard.go(f"apps/{app.id}/settings")
        for label in ("Move app", "Suspend app"):
            await dashboard.click(label)
            await app.run_shown_command(dashboard)
            await dashboard.click("Cancel")
        assert (app.api("GET")["owner"], app.api("GET")["state"]) == ("c2", "suspended")


async def test_diff_reproduces_both_documents(app: App) -> None:
    """For random documents, the diff's lines add up to each side."""
    script = """
    import("./dashboard/ui/diff-lines.js").then(({ diffLines }) => {
      let seed = 1;
      const random = (limit) => (seed = (seed * 48271) % 2147483647) % limit;
      const lines = () => Array.from({ length: random(30) }, () => `line ${random(3)}`);
      return Array.from({ length: 200 }, () => {
        const [before, after] = [lines(), lines()];
        return { before, after, rows: diffLines(before, after) };
      });
    })
    """
    async with app.open("operator", "rules") as dashboard:
        cases = await dashboard.page.evaluate(script)
    for case in cases:
        before, after = case["before"], case["after"]
        for row in case["rows"]:
            if row["kind"] == "skipped":
                assert before[: row["count"]] == after[: row["count"]]
                del before[: row["count"]], after[: row["count"]]
                continue
            assert row["kind"] == "added" or before.pop(0) == row["text"]
            assert row["kind"] == "removed" or after.pop(0) == row["text"]
        assert before == after == []


async def test_required_rollout_waits_for_approval(app: App) -> None:
    """This test comes last, because it changes the settings of the whole installation."""
    strict = app.federation.gateways["c1"]
    strict.change_settings({"rollouts": {"require_rollout": ["rules"], "approvals": 1}})
    reviewer = issuer.token(sub="bob", tenants=["acme"], permissions=["read", "approve"])
    async with open_dashboard(app.chromium, strict, route=f"apps/{app.id}/rules") as dashboard:
        await review_rules(dashboard, marked_rules("new"))
        assert "Immediately" not in await dashboard.text(DIALOG)
        await dashboard.click("Apply")
        await dashboard.wait_text("0 of 1", "main")
        route = await dashboard.page.evaluate("location.hash")
        async with open_dashboard(app.chromium, strict, reviewer, route=route) as second:
            await confirm(second, "Approve")
        await confirm(dashboard, "Start")
        await dashboard.wait_text("Paused", "main")
