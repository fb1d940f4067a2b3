"""Tests how announcements become hostnames, comparing snapshots with a simple dict model."""

from __future__ import annotations

import time
from dataclasses import dataclass, field, replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.routing.access_policy import AccessPolicy
from smartgw.routing.policy import DEFAULT_POLICY, AppPolicy, AppState
from smartgw.routing.rules.document import HostSubset
from smartgw.routing.snapshot import HostEntry, Snapshot, VirtualHost
from smartgw.routing.table import APPS_PER_STEP, AppUpdate, HostUpdate, RoutingTable
from smartgw_hosts.protocol.identity import Identity

BASES = ("smart-app.example", "apps.test")
KEY = Identity.from_seed(bytes(32)).public_key
OTHER_KEY = Identity.from_seed(bytes([1] * 32)).public_key


def routes(snapshot: Snapshot) -> dict[bytes, VirtualHost]:
    """Return all virtual hosts by hostname."""
    found: dict[bytes, VirtualHost] = {}
    for label, app_id in snapshot.labels.items():
        if (route := snapshot.apps.get(app_id)) is not None:
            found |= {label + b"." + base: route for base in snapshot.bases}
    for hostname, app_id in snapshot.hostnames.items():
        if (route := snapshot.apps.get(app_id)) is not None:
            found[hostname] = route
    return found


def update(
    host_id: str, *apps: str, routed: bool = True, address: str = "10.0.0.1:80", weight: int = 100
) -> HostUpdate:
    """Build an update for a host that serves the given apps."""
    return HostUpdate(host_id, address, KEY, apps, weight, routed)


def make(*own: str) -> RoutingTable:
    return RoutingTable(BASES, own)


def hosts(route: VirtualHost | None) -> list[str] | None:
    """Return the IDs of a route's hosts, or None if there is no route."""
    return None if route is None else [entry.host_id for entry in route.hosts]


def caught_up(made: RoutingTable) -> Snapshot:
    """Run all remaining build steps."""
    while made.behind:
        made.step()
    return made.snapshot


def test_exactly_one_label() -> None:
    """3.3: `<label>.<base domain>` with exactly one label, under each base domain; R07."""
    snapshot = make().apply([update("h1", "shop")], [])
    for base in BASES:
        assert hosts(snapshot.lookup(f"shop.{base}".encode())) == ["h1"]
        for name in (base, f"a.shop.{base}", f"shopx.{base}", f".{base}", f"shop.{base}.evil.test"):
            assert snapshot.lookup(name.encode()) is None
    assert snapshot.lookup(b"shop") is None
    assert snapshot.lookup(b"shop.") is None
    assert snapshot.lookup(b"xsmart-app.example") is None


@pytest.mark.parametrize(
    "app", ["Shop", "SHOP", "a.b", "a_b", "-a", "a-", "", "x" * 64, "münchen", "a b", "*", "a/b"]
)
def test_no_label(app: str) -> None:
    """An app ID is its label only if it is a valid DNS label."""
    snapshot = make().apply([update("h1", app, "shop")], [])
    assert [name for name in routes(snapshot) if not name.startswith(b"shop.")] == []
    assert len(routes(snapshot)) == len(BASES)


def test_labels_that_no_app_can_take() -> None:
    """3.3: the gateway's own hostnames and `verify` cannot be claimed by apps."""
    made = make("api.apps.test", "gw.example", "a.b.apps.test", "gw")
    apps = ("api", "verify", "gw", "b", "verify2")
    for snapshot in (made.apply([update("h1", *apps)], []), made.declare(apps, True)):
        assert snapshot.own == {b"api.apps.test", b"gw.example", b"a.b.apps.test", b"gw"}
        names = {
            label + b"." + base.encode() for label in (b"gw", b"b", b"verify2") for base in BASES
        }
        assert set(routes(snapshot)) == names
    snapshot = made.rename(BASES, ("b.smart-app.example",))
    assert {name.partition(b".")[0] for name in routes(snapshot)} == {b"api", b"gw", b"verify2"}
    assert snapshot.own == {b"b.smart-app.example"}
    assert snapshot.complete


def test_known_app_without_hosts() -> None:
    """3.4: a known app without hosts still has a route."""
    made = make()
    name = b"shop.apps.test"
    assert hosts(made.apply([update("h1", "shop", routed=False)], []).lookup(name)) == []
    assert hosts(made.apply([update("h1", "shop")], []).lookup(name)) == ["h1"]
    assert hosts(made.apply([update("h1", "shop", routed=False)], []).lookup(name)) == []
    assert hosts(made.apply([], ["h1"]).lookup(name)) is None
    assert hosts(made.declare(["shop"], False).lookup(name)) == []
    assert hosts(made.apply([update("h1", "shop")], []).lookup(name)) == ["h1"]
    assert hosts(made.apply([], ["h1"]).lookup(name)) == []
    assert hosts(made.declare([], True).lookup(name)) is None
    assert made.snapshot.complete


def test_removed_and_back_in_one_go() -> None:
    """1.5: the host stays routed, and no stale entry remains."""
    made = make()
    made.apply([update("h1", "shop")], [])
    snapshot = made.apply([update("h1", "mail")], ["h1", "unknown"])
    assert hosts(snapshot.lookup(b"shop.apps.test")) is None
    assert hosts(snapshot.lookup(b"mail.apps.test")) == ["h1"]


def test_entries_are_the_same_until_they_change() -> None:
    """3.8: an unchanged heartbeat keeps the same entry, so no connection is closed."""
    made = make()
    made.apply([update("h1", "shop")], [])
    first = made.entry("h1")
    assert first is not None
    before = made.snapshot.lookup(b"shop.apps.test")
    made.apply([update("h1", "shop")], [])
    assert made.entry("h1") is first
    assert made.snapshot.lookup(b"shop.apps.test") is before
    made.apply([update("h1", "shop", "mail")], [])
    assert made.entry("h1") is first
    for changed in (
        update("h1", "shop", address="10.0.0.2:80"),
        update("h1", "shop", weight=7),
        HostUpdate("h1", "10.0.0.1:80", OTHER_KEY, ("shop",), 7, True),
    ):
        last = made.entry("h1")
        made.apply([changed], [])
        entry = made.entry("h1")
        assert entry is not None
        assert entry is not last
        assert (entry.address, entry.weight, entry.key) == (
            changed.address,
            changed.weight,
            changed.key,
        )
    made.apply([update("h1", "shop", routed=False)], [])
    assert made.entry("h1") is None


def test_shares() -> None:
    """3.7: a route has cumulative weights, in host order, only if the weights differ."""
    weights = {"h3": 5, "h1": 100, "h2": 1}
    snapshot = make().apply([update(h, "shop", weight=w) for h, w in weights.items()], [])
    route = snapshot.lookup(b"shop.apps.test")
    assert route is not None
    assert hosts(route) == ["h1", "h2", "h3"]
    assert route.shares == (100, 101, 106)
    made = make()
    for weight, shares in ((7, ()), (8, (7, 15)), (7, ())):
        made.apply([update("h1", "shop", weight=7), update("h2", "shop", weight=weight)], [])
        route = made.snapshot.lookup(b"shop.apps.test")
        assert route is not None
        assert route.shares == shares


def app(
    app_id: str, label: str | None = "", *hostnames: str, state: AppState = AppState.ACTIVE
) -> AppUpdate:
    """Build a registered app whose label defaults to its ID."""
    name = app_id if label == "" else label
    policy = DEFAULT_POLICY if state is AppState.ACTIVE else AppPolicy(state)
    exact = tuple(hostname.encode() for hostname in hostnames)
    return AppUpdate(app_id, None if name is None else name.encode(), exact, policy)


def registered(made: RoutingTable, *apps: AppUpdate, gone: tuple[str, ...] = ()) -> Snapshot:
    """Apply the updates as a single change."""
    made.register(apps, gone)
    return made.publish()


def test_a_registered_app_has_its_names() -> None:
    """3.3: an app has its label under each base domain and its exact hostnames, even when down."""
    made = make()
    snapshot = registered(made, app("A", "shop", "www.shop.example", "other.example"))
    names = {b"shop.apps.test", b"shop.smart-app.example", b"www.shop.example", b"other.example"}
    assert set(routes(snapshot)) == names
    assert {hosts(route) == [] for route in routes(snapshot).values()} == {True}
    snapshot = made.apply([update("h1", "A", "x")], [])
    assert all(hosts(snapshot.lookup(name)) == ["h1"] for name in names)
    assert snapshot.lookup(b"www.shop.example.evil.test") is None
    assert snapshot.lookup(b"x.shop.apps.test") is None
    assert snapshot.app("A") is snapshot.lookup(b"other.example")
    snapshot = registered(made, app("A", None, "other.example", "third.example"))
    assert set(routes(snapshot)) == {
        *(b"other.example", b"third.example", b"x.apps.test", b"x.smart-app.example")
    }
    # It still has a host, so it becomes an unregistered app without a label.
    assert set(routes(registered(made, gone=("A", "unknown")))) == {
        *(b"x.apps.test", b"x.smart-app.example")
    }
    assert made.snapshot.app("A") is not None
    assert made.apply([], ["h1"]).app("A") is None


def test_a_policy_is_on_every_route_of_its_app() -> None:
    """3.4: suspended and retired apps are known by all their names, with or without hosts."""
    made = make()
    made.apply([update("h1", "shop")], [])
    route = made.snapshot.lookup(b"shop.apps.test")
    assert route is not None
    assert route.policy is DEFAULT_POLICY
    snapshot = registered(made, app("shop", "", "a.example", state=AppState.SUSPENDED))
    for name in (b"shop.apps.test", b"a.example"):
        route = snapshot.lookup(name)
        assert route is not None
        assert (route.policy.state, hosts(route)) == (AppState.SUSPENDED, ["h1"])
    route = made.apply([], ["h1"]).lookup(b"a.example")
    assert route is not None
    assert (route.policy.state, route.hosts) == (AppState.SUSPENDED, ())


def test_an_internal_app_has_names_for_the_platform_only() -> None:
    """14.3: internal hostnames come only from the record and are unknown from outside."""
    table, names = make(), (b"shop.smart-app.example", b"in.example")

    def register(terms: AccessPolicy) -> Snapshot:
        policy = AppPolicy(access=terms)
        table.register([AppUpdate("shop", b"shop", (b"in.example",), policy)], [])
        return table.publish()

    snapshot = register(AccessPolicy(internal=True))
    assert [snapshot.lookup(name) for name in names] == [None, None]
    assert not snapshot.serves(b"in.example")
    found = [snapshot.lookup_internal(name) for name in names]
    assert found == [snapshot.app("shop")] * 2 != [None, None]
    snapshot = register(AccessPolicy(keys=True))
    assert [snapshot.lookup(name) for name in names] == [snapshot.app("shop")] * 2
    assert snapshot.internal.get("shop") is None


def test_a_registered_label_beats_one_that_is_only_announced() -> None:
    """3.3, 5: a label belongs to one app, and the registered app wins."""
    made = make()
    name = b"shop.apps.test"
    made.apply([update("h1", "shop"), update("h2", "other")], [])
    snapshot = registered(made, app("other", "shop"))
    assert hosts(snapshot.lookup(name)) == ["h2"]
    assert snapshot.lookup(b"other.apps.test") is None
    made.apply([update("h3", "shop")], [])
    assert hosts(made.apply([], ["h2"]).lookup(name)) == []
    snapshot = registered(made, app("other", None))
    assert hosts(snapshot.lookup(name)) == ["h1", "h3"]
    # A registered app has only its registered names, not its ID as well.
    snapshot = registered(made, app("shop", "store"))
    assert snapshot.lookup(name) is None
    assert hosts(snapshot.lookup(b"store.apps.test")) == ["h1", "h3"]


def test_names_move_whatever_comes_first() -> None:
    """7.5: a name that moves between apps always resolves to one of them."""
    for order in ((0, 1), (1, 0)):
        made = make()
        registered(made, app("a", "shop", "x.example"), app("b", None))
        changes = [app("a", None), app("b", "shop", "x.example")]
        for number in order:
            made.register([changes[number]], ())
            made.apply([update(f"h{number}", "shop", "a")], [])  # host updates are interleaved
            for name in (b"shop.apps.test", b"x.example"):
                route = made.snapshot.lookup(name)
                assert route is not None
                assert route.app_id == "a"
        snapshot = made.publish()
        for name in (b"shop.apps.test", b"x.example"):
            route = snapshot.lookup(name)
            assert route is not None
            assert route.app_id == "b"


def test_what_was_never_registered() -> None:
    """5: the `apps` setting decides whether an unregistered app is served."""
    made = RoutingTable(BASES, (), announced=False)
    made.declare(["mail"], True)
    snapshot = made.apply([update("h1", "shop", "mail")], [])
    assert routes(snapshot) == {}
    assert snapshot.app("shop") is None
    assert hosts(registered(made, app("shop")).lookup(b"shop.apps.test")) == ["h1"]
    assert made.snapshot.lookup(b"mail.apps.test") is None
    assert routes(registered(made, gone=("shop",))) == {}
    snapshot = registered(made, app("shop", "store"))
    assert set(routes(snapshot)) == {b"store.apps.test", b"store.smart-app.example"}
    snapshot = made.admit()
    assert {name.partition(b".")[0] for name in routes(snapshot)} == {b"store", b"mail"}
    assert hosts(snapshot.lookup(b"mail.apps.test")) == ["h1"]
    assert made.admit() is snapshot


def test_the_gateways_own_names_beat_registered_ones() -> None:
    """3.3: the gateway's own hostnames take precedence over any stored name."""
    made = make("api.apps.test")
    snapshot = registered(made, app("x", "api"), app("y", "verify"), app("z", "z", "z.apps.test"))
    assert {name.partition(b".")[0] for name in routes(snapshot)} == {b"z"}
    snapshot = made.rename(BASES, ())
    assert snapshot.lookup(b"api.apps.test") is snapshot.app("x")
    assert snapshot.lookup(b"verify.apps.test") is None
    snapshot = made.rename((*BASES, "api.apps.test"), ())
    assert snapshot.lookup(b"api.smart-app.example") is None
    assert snapshot.lookup(b"z.api.apps.test") is snapshot.app("z")


# ---- against a dict ----


@dataclass
class Model:
    """A reference model that recomputes the expected routes on every call."""

    hosts: dict[str, HostUpdate] = field(default_factory=dict)
    known: set[str] = field(default_factory=set)
    registered: dict[str, AppUpdate] = field(default_factory=dict)

    def routes(self) -> dict[bytes, tuple[str, AppPolicy, list[tuple[str, str, int]]]]:
        """Map each hostname to its app, policy and hosts, sorted by host ID."""
        announced = self.known | {app for host in self.hosts.values() for app in host.apps}
        labels = {app.encode(): app for app in announced - {"B"} - self.registered.keys()}
        exact: dict[bytes, str] = {}
        for app in self.registered.values():
            if app.label is not None:
                labels[app.label] = app.app_id
            exact |= dict.fromkeys(app.hostnames, app.app_id)
        for taken in (b"api", b"verify"):
            labels.pop(taken, None)
        for base in BASES:
            exact |= {label + b"." + base.encode(): app for label, app in labels.items()}
        return {name: self._route(app_id) for name, app_id in exact.items()}

    def _route(self, app_id: str) -> tuple[str, AppPolicy, list[tuple[str, str, int]]]:
        serving = sorted(
            (host.host_id, host.address, host.weight)
            for host in self.hosts.values()
            if host.routed and app_id in host.apps
        )
        app = self.registered.get(app_id)
        return app_id, DEFAULT_POLICY if app is None else app.policy, serving

    def register(self, app: AppUpdate) -> AppUpdate:
        """Register only the names that no other app has, and return the resulting update."""
        others = [other for other in self.registered.values() if other.app_id != app.app_id]
        label = None if any(app.label == other.label for other in others) else app.label
        taken = {name for other in others for name in other.hostnames}
        free = tuple(name for name in app.hostnames if name not in taken)
        self.registered[app.app_id] = AppUpdate(app.app_id, label, free, app.policy)
        return self.registered[app.app_id]


APPS = st.sampled_from(["a", "b", "B", "c", "d", "e", "api", "verify"])
UPDATES = st.builds(
    HostUpdate,
    st.sampled_from(["h1", "h2", "h3", "h4"]),
    st.sampled_from(["10.0.0.1:80", "10.0.0.2:80"]),
    st.just(KEY),
    st.sets(APPS, max_size=4).map(tuple),
    st.sampled_from([1, 100]),
    st.booleans(),
)
HOST_CHANGES = st.tuples(
    st.lists(UPDATES, max_size=3), st.lists(st.sampled_from(["h1", "h2", "h9"]), max_size=2)
)
REGISTERED = st.builds(
    AppUpdate,
    APPS,
    st.sampled_from([None, b"a", b"b", b"shared", b"api"]),
    st.lists(st.sampled_from([b"x.example", b"y.example", b"z.example"]), unique=True).map(tuple),
    st.sampled_from([DEFAULT_POLICY, AppPolicy(AppState.RETIRED)]),
)
STEPS = HOST_CHANGES | st.sets(APPS, max_size=3) | REGISTERED | APPS


def shown(snapshot: Snapshot) -> dict[bytes, tuple[str, AppPolicy, list[tuple[str, str, int]]]]:
    """Return a snapshot's routes in the model's format."""
    return {
        name: (
            route.app_id,
            route.policy,
            [(entry.host_id, entry.address, entry.weight) for entry in route.hosts],
        )
        for name, route in routes(snapshot).items()
    }


@given(st.lists(STEPS, max_size=12), st.sampled_from([1, 3, APPS_PER_STEP]), st.data())
def test_same_as_a_dict(
    steps: list[tuple[list[HostUpdate], list[str]] | set[str] | AppUpdate | str],
    size: int,
    data: st.DataObject,
) -> None:
    """1.9, 3.8: the table matches the model however changes are batched. Earlier snapshots are
    immutable, and no snapshot has a stale host entry.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("smartgw.routing.table.APPS_PER_STEP", size)
        compare(steps, data)


def compare(
    steps: list[tuple[list[HostUpdate], list[str]] | set[str] | AppUpdate | str],
    data: st.DataObject,
) -> None:
    """Apply the same changes to a table and to the model."""
    made, model = make("api.apps.test"), Model()
    taken: list[tuple[Snapshot, object]] = []
    for step in steps:
        match step:
            case set():
                model.known = step
                made.declare(step, True)
            case AppUpdate():
                made.register([model.register(step)], ())
            case str():
                model.registered.pop(step, None)
                made.register((), [step])
            case (updates, removed):
                for host_id in removed:
                    model.hosts.pop(host_id, None)
                model.hosts.update({host.host_id: host for host in updates})
                made.apply(updates, removed)
        for _ in range(data.draw(st.integers(1, 3))):
            for vhost in filter(None, map(made.snapshot.app, made.snapshot.apps)):
                for entry in vhost.hosts:
                    assert entry is made.entry(entry.host_id)
                    assert vhost.app_id in model.hosts[entry.host_id].apps
            made.step()
        if data.draw(st.booleans()):
            made.publish()
            snapshot = caught_up(made)
            assert (made.filling, snapshot.changing) == (False, {})
            expected = model.routes()
            assert shown(snapshot) == expected
            names = [f"{app}.{base}" for app in "abcdeB" for base in BASES]
            for name in (*map(str.encode, names), b"x.example", b"y.example"):
                route = snapshot.lookup(name)
                assert hosts(route) == (
                    None if name not in expected else [host[0] for host in expected[name][2]]
                )
            taken.append((snapshot, expected))
    assert [shown(snapshot) for snapshot, _ in taken] == [expected for _, expected in taken]


# ---- upstreams of routes ----


def test_some_hosts_by_version_and_region() -> None:
    """15.9: an upstream's hosts are recomputed only when hosts change."""
    made = make()
    new = HostSubset(version=(b"2.", b""))
    here = HostSubset(version=(b"2.", b""), region=(b"eu",))
    described = [("h1", "1.9", "eu", 1), ("h2", "2.0", "eu", 2), ("h3", "2.1", "us", 3)]
    updates = [
        replace(update(name, "shop", weight=weight), version=version, region=region)
        for name, version, region, weight in described
    ]
    shop = made.apply(updates, []).app("shop")
    assert shop is not None
    part = shop.for_upstream(new)
    assert (hosts(part), part.shares, hosts(shop.for_upstream(here))) == (
        ["h2", "h3"],
        (2, 5),
        ["h2"],
    )
    assert shop.for_upstream(HostSubset(version=(b"2.", b""))) is part
    others = HostSubset(without=(new,))
    assert hosts(shop.for_upstream(others)) == ["h1"]
    assert hosts(shop.for_upstream(HostSubset(region=(b"us",), without=(new,)))) == ["h3"]
    later = made.apply([replace(updates[0], version="2.9")], []).app("shop")
    assert later is not None
    assert hosts(later.for_upstream(new)) == hosts(later.for_upstream(others)) == ["h1", "h2", "h3"]
    assert hosts(shop.for_upstream(new)) == ["h2", "h3"]


# ---- scale ----


def test_ten_thousand_hosts() -> None:
    """1.8: with 10,000 hosts, the cost of an update is proportional to its size."""
    made = make()
    updates = [update(f"h{n:05}", f"app-{n}", "all", weight=1 + n % 3) for n in range(10_000)]
    made.apply(updates, [])
    snapshot = caught_up(made)
    assert len(routes(snapshot)) == 2 * 10_001
    assert hosts(snapshot.lookup(b"app-4711.apps.test")) == ["h04711"]
    everyone = snapshot.lookup(b"all.apps.test")
    assert everyone is not None
    assert len(everyone.hosts) == 10_000
    begun = time.process_time()
    for number in range(400):
        small = made.apply([update(f"x{number}", f"new-{number}")], [])
    assert (time.process_time() - begun) / 400 < 0.001
    assert hosts(small.lookup(b"new-399.apps.test")) == ["x399"]
    assert hosts(small.lookup(b"app-9999.smart-app.example")) == ["h09999"]
    made.apply([], [f"h{n:05}" for n in range(10_000)])
    assert len(routes(caught_up(made))) == 2 * 400
    assert everyone.hosts[0] == everyone.hosts[0] != HostEntry("h00000", "10.0.0.1:80", KEY, 1)


def many(host_id: str) -> HostUpdate:
    """Return a host with enough apps for three build steps."""
    return update(host_id, *(f"{host_id}-{number}" for number in range(3 * APPS_PER_STEP)))


@pytest.mark.parametrize("cause", ["hosts", "enrollments", "state"])
def test_many_apps_come_in_steps(cause: str) -> None:
    """1.8, 11.2: each step builds only a few apps, and the last step completes the table."""
    made = RoutingTable(BASES, (), announced=cause != "state")
    updates = [many("h1"), many("h2")]
    if cause == "enrollments":
        made.declare([app_id for host in updates for app_id in host.apps], False)
    else:
        made.apply(updates, [])
    if cause == "state":
        caught_up(made)
        made.admit()
    taken = [made.snapshot, made.declare(made._declared, True)]
    while made.behind:
        taken.append(made.step())
    assert [len(one.apps) for one in taken] == [APPS_PER_STEP * number for number in range(1, 7)]
    assert [len(routes(one)) for one in taken] == [len(BASES) * len(one.apps) for one in taken]
    assert [one.complete for one in taken] == [False] * 5 + [True]
    assert made.apply([many("h3")], []).complete


def test_a_small_change_overtakes_large_ones() -> None:
    """1.8, 3.7: replacing one app's host does not wait for hosts with many apps."""
    made = make()
    made.apply([update("old", "shop")], [])
    made.apply([many(f"h{number}") for number in range(20)], [])
    made.apply([update("new", "shop")], ["old"])
    for _ in range(3):
        made.step()
    assert hosts(made.snapshot.app("shop")) == ["new"]
    for number in range(100):
        made.apply([update(f"x{one}", f"app-{one}-{number}") for one in range(APPS_PER_STEP)], [])
        made.step()
    assert hosts(made.snapshot.app("h19-0")) == ["h19"], "nor do these wait for ever"


def test_a_host_that_keeps_changing_its_apps_lets_the_table_complete() -> None:
    """11.2: otherwise a starting gateway would never become ready or return 404."""
    made = make()
    made.apply([many("h1"), many("h2")], [])
    made.declare((), True)
    assert made.filling
    for number in range(20):
        made.apply([replace(many(f"set-{number}"), host_id="h1")], [])
        made.step()
    assert (made.behind, made.filling, made.snapshot.complete) == (True, False, True)


def test_a_host_loses_all_its_apps_at_once() -> None:
    """1.4: a host that loses its enrollment is removed at once, even with work queued."""
    made, lost = make(), many("h1")
    made.apply([lost], [])
    before = caught_up(made)
    made.apply([many("h2")], [])
    snapshot = made.apply([replace(lost, apps=(), routed=False, cut=True)], [])
    assert made.behind
    for app_id in lost.apps:
        name = f"{app_id}.apps.test".encode()
        assert hosts(snapshot.lookup(name)) == hosts(snapshot.lookup_internal(name)) == []
        assert hosts(before.lookup(name)) == ["h1"]
    assert not caught_up(made).changing
    assert made.snapshot.app("h1-0") is None


def test_a_host_publishes_no_part_of_a_change() -> None:
    """16.2: an app stays unchanged until the batch that contains its change is complete."""
    table, limited = make(), replace(DEFAULT_POLICY, limit=5)
    table.register([AppUpdate("shop", b"shop", (), limited)], [])
    meanwhile = table.apply([update("h1", "shop")], []).apps.get("shop")
    assert meanwhile is not None
    assert meanwhile.policy is DEFAULT_POLICY
    assert routes(table.publish())[b"shop.apps.test"].policy is limited
