"""The checks that confine a tenant's token, on in-memory state."""

import json
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from smartgw.base.permissions import UNRESTRICTED, Permission, Permissions
from smartgw.base.secrets import Secret
from smartgw.control.api.operations import ApiRequest
from smartgw.control.api.responses import ApiError, allow, resolve_tenant
from smartgw.control.tenants.records import Tenant, tenant_key
from smartgw.features.apps.access_config import read_access_config
from smartgw.features.apps.domain_keys import domain_key
from smartgw.features.apps.records import PLATFORM, App, RulesHead, app_key, register, rules_key
from smartgw.features.changes.api.authorization import authorize, can_access_past_change
from smartgw.features.changes.api.document import ChangeDocument
from smartgw.features.changes.history import PastRecord
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.records import DomainClaim
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.features.tenants.checks import SelfService
from smartgw.features.tenants.entitlements import Entitlements
from smartgw.features.tenants.feature import record_affected_tenants
from smartgw.features.tenants.ledger import Ledger
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.proxy.auth.jwt import Caller, Role
from smartgw.state.config_state import ConfigState
from smartgw.state.interface import (
    BY_GATEWAY,
    Authorship,
    ChangeRefused,
    Intent,
    NameTaken,
)

Change = dict[str, Any]
OK = "ok"
ACME = Permissions(frozenset({"acme"}))
ALL: dict[str, Any] = {"name": "all"}
API = {"name": "api", "match": [{"prefix": "/api"}]}
PYTHON = {"python": {"file": "audit.py"}}
PLAIN_LOGIN = {"forward_auth": {"url": "http://10.0.0.1/"}}


def app(app_id: str = "shop", tenant: str | None = "acme", **fields: Any) -> Change:
    return {app_key(app_id): register(app_id=app_id, tenant=tenant, **fields)}


def catalog(*deployed: str, fallback_on: tuple[int, ...] = (), **fields: Any) -> Change:
    deployments = [{"id": name, "app": name, **fields} for name in deployed]
    document = {"models": {"m": deployments}, "fallback_on": {"m": [*fallback_on]}}
    return app("chat", access=read_access_config({"catalog": document}))


def rules(app_id: str = "shop", **document: Any) -> Change:
    content = json.dumps(document, separators=(",", ":")).encode()
    return {rules_key(app_id): RulesHead(app_id, content)}


def tenant(**limits: Any) -> Change:
    return {tenant_key("acme"): Tenant("acme", **limits)}


def secret(owner: str | None) -> Change:
    record = Secret(owner, "token", "sealed")
    return {record.key: record}


def claim(domain: str, app_id: str, status: ClaimState = ClaimState.PENDING) -> Change:
    mapped = status is ClaimState.ACTIVE
    record = DomainClaim(domain, app_id, "t", status, mapped=mapped, since=0.0, requested_at=0.0)
    return {domain_key(domain, app_id): record}


def deleted(change: Change) -> Change:
    return dict.fromkeys(change)


def state(records: Change) -> ConfigState:
    return ConfigState().with_change(records)[0]


def outcome(check: Callable[[], object]) -> str:
    try:
        check()
    except NameTaken:
        return "name_taken"
    except (ApiError, ChangeRefused) as error:
        return error.reason
    return OK


def by_token(permissions: Permissions) -> Intent:
    return Intent(Authorship("ann", "request", "c1/gateway", permissions=permissions))


def self_service(before: Change, change: Change, permissions: Permissions = ACME) -> str:
    checks = SelfService(is_hosted="hosted".__eq__, has_file=lambda name: name == "audit.py")
    return outcome(lambda: checks.check(state(before), change, by_token(permissions)))


SUSPENDED = app(state="suspended", hostnames=["shop.example.com"])
RIVAL_APP = app("theirs", "rival")
SELF_SERVICE: dict[str, tuple[Change, Change, str]] = {
    "new app": ({}, app(), OK),
    "suspend": (app(), app(state="suspended"), "not_allowed"),
    "resume": (SUSPENDED, app(), "not_allowed"),
    "delete suspended app": (SUSPENDED, deleted(app()), "not_allowed"),
    "unproven hostname": ({}, app(hostnames=["a.example"]), "not_entitled"),
    "granted hostname": (tenant(hostnames=1), app(hostnames=["a.example"]), OK),
    "existing hostname": (app(hostnames=["a.example"]), app(hostnames=["a.example"]), OK),
    "id of a hosted app": ({}, app("hosted"), "name_taken"),
    "label of a hosted app": ({}, app(label="hosted"), "name_taken"),
    "own hosted app": (app("hosted"), app("hosted", limit=5), OK),
    "own label": (app(label="hosted"), app(label="hosted", limit=5), OK),
    "deploy own app": (app(), catalog("shop"), OK),
    "deploy foreign app": (RIVAL_APP, catalog("theirs"), "unknown_app"),
    "deploy unregistered app": ({}, catalog("hosted"), "unknown_app"),
    "keep granted deployment": (
        RIVAL_APP | app() | catalog("theirs"),
        catalog("theirs", "shop"),
        OK,
    ),
    "take over foreign app": (RIVAL_APP, app("theirs"), "unknown_app"),
    "priority of granted deployment": (
        RIVAL_APP | catalog("theirs"),
        catalog("theirs", priority=1),
        OK,
    ),
    "settings of own deployment": (
        app(),
        catalog("shop", fallback_on=(500,), llm={"model": "x"}),
        OK,
    ),
    "model of granted deployment": (
        RIVAL_APP | catalog("theirs"),
        catalog("theirs", llm={"model": "x"}),
        "not_allowed",
    ),
    "price of granted deployment": (
        RIVAL_APP | catalog("theirs", llm={"weights": {"input": 9}}),
        catalog("theirs"),
        "not_allowed",
    ),
    "free errors on granted deployment": (
        RIVAL_APP | catalog("theirs"),
        catalog("theirs", fallback_on=(500,)),
        "not_allowed",
    ),
    "id of a deployed app": (catalog("gpu"), app("gpu"), "name_taken"),
    "id in an enrollment token": (
        {"tokens.t": EnrollmentToken("t", "0" * 64, ("gpu",), uses=1, expires=0.0)},
        app("gpu"),
        "name_taken",
    ),
    "foreign rules": (RIVAL_APP, rules("theirs"), "unknown_app"),
    "platform rules": ({}, rules(PLATFORM), "unknown_app"),
    "python": (app(), rules(plugins=[PYTHON]), "not_entitled"),
    "python in a route": (app(), rules(routes=[ALL | {"plugins": [PYTHON]}]), "not_entitled"),
    "granted python": (app() | tenant(plugins=("python",)), rules(plugins=[PYTHON]), OK),
    "existing python": (app() | rules(plugins=[PYTHON]), rules(plugins=[PYTHON], routes=[]), OK),
    "python beside existing python": (
        app() | rules(plugins=[PYTHON]),
        rules(plugins=[PYTHON, {"python": {"file": "other.py"}}]),
        "not_entitled",
    ),
    "missing python file": (
        app() | tenant(plugins=("python",)),
        rules(plugins=[{"python": {"file": "other.py"}}]),
        "missing_plugin",
    ),
    "http login": (app(), rules(plugins=[PLAIN_LOGIN]), "not_allowed"),
    "existing http login": (app() | rules(plugins=[PLAIN_LOGIN]), rules(plugins=[PLAIN_LOGIN]), OK),
    "http upstream": (app(), rules(upstreams={"u": {"urls": ["http://a/"]}}), "not_allowed"),
    "host header": (
        app(),
        rules(upstreams={"u": {"urls": ["https://a/"], "host_header": "localhost"}}),
        "not_allowed",
    ),
    "host header for a login": (
        app() | rules(plugins=[{"forward_auth": {"url": "https://a/"}}]),
        rules(plugins=[{"forward_auth": {"url": "https://a/", "host_header": "localhost"}}]),
        "not_allowed",
    ),
    "https upstream": (app(), rules(upstreams={"u": {"urls": ["https://a/"]}}), OK),
    "delete app with its rules": (app() | rules(), deleted(app() | rules()), OK),
    "delete app but not its rules": (app() | rules(), deleted(app()), "in_use"),
    "delete deployed app": (app() | catalog("shop"), deleted(app()), "in_use"),
    "claim": (app(hostnames=["a.example"]) | app("new"), claim("a.example", "new"), OK),
    "claim from suspended app": (
        SUSPENDED | app("new"),
        claim("shop.example.com", "new"),
        "not_allowed",
    ),
    "claim below its wildcard": (
        SUSPENDED | app("new") | claim("*.shop.example.org", "shop", ClaimState.ACTIVE),
        claim("www.shop.example.org", "new"),
        "not_allowed",
    ),
    "release by suspended app": (
        SUSPENDED,
        claim("shop.example.com", "shop", ClaimState.RELEASED),
        "not_allowed",
    ),
    "release by another app": (
        SUSPENDED | app("new"),
        claim("shop.example.com", "new", ClaimState.RELEASED),
        OK,
    ),
    "wildcard": ({}, app(hostnames=["*.shop.test"]), "not_allowed"),
    "default app": ({}, app(hostnames=["*"]), "not_allowed"),
    "existing wildcard": (app(hostnames=["*"]), app(hostnames=["*"], limit=1), OK),
    "listener": (app(), app(listener="red"), "not_allowed"),
    "leaving a listener": (app(listener="red"), app(), "not_allowed"),
    "name on a listener": (
        app(listener="red"),
        app(listener="red", hostnames=["shop.test"]),
        "not_allowed",
    ),
    "id of a site": ({}, app("site.shop.example"), "not_allowed"),
    "id of a backend": ({}, app("svc.prod.api.80"), "not_allowed"),
    "id that resembles a site": ({}, app("site-shop"), OK),
    "own site": (app("site.shop.example"), app("site.shop.example", limit=5), OK),
    "controller's label": ({}, app(labels={"k8s/served": "x"}), "not_allowed"),
    "removing a controller's label": (app(labels={"k8s/holder.a": "x"}), app(), "not_allowed"),
    "keeping a controller's label": (
        app(labels={"k8s/served": "x"}),
        app(labels={"k8s/served": "x", "team": "a"}),
        OK,
    ),
    "claim by another tenant": (SUSPENDED | RIVAL_APP, claim("shop.example.com", "theirs"), OK),
}


@pytest.mark.parametrize("name", SELF_SERVICE)
def test_platform_only_changes(name: str) -> None:
    before, change, expected = SELF_SERVICE[name]
    assert self_service(before, change) == expected
    assert self_service(before, change, UNRESTRICTED) == OK


@pytest.mark.parametrize(
    ("owner", "listener", "expected"),
    [("rival", None, "name_taken"), ("rival", "red", OK), ("acme", None, OK), (None, None, OK)],
)
def test_a_wildcard_reserves_the_names_below_it_on_its_listener(
    owner: str | None, listener: str | None, expected: str
) -> None:
    site = app("site", owner, hostnames=["*.shop.test"], listener=listener)
    before = tenant(hostnames=1) | site
    assert self_service(before, app(hostnames=["a.b.shop.test"])) == expected
    assert self_service(before, app(hostnames=["*.b.shop.test"]), UNRESTRICTED) == expected


def test_the_default_tenant_may_register_its_hosted_apps() -> None:
    assert self_service({}, app("hosted", None), Permissions(frozenset({"default"}))) == OK


USES_SECRET = rules(plugins=[{"headers": {"request": {"set": {"X-Token": "secret:token"}}}}])
ENTITLEMENTS: dict[str, tuple[Change, Change, str]] = {
    "last app": (tenant(apps=2) | app() | RIVAL_APP, app("new"), OK),
    "too many apps": (tenant(apps=1) | app(), app("new"), "not_entitled"),
    "too many apps at once": (tenant(apps=1), app() | app("new"), "not_entitled"),
    "replace an app": (tenant(apps=1) | app(), deleted(app()) | app("new"), OK),
    "update above a lowered limit": (tenant(apps=0) | app(), app(limit=5), OK),
    "no tenant record": ({}, app(hostnames=["a.example"]), OK),
    "update tenant with apps": (tenant() | app(), tenant(apps=5), OK),
    "last hostname": (tenant(hostnames=1), app(hostnames=["a.example"]), OK),
    "too many hostnames": (tenant(hostnames=0), app(hostnames=["a.example"]), "not_entitled"),
    "last route": (tenant(routes=1) | app(), rules(routes=[ALL]), OK),
    "too many routes": (tenant(routes=1) | app(), rules(routes=[API, ALL]), "not_entitled"),
    "no limits": (tenant() | app(), app("new", hostnames=["a.example"]) | rules(routes=[ALL]), OK),
    "granted plugin": (tenant(plugins=("python",)) | app(), rules(plugins=[PYTHON]), OK),
    "other plugin": (tenant(plugins=()) | app(), rules(plugins=[PYTHON]), "not_entitled"),
    "move an app with rules": (
        tenant(routes=0) | RIVAL_APP | rules("theirs", routes=[ALL]),
        app("theirs"),
        "not_entitled",
    ),
    "keep rules above a lowered limit": (
        tenant(routes=0) | app() | rules(routes=[ALL]),
        app(limit=5),
        OK,
    ),
    "own secret": (app() | secret("acme"), USES_SECRET, OK),
    "foreign secret": (app() | secret("rival") | secret(None), USES_SECRET, "unknown_secret"),
    "delete used secret": (app() | secret("acme") | USES_SECRET, deleted(secret("acme")), "in_use"),
    "delete unused secret": (app() | secret("acme"), deleted(secret("acme")), OK),
    "delete tenant with apps": (tenant() | app(), deleted(tenant()), "in_use"),
    "delete empty tenant": (tenant() | RIVAL_APP, deleted(tenant()), OK),
}


@pytest.mark.parametrize("name", ENTITLEMENTS)
def test_entitlements(name: str) -> None:
    before, change, expected = ENTITLEMENTS[name]
    entitlements = Entitlements(pending=lambda *_: (), ledger=Ledger())
    assert outcome(lambda: entitlements.check(state(before), change, BY_GATEWAY)) == expected


def test_the_cached_app_count_follows_the_state() -> None:
    entitlements = Entitlements(pending=lambda *_: (), ledger=Ledger())
    desired = state(tenant(apps=2) | app())
    assert outcome(lambda: entitlements.check(desired, app("new"), BY_GATEWAY)) == OK
    desired = desired.with_change(app("second"))[0]
    assert outcome(lambda: entitlements.check(desired, app("new"), BY_GATEWAY)) == "not_entitled"
    desired = desired.with_change(deleted(app()))[0]
    assert outcome(lambda: entitlements.check(desired, app("new"), BY_GATEWAY)) == OK


def test_apps_in_staged_rollouts_count_toward_the_limit() -> None:
    entitlements = Entitlements(pending=lambda *_: [("r-1", app("staged"))], ledger=Ledger())
    assert (
        outcome(lambda: entitlements.check(state(tenant(apps=1)), app(), BY_GATEWAY))
        == "not_entitled"
    )


READ_ONLY = Permissions(ACME.tenants, frozenset({Permission.READ}))


@pytest.mark.parametrize(
    ("permissions", "owner", "expected"),
    [
        (ACME, "acme", OK),
        (ACME, "rival", "unknown_tenant"),
        (ACME, None, "not_allowed"),
        (READ_ONLY, "acme", "not_allowed"),
        (READ_ONLY, "rival", "unknown_tenant"),
        (Permissions(frozenset()), "acme", "unknown_tenant"),
        (UNRESTRICTED, None, OK),
    ],
)
def test_writing_needs_the_tenant_and_the_right(
    permissions: Permissions, owner: str | None, expected: str
) -> None:
    assert outcome(lambda: allow(permissions, Permission.WRITE, owner)) == expected


def test_the_tenant_is_inferred_only_when_it_is_unambiguous() -> None:
    both = Permissions(frozenset({"acme", "beta"}))
    assert resolve_tenant(ACME, None) == "acme"
    assert resolve_tenant(both, "beta") == "beta"
    assert resolve_tenant(Permissions(frozenset({"acme", "default"})), None) is None
    with pytest.raises(ApiError, match="acme, beta"):
        resolve_tenant(both, None)
    assert outcome(lambda: resolve_tenant(ACME, "rival")) == "unknown_tenant"
    assert outcome(lambda: resolve_tenant(Permissions(frozenset()), None)) == "unknown_tenant"


def call_with(permissions: Permissions) -> ApiRequest:
    caller = Caller(Role.SERVICE, "issuer", "ann", "ann", permissions=permissions)
    return ApiRequest(cast("Any", None), caller, {}, None, None, Permission.WRITE)


def authorization_outcome(
    document: ChangeDocument, permissions: Permissions, *, dry_run: bool = False
) -> str:
    desired = state(app() | RIVAL_APP)
    return outcome(lambda: authorize(call_with(permissions), document, desired, dry_run=dry_run))


@pytest.mark.parametrize(
    ("wanted", "expected"),
    [
        (app(limit=5), OK),
        (app("new") | {rules_key("new"): b"{}"}, OK),
        (app(tenant="rival"), "unknown_tenant"),
        (app("theirs"), "unknown_app"),
        ({rules_key("theirs"): b"{}"}, "unknown_app"),
        ({rules_key("unregistered"): b"{}"}, "unknown_app"),
        ({rules_key(PLATFORM): b"{}"}, "not_allowed"),
        (tenant(apps=100), "not_allowed"),
    ],
)
@pytest.mark.parametrize("dry_run", [False, True])
def test_a_change_may_touch_only_the_tenants_own_records(
    wanted: Change, expected: str, dry_run: bool
) -> None:
    assert authorization_outcome(ChangeDocument(dict(wanted)), ACME, dry_run=dry_run) == expected
    assert authorization_outcome(ChangeDocument(dict(wanted)), UNRESTRICTED, dry_run=dry_run) == OK


@pytest.mark.parametrize("permissions", [READ_ONLY, Permissions(granted=READ_ONLY.granted)])
def test_a_read_only_token_may_only_do_a_dry_run(permissions: Permissions) -> None:
    assert authorization_outcome(ChangeDocument(app()), permissions) == "not_allowed"
    assert authorization_outcome(ChangeDocument(app()), permissions, dry_run=True) == OK


def test_foreign_deletions_are_dropped_and_new_apps_get_the_tokens_tenant() -> None:
    document = ChangeDocument(deleted(RIVAL_APP | rules("theirs") | app()) | app("new", None))
    assert authorization_outcome(document, ACME) == OK
    assert document.contents == deleted(app()) | app("new")


@pytest.mark.parametrize(
    ("past", "visible"),
    [
        (PastRecord(app_key("shop"), None, App("shop", tenant="acme")), True),
        (
            PastRecord(app_key("shop"), App("shop", tenant="rival"), App("shop", tenant="acme")),
            False,
        ),
        (PastRecord(app_key("theirs"), None, App("theirs", tenant="acme")), False),
        (PastRecord(rules_key("shop"), None, b"{}"), True),
        (PastRecord(rules_key("theirs"), None, b"{}"), False),
        (PastRecord(rules_key(PLATFORM), None, b"{}"), False),
    ],
    ids=["own", "acquired", "given away", "own rules", "foreign rules", "platform rules"],
)
async def test_a_past_change_is_visible_only_if_it_was_and_still_is_the_tenants(
    past: PastRecord, visible: bool
) -> None:
    # No record is newer than the generation, and no tenant has been deleted since.
    past_write = AsyncMock(return_value=None)
    store = cast("Any", SimpleNamespace(state=state(app() | RIVAL_APP), past_write=past_write))
    assert await can_access_past_change(call_with(ACME), [past], store, generation=100) == visible
    assert await can_access_past_change(call_with(UNRESTRICTED), [past], store, generation=100)


def test_record_ownership() -> None:
    desired = state(app())
    assert desired.tenants_of(App("plain")) == ("default",)
    assert desired.tenants_of(ApiKey("0" * 12, "", (), tenant="acme")) == ("acme",)
    assert desired.tenants_of(RulesHead("shop", b"{}")) == ("acme",)
    assert desired.tenants_of(RulesHead(PLATFORM, b"{}")) == ()
    assert desired.tenants_of(Secret(None, "token", "sealed")) == ()


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (app(tenant="rival"), {"acme", "rival"}),
        (app("new", "beta") | rules("new"), {"beta"}),
        (rules(PLATFORM), {None}),
    ],
)
def test_a_write_notes_the_tenants_it_affects(change: Change, expected: set[str | None]) -> None:
    intent = by_token(UNRESTRICTED)
    record_affected_tenants(state(app()), change, intent)
    assert intent.author.tenants == expected
