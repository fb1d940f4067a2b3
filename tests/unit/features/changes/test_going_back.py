"""Every way of going back keeps closed what the newest state has closed."""

import itertools
import json
import random
from dataclasses import replace
from typing import NamedTuple

import pytest

from smartgw.base.secrets import Secret
from smartgw.control.sync.nacks import ChangeFilter
from smartgw.control.tenants.records import Tenant
from smartgw.features.apps.combined_rules import CLOSED, dump
from smartgw.features.apps.exposure import DEFAULT_ROUTE
from smartgw.features.apps.going_back import CLOSED_RECORDS
from smartgw.features.apps.parsed import parse_rules
from smartgw.features.apps.queries import get_app, get_rules, routing_update
from smartgw.features.apps.records import PLATFORM, App, Policy, RulesHead
from smartgw.features.changes.api.later_guards import with_later_guards
from smartgw.features.changes.backup.archive import Backup, BucketSnapshot
from smartgw.features.changes.backup.kept import with_reopened
from smartgw.features.changes.backup.plan import Sources, Target, make_plan
from smartgw.features.changes.backup.restore import state_of
from smartgw.features.credentials.tokens.records import ApiToken
from smartgw.features.hosts.records import REVOKED_EXPIRY
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.features.rollouts.going_back import guards_to_keep
from smartgw.features.rollouts.writes import check_nothing_opens, split
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.proxy.plugins.scrypt import hash_password
from smartgw.routing.access_config import OPEN_ACCESS, AppAccessConfig
from smartgw.routing.app_config import AppState
from smartgw.routing.rules.table import FoundRoute, RouteTable
from smartgw.settings.guards import safe_fallbacks
from smartgw.state.buckets import BucketKind
from smartgw.state.config_state import ConfigState, Draft, KeyValueEntry
from smartgw.state.going_back import go_back
from smartgw.state.interface import ChangeRefused
from smartgw.state.kinds import encode, key_of, path_of
from smartgw.state.settings import SharedSettings, stored_settings
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import Identity

OLD_HASH = hash_password(b"secret", bytes(16))
NEW_HASH = OLD_HASH.replace("AAAA", "BBBB", 1)
OFFICE = {"ip_filter": {"allow": ["10.0.0.0/8"]}}
MISSING = {"python": {"file": "missing.py"}}
KEY = ApiKey("k" * 12, "a" * 64, ("*",), groups=("staff",))
PUBLIC_KEY = Identity.from_seed(bytes(32)).public_key
GUARDS = [
    OFFICE,
    {"ip_filter": {"allow": ["10.1.0.0/16", "192.0.2.0/24"]}},
    {"ip_filter": {"deny": ["10.1.0.0/16"]}},
    {"basic_auth": {"users": {"anna": OLD_HASH, "bo": OLD_HASH}}},
    {"basic_auth": {"users": {"anna": NEW_HASH}}},
    {"sign_in": {"users": {"anna": OLD_HASH, "bo": NEW_HASH}}},
    {"sign_in": {"users": {"bo": OLD_HASH}, "exempt": ["/api"]}},
    {"sign_in": {"groups": ["staff"]}},
    {"require_caller": {"any": True}},
    {"require_caller": {"groups": ["staff"]}},
    {"respond": {"status": 403, "except": ["10.0.0.0/8"]}},
    {"forward_auth": {"url": "https://auth.example/check"}},
    {"python": {"file": "geo.py"}},
]
MATCHES = [
    {"prefix": "/"},
    {"prefix": "/admin"},
    {"prefix": "/admin/help"},
    {"prefix": "/api", "methods": ["POST"]},
]


class Request(NamedTuple):
    """`is_trusted` stands for the identity provider, the auth service and the Python plugin."""

    line: str
    client: str
    password: tuple[bytes, str] | None
    has_key: bool
    is_trusted: bool


REQUESTS = [
    Request(*fields)
    for fields in itertools.product(
        ["GET /", "GET /admin", "GET /admin/help", "POST /api"],
        ["10.1.0.1", "10.2.0.1", "192.0.2.1"],
        [None, (b"anna", OLD_HASH), (b"anna", NEW_HASH), (b"bo", OLD_HASH)],
        [False, True],
        [False, True],
    )
]


def rules(*plugins, app_id="wiki", **fields):
    return RulesHead(app_id, dump({"plugins": list(plugins), **fields}))


def policy(*plugins):
    return Policy("default", "team", dump({"plugins": list(plugins)}))


def snapshot(records, start=0):
    entries = [
        KeyValueEntry(key_of(record), encode(record), number, float(number))
        for number, record in enumerate(records, start + 1)
    ]
    return BucketSnapshot({entry.key: entry for entry in entries}, start + len(entries))


def state(records):
    return state_of(snapshot(records).records)


def change_between(older, newest):
    return dict.fromkeys(map(key_of, older)) | {key_of(record): record for record in newest}


def passes(plugin, request, key):
    match plugin.name:
        case "ip_filter":
            return plugin.allows(request.client)
        case "sign_in" if plugin.is_exempt(request.line.split()[1].encode()):
            return True
        case "basic_auth" | "sign_in" if plugin.users:
            return request.password in plugin.users.items()
        case "require_caller":
            return key is not None and ("any" in plugin.text or "staff" in key.groups)
        case "respond":
            return "except" in plugin.text and request.client.startswith("10.")
    return request.is_trusted


def verdicts(config):
    """Return the requests that reach the wiki, and those that no guard refuses."""
    update = routing_update(config, "wiki")
    access = update.config.access or OPEN_ACCESS
    if update.config.state is not AppState.ACTIVE or access.internal:
        return set(), set()
    parsed = parse_rules(update.rules)
    table = RouteTable("wiki", replace(parsed, routes=parsed.routes or (DEFAULT_ROUTE,)))
    shared = (*parse_rules(get_rules(config, PLATFORM)).plugins, *parsed.plugins)
    valid_key = next((key for key in config.all_of(ApiKey) if key.revoked is None), None)
    admitted, unrefused = set(), set()
    for request in REQUESTS:
        key = valid_key if request.has_key else None
        method, path = request.line.encode().split()
        found = table.find(method, b"wiki.example", b"", path, lines=())
        has_route = isinstance(found, FoundRoute)
        plugins = (*shared, *(found.route.plugins if has_route else ()))
        is_caller = access.anyone or (access.keys and key is not None)
        is_blocked = has_route and table.is_blocked(found.route)
        if is_caller and not is_blocked and all(passes(each, request, key) for each in plugins):
            unrefused.add(request)
            if has_route:
                admitted.add(request)
    return admitted, unrefused


def random_parts(rng, guards):
    def plugins():
        return rng.sample(guards, rng.choice([0, 0, 0, 1, 1, 2]))

    routes = [
        {"name": f"r{rng.randrange(2)}{number}", "match": [match], "plugins": plugins()}
        | ({"to": "blocked"} if rng.random() < 0.1 else {})
        for number, match in enumerate(MATCHES)
        if rng.random() < (0.4 if number else 0.8)
    ]
    return {
        "plugins": plugins(),
        "routes": routes,
        "policy": rng.sample(guards, rng.randint(1, 2)),
        "has_policy": rng.random() < 0.3,
        "platform": plugins() if rng.random() < 0.3 else [],
        "state": rng.choices([AppState.ACTIVE, AppState.SUSPENDED], [9, 1])[0],
        "access": rng.choice(
            [None] * 8
            + [AppAccessConfig(anyone=False, keys=True)] * 2
            + [AppAccessConfig(anyone=False, sessions=True), AppAccessConfig(internal=True)]
        ),
        "is_suspended": rng.random() < 0.1,
        "key": rng.choice([KEY, KEY, replace(KEY, revoked=1.0), replace(KEY, groups=())]),
    }


def records_of(parts):
    name = "team" if parts["has_policy"] else None
    return [
        App("wiki", state=parts["state"], access=parts["access"], policy=name),
        rules(*parts["plugins"], routes=parts["routes"], upstreams={"blocked": {"status": 403}}),
        policy(*parts["policy"]),
        rules(*parts["platform"], app_id=PLATFORM),
        Tenant("default", suspended=parts["is_suspended"]),
        parts["key"],
    ]


def random_pair(rng, guards):
    older, other = random_parts(rng, guards), random_parts(rng, guards)
    newest = {name: rng.choice([older, other])[name] for name in older}
    older["key"] = KEY
    return records_of(older), records_of(newest)


def deliver(changes, records):
    """Give a gateway one change, which leads to these records."""
    draft, revision = Draft(changes.target), changes.target.revision
    change = change_between(changes.target.all_of(object), records)
    for number, (key, record) in enumerate(change.items(), revision + 1):
        value = record and encode(record)
        draft.apply_entry(KeyValueEntry(key, value, number, 0.0, revision + len(change)))
    changes.apply(*draft.build(revision + len(change), "b"), 0.0)


def gateway_with(*versions):
    changes = ChangeFilter(lambda name: name != "missing.py")
    for records in versions:
        deliver(changes, records)
    return changes


def crash_twice(older, newest):
    """The second crash is counted by the next process, which has only what the first one saved."""
    first = gateway_with(older, newest)
    first.record_crash(1.0)
    second = ChangeFilter(lambda _: True)
    second.probation = first.probation
    second.record_crash(2.0)
    second.apply(first.target, first.target.full_diff(), 2.0)
    return second.active, second.kept


def lack_plugin(older, newest):
    changes = gateway_with(older, [*newest, App("other"), rules(MISSING, app_id="other")])
    assert changes.refused
    return changes.active, changes.kept


def restore(older, newest):
    file, live = snapshot(older), snapshot(newest, start=100)
    kind = BucketKind.STATE
    targets = {kind: Target(kind, live, source=file)}
    plan = make_plan(Sources(targets, Backup(0.0, {kind: file}), False, live, {}), now=200.0)
    return state_of((plan.writes[kind].source if plan.writes else live).records), plan.kept


def abort_rollout(older, newest, has_failed=False):
    desired = state(older)
    facts, staged = split(desired, change_between(older, newest))
    try:
        check_nothing_opens(desired, facts)
    except ChangeRefused:
        return None, []
    desired, _ = desired.with_change(facts)
    after, _ = desired.with_change(staged)
    _, kept = go_back(after, {key: desired.record(key) for key in staged})
    return desired.with_change(guards_to_keep(desired, staged, has_failed=has_failed))[0], kept


def fail_rollout(older, newest):
    return abort_rollout(older, newest, has_failed=True)


@pytest.mark.parametrize("way", [crash_twice, lack_plugin, restore, abort_rollout, fail_rollout])
def test_random_states_are_combined(way):
    guards = GUARDS[:-1] if way is fail_rollout else GUARDS
    combined = 0
    for seed in range(300):
        older, newest = random_pair(random.Random(seed), guards)
        result, kept = way(older, newest)
        if result is None:
            continue
        admitted, _ = verdicts(result)
        by_newest, unrefused = verdicts(state(newest))
        assert not admitted - unrefused, f"seed {seed} reopens"
        if result.index(CLOSED_RECORDS):
            assert any(item.is_unavailable for item in kept), seed
            continue
        combined += 1
        # A revoked key is revoked for all guards, even if only the older ones ask for it.
        by_older, _ = verdicts(state([*older[:-1], newest[-1]]))
        if (by_newest & by_older) - admitted:
            assert any("may refuse callers" in item.message for item in kept), (
                f"seed {seed} refuses"
            )
    assert combined > 200


def test_a_forced_rollback_keeps_what_a_later_change_has_closed():
    """Roll back the change from `first` to `older`, although `newest` has overwritten it."""
    for seed in range(150):
        rng = random.Random(seed)
        older, newest = random_pair(rng, GUARDS)
        first = records_of(random_parts(rng, GUARDS))
        # A rollback keeps an app's state and callers by itself, and does not cover keys.
        older = [newest[0], *older[1:4], *newest[4:]]
        desired = state(newest)
        rollback = desired.effective_change({key_of(each): each for each in first[1:4]})
        undone = {
            key_of(each): each.content if isinstance(each, RulesHead) else each for each in older
        }
        result, _ = desired.with_change(with_later_guards(desired, rollback, undone))
        closed_later = verdicts(state(older))[0] - verdicts(desired)[1]
        assert not verdicts(result)[0] & closed_later, f"seed {seed} reopens"


def test_a_rollout_that_opens_an_app_is_refused():
    keys_only = App("wiki", access=AppAccessConfig(anyone=False, keys=True))
    assert fail_rollout([keys_only], [App("wiki", limit=100)])[0] is None
    assert (
        get_app(fail_rollout([App("wiki")], [replace(keys_only, limit=5)])[0], "wiki") == keys_only
    )


def test_a_failed_rollout_does_not_spread_its_errors():
    result, _ = fail_rollout([App("wiki")], [App("wiki"), rules(OFFICE, {"respond": {}}, MISSING)])
    assert json.loads(get_rules(result, "wiki")) == {"plugins": [OFFICE]}
    beta = {"name": "beta", "match": [{"prefix": "/", "headers": {"X-Beta": "1"}}]}
    result, _ = fail_rollout([App("wiki")], [App("wiki"), rules(routes=[beta])])
    assert get_rules(result, "wiki") is None


def test_a_guard_that_cannot_run_closes_its_app():
    changes = gateway_with([App("wiki")], [App("wiki"), rules(MISSING)])
    assert json.loads(get_rules(changes.active, "wiki")) == {"plugins": [CLOSED]}
    assert [item.message.split(",")[0] for item in changes.kept] == ["app wiki returns 503"]


def test_a_later_guard_does_not_bring_its_destination():
    old = {"name": "all", "to": "old"}
    admin = {"name": "admin", "match": [{"prefix": "/admin"}], "plugins": [OFFICE], "to": "new"}
    result, _ = restore(
        [App("wiki"), rules(routes=[old], upstreams={"old": {"app": "a"}})],
        [App("wiki"), rules(routes=[admin], upstreams={"new": {"app": "b"}})],
    )
    assert json.loads(get_rules(result, "wiki"))["routes"] == [admin | {"to": "old"}, old]


@pytest.mark.parametrize("way", [restore, abort_rollout, fail_rollout])
def test_a_route_for_some_clients_is_a_guard(way):
    office = {"name": "office", "match": [{"prefix": "/", "clients": ["10.0.0.0/8"]}]}
    result, _ = way([App("wiki")], [App("wiki"), rules(routes=[office])])
    first, rest = json.loads(get_rules(result, "wiki"))["routes"]
    assert (first, rest["plugins"]) == (office, [{"respond": {"status": 404}}])


def test_a_restore_keeps_revocations_and_brings_back_the_rest():
    join = EnrollmentToken("join-1", "b" * 64, ("*",), 5, 999.0, cluster="east")
    join = join.enroll("h1", PUBLIC_KEY)
    token = ApiToken(id="t", name="ci", digest="c" * 64)
    guarded = [App("wiki", policy="team"), policy({"basic_auth": {"users": {"bo": "secret:bo"}}})]
    lost = [App("shop"), rules(OFFICE, app_id="shop"), Secret("default", "other", "kept")]
    closed = [
        replace(KEY, revoked=150.0),
        join.revoke(PUBLIC_KEY),
        Secret("default", "bo", "changed"),
        Tenant("acme", suspended=True),
    ]
    older = [*guarded, *lost, KEY, join, token, Secret("default", "bo", "leaked")]
    older.append(Enrollment("h2", PUBLIC_KEY, "east", ("*",)))
    result, kept = restore(older, [*guarded, *closed])
    assert set(map(encode, result.all_of(object))) == set(map(encode, [*guarded, *lost, *closed]))
    assert len(kept) == 6

    current = snapshot(result.all_of(object))
    reopened = with_reopened(current, snapshot(older), [path_of(item.key) for item in kept])
    assert {entry.value for entry in reopened.records.values()} == set(map(encode, older))


def test_a_restore_keeps_a_host_revoked_that_had_no_enrollment():
    revoked = Enrollment("h1", PUBLIC_KEY, "east", ("revoked",), REVOKED_EXPIRY)
    result, (kept,) = restore([App("wiki")], [App("wiki"), revoked])
    assert (result.record(key_of(revoked)), kept.message) == (revoked, "host h1 stays revoked")


def test_a_restore_into_an_empty_state_revokes_nothing():
    result, kept = restore([App("wiki"), KEY], [])
    assert (result.record(key_of(KEY)), kept) == (KEY, [])


def test_a_restore_does_not_accept_the_keys_of_a_former_tenant():
    app = App("wiki", tenant="acme", access=AppAccessConfig(anyone=False, keys=True))
    result, (kept,) = restore([app], [replace(app, tenant="beta")])
    assert kept.is_unavailable
    assert list(result.index(CLOSED_RECORDS)) == [key_of(rules())]


def test_settings_do_not_trust_anyone_again():
    ann, bo = {"value": "ann"}, {"value": "bo"}
    older = {"oidc.grants": [ann, bo], "dashboard.public": True, "log.level": "debug"}
    newest = {"oidc.grants": [ann, "invalid"], "apps": "registered"}
    config = state([SharedSettings.of(newest)])
    change, _ = go_back(config, change_between([], [SharedSettings.of(older)]))
    assert stored_settings(config.with_change(change)[0]).values == newest | {"log.level": "debug"}
    assert safe_fallbacks(older, newest) == {"oidc.grants": [ann], "log.level": "debug"}


def test_an_unreadable_tenant_stays_suspended():
    tenant = Tenant("default", suspended=True)
    draft = Draft(ConfigState().with_change({key_of(App("wiki")): App("wiki")})[0])
    draft.apply_entry(KeyValueEntry(tenant.key, encode(tenant).replace(b'"v":1', b'"v":9'), 5, 0.0))
    assert verdicts(draft.build(5, "")[0]) == (set(), set())
