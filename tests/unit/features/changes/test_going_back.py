"""Going back reopens nothing, and refuses no request that both versions admit."""

import functools
import itertools
import json
import random
from dataclasses import replace
from typing import NamedTuple

import pytest

from smartgw.base.errors import Reason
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
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.records import DomainClaim
from smartgw.features.hosts.records import REVOKED_EXPIRY
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.proxy.plugins.scrypt import hash_password
from smartgw.routing.access_config import OPEN_ACCESS, AppAccessConfig
from smartgw.routing.app_config import AppState
from smartgw.routing.rules.table import FoundRoute, RouteTable
from smartgw.settings.guards import safe_fallbacks
from smartgw.state.buckets import BucketKind
from smartgw.state.config_state import ConfigState, Draft, KeyValueEntry
from smartgw.state.going_back import go_back
from smartgw.state.interface import BY_GATEWAY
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
    {"ip_filter": {"allow": ["192.0.2.0/24"]}},
    {"ip_filter": {"deny": ["10.1.0.0/16"]}},
    {"basic_auth": {"users": {"anna": OLD_HASH, "bo": OLD_HASH}}},
    {"basic_auth": {"users": {"anna": NEW_HASH}}},
    {"sign_in": {"users": {"anna": OLD_HASH, "bo": NEW_HASH}}},
    {"sign_in": {"users": {"bo": OLD_HASH}, "exempt": ["/api"]}},
    {"sign_in": {"groups": ["staff"]}},
    {"require_caller": {"any": True}},
    {"require_caller": {"groups": ["staff"]}},
    {"respond": {"status": 403, "except": ["10.0.0.0/8"]}},
    {"respond": {"status": 404}},
    {"forward_auth": {"url": "https://auth.example/check"}},
    {"python": {"file": "geo.py"}},
]
TEAM = {"policy": "team"}
CACHED = {"headers": {"response": {"set": {"Cache-Control": "max-age=600"}}}}
MATCHES = [
    {"prefix": "/admin"},
    {"prefix": "/admin/help"},
    {"path": "/admin"},
    {"prefix": "/api"},
    {"prefix": "/api", "methods": ["POST"]},
    {"prefix": "/", "methods": ["DELETE", "POST"]},
    {"path": "/{section}/help"},
    {"regex": r".*\.js"},
    {"regex": r"/\..*"},
    {"regex": "/api/v[0-9]+"},
    {"prefix": "/", "hostnames": ["docs.example"]},
    {"prefix": "/admin", "hostnames": ["*.example"]},
    {"prefix": "/", "clients": ["10.0.0.0/8"]},
    {"prefix": "/admin", "clients": ["10.1.0.0/16"]},
    {"prefix": "/", "headers": {"X-Beta": "1"}},
    {"prefix": "/api", "cookies": {"beta": "1"}},
    {"prefix": "/admin", "query": {"beta": "1"}},
]
UPSTREAMS = {
    "blocked": {"status": 403},
    "gone": {"status": 404},
    "one": {"hosts": {"version": "1"}},
    "two": {"hosts": {"version": "2"}},
}
CLIENTS = ["10.1.0.1", "10.2.0.1", "192.0.2.1"]


class Page(NamedTuple):
    """What decides a request's route. `beta` says where it has that parameter."""

    method: bytes
    hostname: bytes
    path: bytes
    beta: str
    client: str

    def route_in(self, table):
        target = self.path + b"?beta=1" * (self.beta == "query")
        lines = {"header": [b"X-Beta: 1"], "cookie": [b"Cookie: beta=1"]}.get(self.beta, [])
        return table.find(self.method, self.hostname, self.hostname, target, lines, self.client)


class Visitor(NamedTuple):
    """`is_trusted` stands for the identity provider, the auth service and the Python plugin."""

    password: tuple[bytes, str] | None
    has_key: bool
    is_trusted: bool


PATHS = b"/ /.env /a.js /admin /admin/a.js /admin/help /api /api/help /api/v1".split()
PAGES = [
    Page(*fields)
    for fields in itertools.product(
        [b"GET", b"POST", b"DELETE"],
        [b"docs.example", b"wiki.example", b"wiki.test"],
        PATHS,
        ["", "header", "cookie", "query"],
        CLIENTS,
    )
]
PASSWORDS = [None, (b"anna", OLD_HASH), (b"anna", NEW_HASH), (b"bo", OLD_HASH)]
VISITORS = frozenset(
    itertools.starmap(Visitor, itertools.product(PASSWORDS, [False, True], [False, True]))
)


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


def passes(plugin, path, client, visitor, key):
    match plugin.name:
        case "headers":
            return True
        case "ip_filter":
            return plugin.allows(client)
        case "sign_in" if plugin.is_exempt(path):
            return True
        case "basic_auth" | "sign_in" if plugin.users:
            return visitor.password in plugin.users.items()
        case "require_caller":
            has_key = visitor.has_key and key is not None
            return has_key and ("any" in plugin.text or "staff" in key.groups)
        case "respond":
            return "except" in plugin.text and client.startswith("10.")
    return visitor.is_trusted


@functools.cache
def passing(text, path, client, key):
    (plugin,) = parse_rules(b'{"plugins":[%b]}' % text.encode()).plugins
    return frozenset(each for each in VISITORS if passes(plugin, path, client, each, key))


class Verdict(NamedTuple):
    """Whom no guard keeps from a page, and where they get. `to` is None if it has no route."""

    unrefused: frozenset[Visitor] = frozenset()
    to: object = None

    @property
    def admitted(self):
        return self.unrefused if self.to else frozenset()


def verdicts(config, pages):
    update = routing_update(config, "wiki")
    access = update.config.access or OPEN_ACCESS
    if update.config.state is not AppState.ACTIVE or access.internal:
        return [Verdict()] * len(pages)
    parsed = parse_rules(update.rules)
    table = RouteTable("wiki", replace(parsed, routes=parsed.routes or (DEFAULT_ROUTE,)))
    shared = (*parse_rules(get_rules(config, PLATFORM)).plugins, *parsed.plugins)
    key = next((key for key in config.all_of(ApiKey) if key.revoked is None), None)
    accepts_key = access.keys and key is not None
    callers = frozenset(
        each for each in VISITORS if access.anyone or (accepts_key and each.has_key)
    )

    def verdict(page):
        found, plugins, to = page.route_in(table), shared, None
        if isinstance(found, FoundRoute):
            if table.error_statuses(found.route):
                return Verdict()
            plugins, to = (*shared, *found.route.plugins), found.route.to
        elif found.reason is Reason.AMBIGUOUS_PATH or any(
            isinstance(page._replace(client=each).route_in(table), FoundRoute) for each in CLIENTS
        ):
            return Verdict()  # only other clients have a route
        sets = (passing(each.text, page.path, page.client, key) for each in plugins)
        return Verdict(callers.intersection(*sets), to)

    return [*map(verdict, pages)]


def random_plugins(rng):
    return rng.sample([*GUARDS, CACHED, TEAM], rng.choice([0, 0, 0, 1, 1, 2]))


def random_route(rng, matches):
    to = rng.choices(["hosts", *UPSTREAMS], [10, 1, 1, 4, 4])[0]
    route = {"match": matches, "to": to, "plugins": random_plugins(rng)}
    return route | ({"priority": rng.choice([-1, 1])} if rng.random() < 0.1 else {})


def random_routes(rng):
    matches = [[each] for each in rng.sample(MATCHES, rng.randrange(5))]
    if len(matches) > 1 and rng.random() < 0.3:
        matches[0] += matches.pop()
    matches += [[{"prefix": "/"}]] * (rng.random() < 0.8)
    return [random_route(rng, each) for each in matches]


def edited_routes(rng, routes):
    """Remove, change and add a few routes, as the ordinary edits since a backup would."""
    kept = [each for each in routes if rng.random() < 0.85]
    kept = [each if rng.random() < 0.8 else random_route(rng, each["match"]) for each in kept]
    unused = [each for each in MATCHES if all(each not in route["match"] for route in kept)]
    for match in rng.sample(unused, rng.choice([0, 1, 1, 2])):
        kept.insert(rng.randint(0, len(kept)), random_route(rng, [match]))
    return kept


def random_parts(rng):
    return {
        "plugins": random_plugins(rng) if rng.random() < 0.5 else [],
        "routes": random_routes(rng),
        "policy": rng.sample(GUARDS, rng.randint(1, 2)),
        "has_policy": rng.random() < 0.2,
        "platform": rng.sample(GUARDS, rng.choices([0, 1, 2], [16, 2, 1])[0]),
        "state": rng.choices([AppState.ACTIVE, AppState.SUSPENDED], [19, 1])[0],
        "access": rng.choice(
            [None] * 26
            + [AppAccessConfig(anyone=False, keys=True)] * 2
            + [AppAccessConfig(anyone=False, sessions=True), AppAccessConfig(internal=True)]
        ),
        "is_suspended": rng.random() < 0.05,
        "key": rng.choice([KEY, KEY, replace(KEY, revoked=1.0), replace(KEY, groups=())]),
    }


def records_of(parts):
    name = "team" if parts["has_policy"] else None
    routes = [{"name": f"r{number}"} | each for number, each in enumerate(parts["routes"])]
    return [
        App("wiki", state=parts["state"], access=parts["access"], policy=name),
        rules(*parts["plugins"], routes=routes, upstreams=UPSTREAMS),
        policy(*parts["policy"]),
        rules(*parts["platform"], app_id=PLATFORM),
        Tenant("default", suspended=parts["is_suspended"]),
        parts["key"],
    ]


def random_pair(rng):
    older, other = random_parts(rng), random_parts(rng)
    newest = {name: rng.choice([older, other])[name] for name in older}
    if rng.random() < 0.7:
        newest["routes"] = edited_routes(rng, older["routes"])
    older["key"] = KEY
    return records_of(older), records_of(newest)


def passwords_in(record):
    plugins = parse_rules(record.content).plugins
    return {pair for each in plugins for pair in getattr(each, "users", {}).items()}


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
    target = Target(kind, live, source=file)
    plan = make_plan(Sources(target, Backup(0.0, {kind: file}), False, live, {}), now=200.0)
    return state_of((plan.write.source if plan.write else live).records), plan.kept


@pytest.fixture(params=["short", pytest.param("full", marks=pytest.mark.extended)])
def seeds(request, search):
    count = 10 if request.param == "short" else search.length(short=300, long=50_000)
    return range(search.seed, search.seed + count)


def is_merged(kept):
    return not any("cannot be merged" in item.message for item in kept)


@pytest.mark.search
@pytest.mark.parametrize("way", [crash_twice, lack_plugin, restore])
def test_random_states_are_combined(way, seeds):
    merged = 0
    for seed in seeds:
        rng = random.Random(seed)
        older, newest = random_pair(rng)
        pages = rng.sample(PAGES, 150)
        result, kept = way(older, newest)
        lacks_code = bool(result.index(CLOSED_RECORDS))
        if lacks_code:
            assert way is not restore, f"seed {seed} stores a 503"
            assert any(b"python" in each.content for each in newest[1:4]), seed
            assert any(item.is_unavailable for item in kept), seed
        merged += is_merged(kept)
        # Keys and the users of a policy are credentials, which are revoked wherever they apply.
        by_older = verdicts(state([*older[:-1], newest[-1]]), pages)
        revoked = passwords_in(older[2]) ^ passwords_in(newest[2])
        versions = (verdicts(result, pages), by_older, verdicts(state(newest), pages))
        for page, got, old, new in zip(pages, *versions, strict=True):
            assert got.admitted <= new.unrefused, f"seed {seed} reopens {page}"
            refused = (old.admitted & new.admitted) - got.admitted
            assert lacks_code or all(each.password in revoked for each in refused), (
                f"seed {seed} refuses {page}"
            )
            if got.admitted and is_merged(kept):
                assert got.to == old.to or not old.to, f"seed {seed} does not restore {page}"
    assert merged > len(seeds) / 3, "keeping the newest rules passes all of the above"


def decided_by_the_undo(first, older, newest, page):
    """Return whom the undone change itself opens a page to, and whom it closes it to.

    A policy refuses a visitor only through two records: the rules that name it, and the policy that
    has the guard. If the undone change wrote one and a later change the other, the undo decides.
    """

    def passed(rules_of, policy_of):
        records = [newest[0], rules_of[1], policy_of[2], *newest[3:]]
        return verdicts(state(records), [page])[0].unrefused

    loses_policy = passed(first, newest) - passed(older, newest)
    loses_guard = passed(newest, first) - passed(newest, older)
    regains_policy = passed(first, first) - passed(first, newest)
    regains_guard = passed(newest, newest) - passed(newest, first)
    return loses_policy | loses_guard, regains_policy | regains_guard


@pytest.mark.search
def test_a_forced_rollback_keeps_what_a_later_change_has_closed(seeds):
    """Roll back the change from `first` to `older`, although `newest` has overwritten it."""
    for seed in seeds:
        rng = random.Random(seed)
        older, newest = random_pair(rng)
        first, pages = records_of(random_parts(rng)), rng.sample(PAGES, 150)
        # A rollback keeps an app's state and callers by itself, and does not cover keys.
        first = [newest[0], *first[1:4], *newest[4:]]
        older = [newest[0], *older[1:4], *newest[4:]]
        desired = state(newest)
        rollback = desired.effective_change({key_of(each): each for each in first})
        undone = {
            key_of(each): each.content if isinstance(each, RulesHead) else each for each in older
        }
        result, _ = desired.with_change(with_later_guards(desired, rollback, undone, BY_GATEWAY))
        assert not result.index(CLOSED_RECORDS), f"seed {seed} stores a 503"
        versions = (verdicts(each, pages) for each in (result, state(first), state(older), desired))
        names_policy = any(dump(TEAM) in each[1].content for each in (first, older, newest))
        for page, got, target, old, new in zip(pages, *versions, strict=True):
            reopened = got.admitted & (old.admitted - new.unrefused)
            refused = (target.admitted & new.admitted) - got.admitted
            if names_policy and (reopened or refused):
                opened, closed = decided_by_the_undo(first, older, newest, page)
                reopened, refused = reopened - opened, refused - closed
            assert not reopened, f"seed {seed} reopens {page}"
            assert not refused, f"seed {seed} refuses {page}"


ADMIN = {"name": "admin", "match": [{"prefix": "/admin"}], "plugins": [OFFICE]}
HELP = {"name": "help", "match": [{"prefix": "/admin/help"}]}
BLOG = {"name": "blog", "match": [{"prefix": "/blog"}], "plugins": [CACHED]}
STATIC = {"name": "static", "match": [{"regex": r".*\.js"}], "plugins": [CACHED]}
DELETES = {
    "name": "deletes",
    "match": [{"prefix": "/", "methods": ["DELETE"]}],
    "plugins": [OFFICE],
}
DOTS = {"name": "dots", "match": [{"regex": r"/\..*"}], "plugins": [{"respond": {"status": 404}}]}


def site(*routes):
    return [App("wiki"), rules(routes=[*routes, {"name": "rest"}])]


@pytest.mark.parametrize(
    ("older", "newest", "expected"),
    [
        ([ADMIN, BLOG], [ADMIN], [ADMIN, BLOG]),
        ([ADMIN], [ADMIN, BLOG], [ADMIN]),
        ([BLOG], [ADMIN], [ADMIN, BLOG]),
        ([], [ADMIN, HELP, BLOG], [ADMIN, HELP]),
        ([ADMIN, BLOG], [ADMIN, DOTS], [DOTS, ADMIN, BLOG]),
        ([BLOG], [BLOG, DELETES], [DELETES, BLOG]),
        ([ADMIN, STATIC], [STATIC], [ADMIN, STATIC]),
    ],
)
def test_a_restore_brings_back_routes_beside_later_guards(older, newest, expected):
    result, kept = restore(site(*older), site(*newest))
    assert is_merged(kept)
    assert json.loads(get_rules(result, "wiki")) == json.loads(site(*expected)[1].content)


@pytest.mark.parametrize(("older", "newest"), [([STATIC], [ADMIN]), ([DELETES, BLOG], [DELETES])])
def test_rules_that_cannot_be_merged_stay_as_they_are(older, newest):
    result, (kept,) = restore(site(*older), site(*newest))
    assert get_rules(result, "wiki") == site(*newest)[1].content
    assert kept.message.startswith("app wiki keeps its current rules, which cannot be merged")


def test_kept_rules_keep_the_apps_that_they_lead_to():
    newest = rules(routes=[ADMIN, {"name": "rest", "to": "v2"}], upstreams={"v2": {"app": "v2"}})
    guarded = [App("v2"), rules(OFFICE, app_id="v2")]
    result, _ = restore(site(STATIC), [App("wiki"), newest, *guarded, App("unrelated")])
    assert set(result.all_of(object)) == {App("wiki"), newest, *guarded}


def test_a_route_in_another_case_does_not_bypass_a_later_guard():
    older = rules(routes=[{"name": "shouting", "match": [{"prefix": "/Admin"}]}])
    result, _ = restore([App("wiki"), older], site(ADMIN))
    assert get_rules(result, "wiki") == site(ADMIN)[1].content


def test_guards_that_nobody_could_pass_together_are_the_newest():
    moved = {"ip_filter": {"allow": ["192.0.2.0/24"]}}
    result, _ = restore([App("wiki"), rules(OFFICE, CACHED)], [App("wiki"), rules(moved)])
    assert json.loads(get_rules(result, "wiki")) == {"plugins": [moved, CACHED]}
    old, new = ({"basic_auth": {"users": {"anna": each}}} for each in (OLD_HASH, NEW_HASH))
    result, _ = restore(site(ADMIN | {"plugins": [old]}), [App("wiki"), rules(new)])
    assert get_rules(result, "wiki") == rules(new).content


def test_a_restore_attaches_a_policy_without_its_removed_users():
    both, one = ({"basic_auth": {"users": dict.fromkeys(each, OLD_HASH)}} for each in ("ab", "a"))
    result, _ = restore([App("wiki", policy="team"), policy(both)], [App("wiki"), policy(one)])
    assert set(result.all_of(object)) == {App("wiki", policy="team"), policy(one)}


def test_a_guard_that_cannot_run_closes_its_app():
    changes = gateway_with([App("wiki")], [App("wiki"), rules(MISSING)])
    assert json.loads(get_rules(changes.active, "wiki")) == {"plugins": [CLOSED]}
    assert [item.message.split(" in ")[0] for item in changes.kept] == ["app wiki returns 503"]


def test_a_later_guard_does_not_bring_its_destination():
    old = {"name": "all", "to": "old"}
    admin = {"name": "admin", "match": [{"prefix": "/admin"}], "plugins": [OFFICE], "to": "new"}
    result, _ = restore(
        [App("wiki"), rules(routes=[old], upstreams={"old": {"app": "a"}})],
        [App("wiki"), rules(routes=[admin], upstreams={"new": {"app": "b"}})],
    )
    assert json.loads(get_rules(result, "wiki"))["routes"] == [admin | {"to": "old"}, old]


def test_a_route_for_some_clients_is_a_guard():
    office = {"name": "office", "match": [{"prefix": "/", "clients": ["10.0.0.0/8"]}]}
    result, _ = restore([App("wiki")], [App("wiki"), rules(routes=[office])])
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
    domain = DomainClaim("acme.example", "wiki", "a" * 32, ClaimState.ACTIVE, True, 1.0, 1.0)
    result, kept = restore([app, domain], [replace(app, tenant="beta")])
    assert (get_app(result, "wiki").tenant, result.record(key_of(domain))) == ("beta", None)
    assert [item.message.split(",")[0] for item in kept] == [
        "app wiki keeps its current tenant beta",
        "domain acme.example stays removed",
    ]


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
    assert verdicts(draft.build(5, "")[0], PAGES[:1]) == [Verdict()]
