"""Which changes to rules are reported as the loss of a guard."""

import json
from itertools import product
from typing import Any

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from smartgw.features.apps.effects import app_effects
from smartgw.features.apps.exposure import AccessLevel, app_access, direct_access
from smartgw.features.apps.guard_changes import (
    AutomaticNames,
    GuardChange,
    _guard_noun,
    compare_rules,
)
from smartgw.features.apps.queries import get_rules
from smartgw.features.apps.records import App, RulesHead, app_key, rules_key
from smartgw.features.apps.rule_effects import rule_effects
from smartgw.proxy.app_rules import read
from smartgw.proxy.plugins.plugin import Plugin
from smartgw.proxy.plugins.registry import PLUGINS
from smartgw.proxy.plugins.scrypt import hash_password
from smartgw.routing.access_config import AppAccessConfig
from smartgw.routing.rules.document import RulesRefused
from smartgw.routing.rules.plugin_entry import Admits
from smartgw.routing.rules.table import FoundRoute, RouteTable
from smartgw.state.config_state import ConfigState
from smartgw.state.going_back import go_back
from smartgw.state.settings import SETTINGS_KEY, SharedSettings

Json = dict[str, Any]
GUARD = [{"ip_filter": {"allow": ["10.0.0.0/8"]}}]
USERS = {"anna": hash_password(b"secret", bytes(16))}
PASSWORD = [{"basic_auth": {"users": USERS}}]
EXEMPT_HOOKS = [{"sign_in": {"users": USERS, "exempt": ["/hooks"]}}]
TO_SHOP = {"routes": [{"name": "rest", "to": "shop"}], "upstreams": {"shop": {"app": "shop"}}}
REST = {"name": "rest"}


def route(name: str, *, plugins: Any = (), priority: int = 0, **match: Any) -> Json:
    return {"name": name, "match": [match], "plugins": list(plugins), "priority": priority}


ADMIN = route("admin", prefix="/admin", plugins=GUARD)
ORGS = route("admin", prefix="/orgs/{org}/admin", plugins=GUARD)
DENIED = {"denied": {"status": 403}}
DENY_LIST = [{"ip_filter": {"deny": ["192.0.2.0/24"]}}]
TO_DENIED = {**ADMIN, "plugins": [], "to": "denied"}


def with_blocked(prefix: str) -> Json:
    blocked = {**route("blocked", prefix=prefix, priority=1), "to": "denied"}
    return {"routes": [ADMIN, REST, blocked], "upstreams": DENIED}


def changes(old: Json | list[Json], new: Json | list[Json]) -> list[GuardChange]:
    before, after = (
        read({"routes": each} if isinstance(each, list) else each) for each in (old, new)
    )
    return compare_rules("shop", before, after, AutomaticNames(b"shop", (b"apps.test",)))


@pytest.mark.parametrize(
    ("old", "new", "example"),
    [
        ([ADMIN, REST], [{**ADMIN, "plugins": []}, REST], "GET /admin would become public"),
        ([ADMIN, REST], [REST], "GET /admin would become public through route rest"),
        ([ADMIN, REST], [], "GET /admin would become public"),
        ([ADMIN, REST], [route("admin", path="/admin", plugins=GUARD), REST], "/admin/example"),
        ([ADMIN, REST], [ADMIN, REST, route("new", prefix="/admin/x")], "GET /admin/x would"),
        ([ADMIN, REST], [ADMIN, {**REST, "priority": 1}], "GET /admin would"),
        ([ORGS, REST], [ORGS, REST, route("acme", prefix="/orgs/acme")], "GET /orgs/acme/admin "),
        ([ORGS], [ORGS, route("new", path="/orgs/{id}/admin/x")], "GET /orgs/example/admin/x"),
        ([ADMIN], [ADMIN, route("new", prefix="/admin", methods=["PUT"])], "PUT /admin"),
        ([ADMIN], [ADMIN, route("new", prefix="/admin", query={"a": "1"})], "GET /admin?a=1"),
        ([ADMIN], [ADMIN, route("new", prefix="/admin", cookies={"a": "1"})], "(Cookie: a=1)"),
        ([ADMIN], [ADMIN, route("new", prefix="/admin", hostnames=["*.a.test"])], "example.a.test"),
        ([ADMIN], [ADMIN, route("new", prefix="/admin", clients=["192.0.2.7"])], "from 192.0.2.7"),
        ([ADMIN], [ADMIN, route("new", regex="/admin/[0-9]+")], "GET /admin/0"),
        ([ADMIN, REST], {"routes": [ADMIN, REST], "literal_paths": True}, "GET /admin;"),
        ([ADMIN, REST], [ADMIN, REST, route("new", prefix="/Admin", priority=1)], "GET /Admin "),
        ({"routes": [{**ADMIN, "plugins": [], "to": "denied"}], "upstreams": DENIED}, [], "/admin"),
    ],
)
def test_a_lost_guard_is_shown_with_an_example(old: Any, new: Any, example: str) -> None:
    ((message, needs_force),) = changes(old, new)
    assert message.startswith("requests for route admin of shop lose the guard ")
    assert example in message
    assert needs_force


@pytest.mark.parametrize(
    "rules",
    [
        [REST, {**ADMIN, "name": "renamed"}],
        [ADMIN, REST, route("new", prefix="/blog")],
        [ADMIN, REST, route("new", prefix="/Blog")],
        with_blocked("/blog"),
        with_blocked("/admin/x"),
        [ADMIN, REST, route("new", regex=r"/images/.*\.png")],
        [ADMIN, REST, route("new", prefix="/{page}")],
        [route("admin", prefix="/{page}", plugins=GUARD), REST],
        [route("blog", prefix="/blog")],
        [{**ADMIN, "plugins": [{"respond": {"status": 403}}]}, REST],
        {"plugins": GUARD},
    ],
)
def test_a_harmless_change_is_not_reported(rules: Any) -> None:
    assert not changes([ADMIN, REST], rules)


NAMED = route("admin", prefix="/admin", hostnames=["shop.example"], plugins=GUARD)
AUTOMATIC = ["shop.apps.test"]


@pytest.mark.parametrize(
    ("added", "example"),
    [
        (route("new", prefix="/admin", hostnames=AUTOMATIC), "GET /admin (Host: shop.apps.test, "),
        (route("new", path="/admin/users", hostnames=AUTOMATIC), "GET /admin/users (Host: "),
        (route("new", prefix="/admin", hostnames=AUTOMATIC, methods=["PUT"]), "PUT /admin "),
        (route("new", prefix="/admin", hostnames=["*.apps.test"]), "GET /admin (Host: "),
        (route("new", prefix="/admin"), "GET /admin (under the base domain) would become public"),
        (route("new", hostnames=AUTOMATIC, plugins=PASSWORD), "would go to route new"),
        (route("new", hostnames=AUTOMATIC), None),
        (route("new", prefix="/blog", hostnames=AUTOMATIC), None),
        (route("new", prefix="/admin", hostnames=AUTOMATIC, plugins=GUARD), None),
        (route("new", prefix="/admin", hostnames=["staging.example"]), None),
        (route("new", prefix="/admin", hostnames=["*.customers.test"]), None),
        ({**route("new", prefix="/admin", hostnames=AUTOMATIC), "to": "blog"}, None),
        ({**route("new", prefix="/admin", hostnames=AUTOMATIC), "to": "denied"}, None),
    ],
)
def test_opening_a_named_guards_path_at_the_automatic_name_needs_force(
    added: Json, example: str | None
) -> None:
    upstreams = {"blog": {"app": "blog"}, **DENIED}
    new = {"routes": [NAMED, REST, added], "upstreams": upstreams}
    found = changes([NAMED, REST], new)
    assert [force for _, force in found] == ([] if example is None else [True])
    assert example is None or example in found[0].message
    # An exception that is already there needs no second confirmation.
    assert not changes(
        new, {**new, "routes": [NAMED, REST, added, route("x", path="/x", hostnames=["a.test"])]}
    )


@pytest.mark.parametrize("settings", [{}, {"base_domains": ["apps.test"]}])
@pytest.mark.parametrize(("hostname", "needs_force"), [("shop.apps.test", True), ("a.test", False)])
def test_an_apps_automatic_name_is_known_from_the_state(
    settings: Json, hostname: str, needs_force: bool
) -> None:
    state, _ = ConfigState().with_change({SETTINGS_KEY: SharedSettings.of(settings)})
    before = with_rules(state, "shop", {"routes": [NAMED, REST]})
    added = route("new", prefix="/admin", hostnames=[hostname])
    after = with_rules(before, "shop", {"routes": [NAMED, REST, added]})
    effects = rule_effects(before, after, rules_key("shop"))
    assert any(effect.needs_force for effect in effects) == needs_force


def test_going_back_does_not_reopen_the_automatic_name() -> None:
    opened = [NAMED, REST, route("new", prefix="/admin", hostnames=AUTOMATIC)]
    older = with_rules(ConfigState(), "shop", {"routes": opened}).record(rules_key("shop"))
    newest = with_rules(ConfigState(), "shop", {"routes": [NAMED, REST]})
    change, kept = go_back(newest, {rules_key("shop"): older})
    assert kept
    assert get_rules(newest.with_change(change)[0], "shop") == get_rules(newest, "shop")


def test_a_fixed_refusal_covers_other_spellings_like_any_guard() -> None:
    blocked = {"routes": [{**ADMIN, "plugins": [], "to": "denied"}, REST], "upstreams": DENIED}
    table = RouteTable("shop", read(blocked))
    assert not isinstance(table.find(b"GET", b"shop", b"", b"/admin;", []), FoundRoute)
    assert isinstance(table.find(b"GET", b"shop", b"", b"/blog;", []), FoundRoute)
    assert not changes([ADMIN, REST], blocked)


def test_an_unchanged_expression_needs_no_force() -> None:
    admin = route("admin", regex=".*/admin", plugins=GUARD)
    assert not changes([admin, REST], [admin, route("blog", prefix="/blog"), REST])


def test_doubt_about_an_expression_needs_force() -> None:
    ((message, needs_force),) = changes([ADMIN], [ADMIN, route("images", regex=r".*\.png")])
    assert "may go to route images and lose the guard ip_filter" in message
    assert message.endswith("because of a regular expression")
    assert needs_force


def test_the_example_is_a_sentence_if_another_guard_remains() -> None:
    other = [{"forward_auth": {"url": "https://auth.example/check"}}]
    old = {"plugins": [*GUARD, *other]}
    ((message, _),) = changes(old, {"plugins": other})
    assert message == "shop loses the guard ip_filter; for example, this affects GET /"


def test_a_guard_of_the_whole_app_is_reported_once() -> None:
    ((message, _),) = changes({"plugins": GUARD}, [ADMIN, REST, route("blog", prefix="/blog")])
    assert message.startswith("shop loses the guard ip_filter; for example, GET /")


def test_another_routes_address_list_is_no_substitute() -> None:
    wider = route("new", prefix="/admin/x", plugins=[{"ip_filter": {"deny": ["::1"]}}])
    assert [needs_force for _, needs_force in changes([ADMIN], [ADMIN, wider])] == [True]


@pytest.mark.parametrize(
    ("name", "field"), [("sign_in", "groups"), ("require_caller", "ids"), ("ip_filter", "allow")]
)
def test_the_apps_guard_is_no_substitute_for_a_routes_own(name: str, field: str) -> None:
    admins, staff, more_staff = (
        [{name: {field: ["::1", "::2", "::3"][:size]}}] for size in (1, 2, 3)
    )
    admin = {**ADMIN, "plugins": admins}
    for plugins, routes in (
        (staff, [REST]),
        (more_staff, [REST]),
        (staff, [admin, REST, route("new", prefix="/admin/x")]),
    ):
        old = {"plugins": staff, "routes": [admin, REST]}
        message, needs_force = changes(old, {"plugins": plugins, "routes": routes})[0]
        assert message.startswith(f"requests for route admin of shop lose the guard {name}; ")
        assert needs_force
    assert changes({"plugins": staff + admins}, {"plugins": staff})[0].needs_force
    assert not changes({"plugins": staff + admins}, {"plugins": admins})
    assert not changes({"plugins": staff + admins}, {"plugins": more_staff + admins})


def test_a_public_app_is_not_said_to_become_public() -> None:
    assert changes({"plugins": [{"ip_filter": {"deny": ["::1"]}}]}, {}) == [
        ("shop loses the guard ip_filter; for example, this affects GET /", True)
    ]


def with_rules(state: ConfigState, app_id: str, rules: Json) -> ConfigState:
    head = RulesHead(app_id, json.dumps(rules, separators=(",", ":")).encode())
    return state.with_change({app_key(app_id): App(app_id), rules_key(app_id): head})[0]


@pytest.mark.parametrize("plugins", [GUARD, PASSWORD])
def test_a_route_to_a_guarded_app_exposes_nothing(plugins: list[Json]) -> None:
    guarded = with_rules(ConfigState(), "shop", {"plugins": plugins})
    routed = with_rules(with_rules(ConfigState(), "shop", {}), "blog", TO_SHOP)
    both = with_rules(guarded, "blog", TO_SHOP)
    assert not list(rule_effects(guarded, both, rules_key("blog")))
    assert not list(rule_effects(routed, both, rules_key("shop")))
    assert app_access(both, App("shop")) == direct_access(guarded, "shop")


@pytest.mark.parametrize(
    ("plugins", "level"), [([], AccessLevel.PARTLY_PUBLIC), (PASSWORD, AccessLevel.INTERNAL)]
)
def test_a_route_publishes_an_internal_app_unless_it_has_a_guard(
    plugins: list[Json], level: AccessLevel
) -> None:
    state = with_rules(with_rules(ConfigState(), "shop", {"plugins": plugins}), "blog", TO_SHOP)
    shop = App("shop", access=AppAccessConfig(anyone=False, keys=True, internal=True))
    state, _ = state.with_change({app_key("shop"): shop})
    assert app_access(state, shop).level is level


@pytest.mark.parametrize(
    ("target", "is_guard"),
    [
        ({"routes": [{**ADMIN, "plugins": [{"respond": {"status": 403}}]}, REST]}, True),
        ({"routes": [TO_DENIED, REST], "upstreams": DENIED}, True),
        ({"routes": [TO_DENIED, REST], "upstreams": {"denied": {"status": 401}}}, True),
        ({"plugins": DENY_LIST}, True),
        ({"routes": [TO_DENIED, REST], "upstreams": {"denied": {"status": 503}}}, False),
        ({"routes": [{**ADMIN, "plugins": [{"respond": {"status": 200}}]}, REST]}, False),
        ({"plugins": [{"rate_limit": {"requests": 10, "window": 1}}]}, False),
    ],
)
def test_removing_a_guard_of_a_public_app_needs_force(target: Json, is_guard: bool) -> None:
    before = with_rules(ConfigState(), "shop", target)
    assert direct_access(before, "shop").level is AccessLevel.PUBLIC
    effects = rule_effects(before, with_rules(before, "shop", {}), rules_key("shop"))
    assert any(effect.needs_force for effect in effects) == is_guard


def test_a_policy_that_closes_another_apps_route_is_reported() -> None:
    key = app_key("shop")
    without = with_rules(with_rules(ConfigState(), "shop", {"plugins": PASSWORD}), "blog", TO_SHOP)
    with_policy, _ = without.with_change({key: App("shop", policy="staff")})
    closed = "app blog cannot send requests to app shop unless it has the same policy"
    assert closed in [effect.message for effect in app_effects(without, with_policy, key)]


@pytest.mark.extended
def test_large_rules_can_be_edited_and_stop_at_the_work_limit() -> None:
    guarded = [route(f"a{n}", prefix=f"/a/{n}", plugins=GUARD) for n in range(900)]
    assert not changes([*guarded, REST], [*guarded[::-1], route("new", prefix="/b"), REST][::-1])
    unrelated = [route(f"b{n}", prefix=f"/b/{n}") for n in range(900)]
    ((message, needs_force),) = changes(guarded, unrelated)
    assert "too many of its routes change" in message
    assert needs_force


@pytest.mark.parametrize(
    ("name", "strict", "loose"),
    [
        ("ip_filter", {"allow": ["::1"]}, {"allow": ["::1", "::2"]}),
        ("ip_filter", {"deny": ["::1", "::2"]}, {"deny": ["::1"]}),
        ("basic_auth", {"users": {"a": "secret:a"}}, {"users": {"a": "secret:a", "b": "secret:b"}}),
        ("require_caller", {"ids": ["a"]}, {"ids": ["a"], "any": True}),
        ("sign_in", {"groups": ["a"]}, {"groups": ["a"], "exempt": ["/hooks"]}),
    ],
)
def test_only_widening_a_guard_is_reported(name: str, strict: Any, loose: Any) -> None:
    old, new = ([{**ADMIN, "plugins": [{name: each}]}] for each in (strict, loose))
    assert changes(old, new) == [
        (f"the changed {_guard_noun(name)} of shop may admit more callers to route admin", False)
    ]
    assert not changes(new, old)


@pytest.mark.parametrize(
    ("name", "old", "new"),
    [
        ("python", {"file": "a.py"}, {"file": "a.py", "on_failure": "pass"}),
        ("forward_auth", {"url": "http://a"}, {"url": "http://b"}),
    ],
)
def test_any_change_to_an_opaque_guard_is_reported(name: str, old: Any, new: Any) -> None:
    assert changes({"plugins": [{name: old}]}, {"plugins": [{name: new}]}) == [
        (f"the changed {_guard_noun(name)} of shop may admit more callers", False)
    ]


@pytest.mark.parametrize(
    ("name", "old", "new"),
    [
        ("ip_filter", {"allow": ["::1"]}, {"allow": ["::1", "::/0"]}),
        ("ip_filter", {"allow": ["::1"]}, {"allow": ["0.0.0.0/1", "128.0.0.0/1"]}),
        ("ip_filter", {"allow": ["::1"]}, {"deny": ["::2"]}),
        ("respond", {"status": 403}, {"status": 403, "except": ["0.0.0.0/0"]}),
    ],
)
def test_opening_a_guard_to_everyone_counts_as_losing_it(name: str, old: Any, new: Any) -> None:
    message = (
        f"the changed {_guard_noun(name)} of shop admits anyone; "
        "for example, GET / would become public"
    )
    assert changes({"plugins": [{name: old}]}, {"plugins": [{name: new}]}) == [(message, True)]


class _TokenPlugin(Plugin):
    guard = True


class _DescribedPlugin(_TokenPlugin):
    def admits(self) -> Admits:
        return Admits(credential="a signed URL")


@pytest.mark.parametrize(
    ("plugin", "level", "message"),
    [
        (_TokenPlugin, AccessLevel.PARTLY_PUBLIC, "The token plugin decides who gets in."),
        (_DescribedPlugin, AccessLevel.PRIVATE, "Every request needs a signed URL."),
    ],
)
def test_a_new_guard_plugin_is_protected_and_reported(
    monkeypatch: pytest.MonkeyPatch, plugin: type[Plugin], level: AccessLevel, message: str
) -> None:
    name = f"token{'' if plugin is _TokenPlugin else '2'}"  # results are cached by document
    monkeypatch.setitem(PLUGINS, name, plugin)
    ((_, needs_force),) = changes({"plugins": [{name: {}}]}, {})
    assert needs_force
    rules = RulesHead("shop", b'{"plugins":[{"%b":{}}]}' % name.encode())
    state, _ = ConfigState().with_change({app_key("shop"): App("shop"), rules_key("shop"): rules})
    assert direct_access(state, "shop") == (level, message)


# ---- a comparison with every request of a small universe ----

_SEGMENTS = st.lists(st.sampled_from(["a", "b", "{}", "a{}", "{}b"]), max_size=2)
_PATHS = st.one_of(
    st.builds(
        lambda kind, parts: {
            kind: "/" + "/".join(part.replace("{}", f"{{v{n}}}") for n, part in enumerate(parts))
        },
        st.sampled_from(["prefix", "prefix", "path"]),
        _SEGMENTS,
    ),
    st.sampled_from([{"regex": "/a/.*"}, {"regex": ".*b"}, {"regex": "/[ab]"}]),
)
_VALUES = ["1", "2", "1*", None, {"regex": "[12]"}]
_CONDITIONS: dict[str, list[Any]] = {
    "methods": [["GET"], ["POST"], ["GET", "POST"]],
    "hostnames": [["a.x.test"], ["*.x.test"], ["*.test"]],
    "sni": [["a.x.test"], ["*.x.test"]],
    "clients": [["10.0.0.0/8"], ["10.1.0.0/16"], ["192.0.2.1"]],
    **{field: [{"k": value} for value in _VALUES] for field in ("headers", "cookies", "query")},
}
_NAMES = [b"a.x.test", b"b.x.test", b"y.test", b"other"]
_INPUTS: dict[str, list[Any]] = {
    "methods": [b"PUT", b"GET", b"POST"],
    "hostnames": _NAMES,
    "sni": _NAMES,
    "clients": ["203.0.113.9", "10.1.0.1", "10.2.0.1", "192.0.2.1"],
    "headers": [[], [b"K: 1"], [b"K: 2"], [b"K: 13"]],
    "cookies": [[], [b"Cookie: k=1"], [b"Cookie: k=2"], [b"Cookie: k=13"]],
    "query": [b"", b"?k=1", b"?k=2", b"?k=13"],
}
_WORDS = [b"a", b"b", b"ab", b"az", b"z"]
_TARGETS = [b"/" + b"/".join(path) for size in range(3) for path in product(_WORDS, repeat=size)]
_TARGETS += [path + end for path in _TARGETS[1:] for end in (b"/", b"/z")]


@st.composite
def _edits(draw: st.DrawFn) -> tuple[list[Json], list[Json], list[str]]:
    fields = draw(st.lists(st.sampled_from(list(_CONDITIONS)), max_size=2, unique=True))
    conditions = st.fixed_dictionaries(
        {}, optional={field: st.sampled_from(_CONDITIONS[field]) for field in fields}
    )

    def new_route(name: str, plugins: Any) -> Json:
        match = draw(_PATHS) | draw(conditions)
        return route(name, plugins=plugins, priority=draw(st.sampled_from([0, 0, 1])), **match)

    old = [new_route("guarded", GUARD), new_route("open", ()), {**REST, "priority": -1}]
    added = [new_route("added", ()), new_route("second", GUARD)]
    changed = [{**each, "priority": 1 - each["priority"]} for each in old]
    candidates = st.sampled_from(old + added + changed)
    return old, draw(st.lists(candidates, min_size=1, unique_by=lambda each: each["name"])), fields


@pytest.mark.examples(150)
@given(_edits())
def test_the_result_agrees_with_the_route_tables(
    edit: tuple[list[Json], list[Json], list[str]],
) -> None:
    old, new, fields = edit
    try:
        tables = [RouteTable("shop", read({"routes": routes})) for routes in (old, new)]
    except RulesRefused:
        assume(False)
    inputs = [values if field in fields else values[:1] for field, values in _INPUTS.items()]

    def loses_guard() -> bool:
        for method, hostname, sni, client, header, cookie, query, path in product(
            *inputs, _TARGETS
        ):
            request = (method, hostname, sni, path + query, header + cookie, client)
            before = tables[0].find(*request)
            if isinstance(before, FoundRoute) and before.route.plugins:
                after = tables[1].find(*request)
                if isinstance(after, FoundRoute) and not after.route.plugins:
                    return True
        return False

    needs_force = any(change.needs_force for change in changes(old, new))
    assert needs_force or not loses_guard()
    is_guard_outranking = new[:1] == old[:1] and all(each["priority"] < 0 for each in new[1:])
    # At the automatic name, any route for the path comes before the guard of another hostname.
    names_hostname = not {"hostnames", "sni"}.isdisjoint(old[0]["match"][0])
    assert not (needs_force and is_guard_outranking and not names_hostname)
