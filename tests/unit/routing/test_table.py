"""Tests how announcements become hostnames, comparing snapshots with a simple dict model."""

import time
from dataclasses import dataclass, field, replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.features.apps.records import App
from smartgw.routing.access_config import AppAccessConfig
from smartgw.routing.app_config import DEFAULT_CONFIG, AppConfig, AppState
from smartgw.routing.rules.document import HostSubset
from smartgw.routing.snapshot import HostEntry, Snapshot, VirtualHost
from smartgw.routing.table import APPS_PER_STEP, AppUpdate, DomainUpdate, HostUpdate, RoutingTable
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


def make_table(*own_hostnames: str) -> RoutingTable:
    return RoutingTable(BASES, own_hostnames)


def table_with(*app_ids: str) -> RoutingTable:
    """Return a table in which these apps are registered."""
    routing = make_table()
    registered(routing, *map(app, app_ids))
    return routing


def hosts(route: VirtualHost | None) -> list[str] | None:
    """Return the IDs of a route's hosts, or None if there is no route."""
    return None if route is None else [entry.host_id for entry in route.hosts]


def finish_steps(routing: RoutingTable) -> Snapshot:
    """Run all remaining build steps."""
    while routing.behind:
        routing.step()
    return routing.snapshot


def test_exactly_one_label() -> None:
    """`<label>.<base domain>` with exactly one label, under each base domain; R07."""
    snapshot = table_with("shop").apply([update("h1", "shop")], [])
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
    assert App(app).served_label is None


def test_reserved_labels() -> None:
    """The gateway's own hostnames and `verify` cannot be claimed by apps."""
    routing = make_table("api.apps.test", "gw.example", "a.b.apps.test", "gw")
    apps = ("api", "verify", "gw", "b", "verify2")
    for snapshot in (registered(routing, *map(app, apps)), routing.set_complete(True)):
        assert snapshot.own == {b"api.apps.test", b"gw.example", b"a.b.apps.test", b"gw"}
        names = {
            label + b"." + base.encode() for label in (b"gw", b"b", b"verify2") for base in BASES
        }
        assert set(routes(snapshot)) == names
    snapshot = routing.rename(BASES, ("b.smart-app.example",))
    assert {name.partition(b".")[0] for name in routes(snapshot)} == {b"api", b"gw", b"verify2"}
    assert snapshot.own == {b"b.smart-app.example"}
    assert snapshot.complete


def test_known_app_without_hosts() -> None:
    """A known app without hosts still has a route."""
    routing = table_with("shop")
    name = b"shop.apps.test"
    assert hosts(routing.apply([update("h1", "shop", routed=False)], []).lookup(name)) == []
    assert hosts(routing.apply([update("h1", "shop")], []).lookup(name)) == ["h1"]
    assert hosts(routing.apply([update("h1", "shop", routed=False)], []).lookup(name)) == []
    assert hosts(routing.apply([], ["h1"]).lookup(name)) == []


def test_host_removed_and_readded_in_one_batch() -> None:
    """The host stays routed, and no stale entry remains."""
    routing = table_with("shop", "mail")
    routing.apply([update("h1", "shop")], [])
    snapshot = routing.apply([update("h1", "mail")], ["h1", "unknown"])
    assert hosts(snapshot.lookup(b"shop.apps.test")) == []
    assert hosts(snapshot.lookup(b"mail.apps.test")) == ["h1"]


def test_entries_are_the_same_until_they_change() -> None:
    """An unchanged heartbeat keeps the same entry, so no connection is closed."""
    routing = table_with("shop")
    routing.apply([update("h1", "shop")], [])
    first = routing.entry("h1")
    assert first is not None
    before = routing.snapshot.lookup(b"shop.apps.test")
    routing.apply([update("h1", "shop")], [])
    assert routing.entry("h1") is first
    assert routing.snapshot.lookup(b"shop.apps.test") is before
    routing.apply([update("h1", "shop", "mail")], [])
    assert routing.entry("h1") is first
    for changed in (
        update("h1", "shop", address="10.0.0.2:80"),
        update("h1", "shop", weight=7),
        HostUpdate("h1", "10.0.0.1:80", OTHER_KEY, ("shop",), 7, True),
    ):
        last = routing.entry("h1")
        routing.apply([changed], [])
        entry = routing.entry("h1")
        assert entry is not None
        assert entry is not last
        assert (entry.address, entry.weight, entry.key) == (
            changed.address,
            changed.weight,
            changed.key,
        )
    routing.apply([update("h1", "shop", routed=False)], [])
    assert routing.entry("h1") is None


def test_shares() -> None:
    """A route has cumulative weights, in host order, only if the weights differ."""
    weights = {"h3": 5, "h1": 100, "h2": 1}
    snapshot = table_with("shop").apply(
        [update(h, "shop", weight=w) for h, w in weights.items()], []
    )
    route = snapshot.lookup(b"shop.apps.test")
    assert route is not None
    assert hosts(route) == ["h1", "h2", "h3"]
    assert route.shares == (100, 101, 106)
    routing = table_with("shop")
    for weight, shares in ((7, ()), (8, (7, 15)), (7, ())):
        routing.apply([update("h1", "shop", weight=7), update("h2", "shop", weight=weight)], [])
        route = routing.snapshot.lookup(b"shop.apps.test")
        assert route is not None
        assert route.shares == shares


def app(
    app_id: str, label: str | None = "", *hostnames: str, state: AppState = AppState.ACTIVE
) -> AppUpdate:
    """Build a registered app whose label defaults to its ID."""
    name = app_id if label == "" else label
    config = DEFAULT_CONFIG if state is AppState.ACTIVE else AppConfig(state)
    exact = tuple(hostname.encode() for hostname in hostnames)
    return AppUpdate(app_id, None if name is None else name.encode(), exact, config)


def registered(routing: RoutingTable, *apps: AppUpdate, gone: tuple[str, ...] = ()) -> Snapshot:
    """Apply the updates as a single change."""
    routing.register(apps, gone)
    return routing.publish()


def test_a_registered_app_has_its_names() -> None:
    """An app has its label under each base domain and its exact hostnames, even when down."""
    routing = make_table()
    snapshot = registered(routing, app("A", "shop", "www.shop.example", "other.example"))
    names = {b"shop.apps.test", b"shop.smart-app.example", b"www.shop.example", b"other.example"}
    assert set(routes(snapshot)) == names
    assert {hosts(route) == [] for route in routes(snapshot).values()} == {True}
    snapshot = routing.apply([update("h1", "A", "x")], [])
    assert all(hosts(snapshot.lookup(name)) == ["h1"] for name in names)
    assert snapshot.lookup(b"www.shop.example.evil.test") is None
    assert snapshot.lookup(b"x.shop.apps.test") is None
    assert snapshot.app("A") is snapshot.lookup(b"other.example")
    snapshot = registered(routing, app("A", None, "other.example", "third.example"))
    assert set(routes(snapshot)) == {b"other.example", b"third.example"}
    assert not routes(registered(routing, gone=("A", "unknown")))
    assert routing.snapshot.app("A") is None


def test_a_policy_is_on_every_route_of_its_app() -> None:
    """Suspended and retired apps are known by all their names, with or without hosts."""
    routing = table_with("shop")
    routing.apply([update("h1", "shop")], [])
    route = routing.snapshot.lookup(b"shop.apps.test")
    assert route is not None
    assert route.config is DEFAULT_CONFIG
    snapshot = registered(routing, app("shop", "", "a.example", state=AppState.SUSPENDED))
    for name in (b"shop.apps.test", b"a.example"):
        route = snapshot.lookup(name)
        assert route is not None
        assert (route.config.state, hosts(route)) == (AppState.SUSPENDED, ["h1"])
    route = routing.apply([], ["h1"]).lookup(b"a.example")
    assert route is not None
    assert (route.config.state, route.hosts) == (AppState.SUSPENDED, ())


def test_an_internal_app_has_names_for_the_platform_only() -> None:
    """Internal hostnames come only from the record and are unknown from outside."""
    table, names = make_table(), (b"shop.smart-app.example", b"in.example")

    def register(access: AppAccessConfig) -> Snapshot:
        config = AppConfig(access=access)
        table.register([AppUpdate("shop", b"shop", (b"in.example",), config)], [])
        return table.publish()

    snapshot = register(AppAccessConfig(internal=True))
    assert [snapshot.lookup(name) for name in names] == [None, None]
    assert not snapshot.serves(b"in.example")
    found = [snapshot.lookup_internal(name) for name in names]
    assert found == [snapshot.app("shop")] * 2 != [None, None]
    snapshot = register(AppAccessConfig(keys=True))
    assert [snapshot.lookup(name) for name in names] == [snapshot.app("shop")] * 2
    assert snapshot.internal.get("shop") is None


@pytest.mark.parametrize(
    ("app_id", "tenant", "expected"),
    [
        ("shop", "", ["any", "exact", "platform"]),
        ("shop", "default", ["any", "exact", "platform"]),
        ("shop", "acme", ["acme", "any", "exact"]),
        ("shop", "other", ["any", "exact"]),
        ("svc.prod.web.80", "other", ["any", "exact", "platform"]),
    ],
)
def test_a_wildcard_covers_only_its_tenant(app_id: str, tenant: str, expected: list[str]) -> None:
    """The hosts change in the same snapshot as the app's tenant."""
    grants = {"platform": ("*",), "acme": ("s*@acme", "x*"), "any": ("*@*",), "exact": (app_id,)}
    routing = table_with(app_id)
    routing.apply([replace(update(name, app_id), granted=grants[name]) for name in grants], [])
    assert hosts(registered(routing, replace(app(app_id), tenant=tenant)).app(app_id)) == expected
    narrowed = routing.apply([replace(update("any", app_id), granted=("*@third",))], [])
    assert hosts(narrowed.app(app_id)) == [name for name in expected if name != "any"]


def test_names_move_between_apps_in_any_order() -> None:
    """A name that moves between apps always resolves to one of them."""
    for order in ((0, 1), (1, 0)):
        routing = make_table()
        registered(routing, app("a", "shop", "x.example"), app("b", None))
        changes = [app("a", None), app("b", "shop", "x.example")]
        for number in order:
            routing.register([changes[number]], ())
            routing.apply([update(f"h{number}", "shop", "a")], [])  # host updates are interleaved
            for name in (b"shop.apps.test", b"x.example"):
                route = routing.snapshot.lookup(name)
                assert route is not None
                assert route.app_id == "a"
        snapshot = routing.publish()
        for name in (b"shop.apps.test", b"x.example"):
            route = snapshot.lookup(name)
            assert route is not None
            assert route.app_id == "b"


def test_unregistered_apps() -> None:
    """An app without a record is not served, not even in a rollout's variant."""
    routing = make_table()
    snapshot = routing.apply([update("h1", "shop", "mail")], [])
    assert routes(snapshot) == {}
    assert snapshot.app("shop") is None
    assert hosts(registered(routing, app("shop")).lookup(b"shop.apps.test")) == ["h1"]
    assert routing.snapshot.lookup(b"mail.apps.test") is None
    assert routes(routing.variant((), ("shop",))) == {}
    assert routes(registered(routing, gone=("shop",))) == {}
    snapshot = registered(routing, app("shop", "store"))
    assert set(routes(snapshot)) == {b"store.apps.test", b"store.smart-app.example"}


def test_gateway_hostnames_override_registered_names() -> None:
    """The gateway's own hostnames take precedence over any stored name."""
    routing = make_table("api.apps.test")
    snapshot = registered(
        routing, app("x", "api"), app("y", "verify"), app("z", "z", "z.apps.test")
    )
    assert {name.partition(b".")[0] for name in routes(snapshot)} == {b"z"}
    snapshot = routing.rename(BASES, ())
    assert snapshot.lookup(b"api.apps.test") is snapshot.app("x")
    assert snapshot.lookup(b"verify.apps.test") is None
    snapshot = routing.rename((*BASES, "api.apps.test"), ())
    assert snapshot.lookup(b"api.smart-app.example") is None
    assert snapshot.lookup(b"z.api.apps.test") is snapshot.app("z")


# ---- against a dict ----


@dataclass
class Model:
    """A reference model that recomputes the expected routes on every call."""

    hosts: dict[str, HostUpdate] = field(default_factory=dict)
    registered: dict[str, AppUpdate] = field(default_factory=dict)

    def routes(self) -> dict[bytes, tuple[str, AppConfig, list[tuple[str, str, int]]]]:
        """Map each hostname to its app, policy and hosts, sorted by host ID."""
        labels: dict[bytes, str] = {}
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

    def _route(self, app_id: str) -> tuple[str, AppConfig, list[tuple[str, str, int]]]:
        serving = sorted(
            (host.host_id, host.address, host.weight)
            for host in self.hosts.values()
            if host.routed and app_id in host.apps
        )
        app = self.registered.get(app_id)
        return app_id, DEFAULT_CONFIG if app is None else app.config, serving

    def register(self, app: AppUpdate) -> AppUpdate:
        """Register only the names that no other app has, and return the resulting update."""
        others = [other for other in self.registered.values() if other.app_id != app.app_id]
        label = None if any(app.label == other.label for other in others) else app.label
        taken = {name for other in others for name in other.hostnames}
        free = tuple(name for name in app.hostnames if name not in taken)
        self.registered[app.app_id] = AppUpdate(app.app_id, label, free, app.config)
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
    st.sampled_from([DEFAULT_CONFIG, AppConfig(AppState.RETIRED)]),
)
STEPS = HOST_CHANGES | REGISTERED | APPS


def routes_as_model(
    snapshot: Snapshot,
) -> dict[bytes, tuple[str, AppConfig, list[tuple[str, str, int]]]]:
    """Return a snapshot's routes in the model's format."""
    return {
        name: (
            route.app_id,
            route.config,
            [(entry.host_id, entry.address, entry.weight) for entry in route.hosts],
        )
        for name, route in routes(snapshot).items()
    }


@given(st.lists(STEPS, max_size=12), st.sampled_from([1, 3, APPS_PER_STEP]), st.data())
def test_same_as_a_dict(
    steps: list[tuple[list[HostUpdate], list[str]] | AppUpdate | str],
    size: int,
    data: st.DataObject,
) -> None:
    """The table matches the model however changes are batched. Earlier snapshots are
    immutable, and no snapshot has a stale host entry.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("smartgw.routing.table.APPS_PER_STEP", size)
        compare(steps, data)


def compare(
    steps: list[tuple[list[HostUpdate], list[str]] | AppUpdate | str],
    data: st.DataObject,
) -> None:
    """Apply the same changes to a table and to the model."""
    routing, model = make_table("api.apps.test"), Model()
    taken: list[tuple[Snapshot, object]] = []
    for step in steps:
        match step:
            case AppUpdate():
                routing.register([model.register(step)], ())
            case str():
                model.registered.pop(step, None)
                routing.register((), [step])
            case (updates, removed):
                for host_id in removed:
                    model.hosts.pop(host_id, None)
                model.hosts.update({host.host_id: host for host in updates})
                routing.apply(updates, removed)
        for _ in range(data.draw(st.integers(1, 3))):
            for vhost in filter(None, map(routing.snapshot.app, routing.snapshot.apps)):
                for entry in vhost.hosts:
                    assert entry is routing.entry(entry.host_id)
                    assert vhost.app_id in model.hosts[entry.host_id].apps
            routing.step()
        if data.draw(st.booleans()):
            routing.publish()
            snapshot = finish_steps(routing)
            assert (routing.filling, snapshot.changing) == (False, {})
            expected = model.routes()
            assert routes_as_model(snapshot) == expected
            names = [f"{app}.{base}" for app in "abcdeB" for base in BASES]
            for name in (*map(str.encode, names), b"x.example", b"y.example"):
                route = snapshot.lookup(name)
                assert hosts(route) == (
                    None if name not in expected else [host[0] for host in expected[name][2]]
                )
            taken.append((snapshot, expected))
    assert [routes_as_model(snapshot) for snapshot, _ in taken] == [
        expected for _, expected in taken
    ]


# ---- upstreams of routes ----


def test_hosts_are_selected_by_version_and_region() -> None:
    """An upstream's hosts are recomputed only when hosts change."""
    routing = table_with("shop")
    new = HostSubset(version=(b"2.", b""))
    new_in_eu = HostSubset(version=(b"2.", b""), region=(b"eu",))
    described = [("h1", "1.9", "eu", 1), ("h2", "2.0", "eu", 2), ("h3", "2.1", "us", 3)]
    updates = [
        replace(update(name, "shop", weight=weight), version=version, region=region)
        for name, version, region, weight in described
    ]
    shop = routing.apply(updates, []).app("shop")
    assert shop is not None
    part = shop.for_upstream(new)
    assert (hosts(part), part.shares, hosts(shop.for_upstream(new_in_eu))) == (
        ["h2", "h3"],
        (2, 5),
        ["h2"],
    )
    assert shop.for_upstream(HostSubset(version=(b"2.", b""))) is part
    others = HostSubset(without=(new,))
    assert hosts(shop.for_upstream(others)) == ["h1"]
    assert hosts(shop.for_upstream(HostSubset(region=(b"us",), without=(new,)))) == []
    later = routing.apply([replace(updates[0], version="2.9")], []).app("shop")
    assert later is not None
    assert hosts(later.for_upstream(new)) == ["h1", "h2", "h3"]
    assert hosts(later.for_upstream(others)) == []
    assert hosts(shop.for_upstream(new)) == ["h2", "h3"]


# ---- scale ----


@pytest.mark.extended
def test_ten_thousand_hosts() -> None:
    """With 10,000 hosts, the cost of an update is proportional to its size."""
    routing = table_with(
        "all", *(f"app-{n}" for n in range(10_000)), *(f"new-{n}" for n in range(400))
    )
    updates = [update(f"h{n:05}", f"app-{n}", "all", weight=1 + n % 3) for n in range(10_000)]
    routing.apply(updates, [])
    snapshot = finish_steps(routing)
    assert len(routes(snapshot)) == 2 * 10_401
    assert hosts(snapshot.lookup(b"app-4711.apps.test")) == ["h04711"]
    shared_app = snapshot.lookup(b"all.apps.test")
    assert shared_app is not None
    assert len(shared_app.hosts) == 10_000
    started = time.process_time()
    for number in range(400):
        small = routing.apply([update(f"x{number}", f"new-{number}")], [])
    assert (time.process_time() - started) / 400 < 0.001
    assert hosts(small.lookup(b"new-399.apps.test")) == ["x399"]
    assert hosts(small.lookup(b"app-9999.smart-app.example")) == ["h09999"]
    routing.apply([], [f"h{n:05}" for n in range(10_000)])
    assert sum(bool(route.hosts) for route in routes(finish_steps(routing)).values()) == 2 * 400
    assert shared_app.hosts[0] == shared_app.hosts[0] != HostEntry("h00000", "10.0.0.1:80", KEY, 1)


def host_with_many_apps(host_id: str) -> HostUpdate:
    """Return a host with enough apps for three build steps."""
    return update(host_id, *(f"{host_id}-{number}" for number in range(3 * APPS_PER_STEP)))


def test_many_apps_are_built_incrementally() -> None:
    """Each step builds only a few apps, and the last step completes the table."""
    updates = [host_with_many_apps("h1"), host_with_many_apps("h2")]
    routing = table_with(*updates[0].apps, *updates[1].apps)
    taken = [routing.apply(updates, []), routing.set_complete(True)]
    while routing.behind:
        taken.append(routing.step())
    built = [sum(bool(route.hosts) for route in snapshot.apps.values()) for snapshot in taken]
    assert built == [APPS_PER_STEP * number for number in range(1, 7)]
    assert [snapshot.complete for snapshot in taken] == [False] * 5 + [True]
    assert routing.apply([host_with_many_apps("h3")], []).complete


def test_a_small_change_overtakes_large_ones() -> None:
    """Replacing one app's host does not wait for hosts with many apps."""
    routing = table_with("shop", "h19-0")
    routing.apply([update("old", "shop")], [])
    routing.apply([host_with_many_apps(f"h{number}") for number in range(20)], [])
    routing.apply([update("new", "shop")], ["old"])
    for _ in range(3):
        routing.step()
    assert hosts(routing.snapshot.app("shop")) == ["new"]
    for number in range(100):
        routing.apply(
            [
                update(f"x{entry_snapshot}", f"app-{entry_snapshot}-{number}")
                for entry_snapshot in range(APPS_PER_STEP)
            ],
            [],
        )
        routing.step()
    assert hosts(routing.snapshot.app("h19-0")) == ["h19"], "nor do these wait for ever"


def test_a_host_that_keeps_changing_its_apps_lets_the_table_complete() -> None:
    """The table completes even if a host keeps changing its apps."""
    routing = make_table()
    routing.apply([host_with_many_apps("h1"), host_with_many_apps("h2")], [])
    routing.set_complete(True)
    assert routing.filling
    for number in range(20):
        routing.apply([replace(host_with_many_apps(f"set-{number}"), host_id="h1")], [])
        routing.step()
    assert (routing.behind, routing.filling, routing.snapshot.complete) == (True, False, True)


def test_a_host_loses_all_its_apps_at_once() -> None:
    """A host that loses its enrollment is removed at once, even with work queued."""
    routing, lost = table_with(*host_with_many_apps("h1").apps), host_with_many_apps("h1")
    routing.apply([lost], [])
    before = finish_steps(routing)
    routing.apply([host_with_many_apps("h2")], [])
    snapshot = routing.apply([replace(lost, apps=(), routed=False, cut=True)], [])
    assert routing.behind
    for app_id in lost.apps:
        name = f"{app_id}.apps.test".encode()
        assert hosts(snapshot.lookup(name)) == hosts(snapshot.lookup_internal(name)) == []
        assert hosts(before.lookup(name)) == ["h1"]
    assert not finish_steps(routing).changing
    assert hosts(routing.snapshot.app("h1-0")) == []


def test_a_host_publishes_no_part_of_a_change() -> None:
    """An app stays unchanged until the batch that contains its change is complete."""
    table, limited = table_with("shop"), replace(DEFAULT_CONFIG, limit=5)
    table.register([AppUpdate("shop", b"shop", (), limited)], [])
    during_change = table.apply([update("h1", "shop")], []).apps.get("shop")
    assert during_change is not None
    assert during_change.config is DEFAULT_CONFIG
    assert routes(table.publish())[b"shop.apps.test"].config is limited


def dedicated(host_id: str, deployment: str, *, drained: bool = False) -> HostUpdate:
    """Build an update for a host of `qwen` that serves one model deployment."""
    host = update(host_id, "qwen", routed=not drained)
    return replace(host, deployment=deployment, drained=drained)


def hosts_by_deployment(snapshot: Snapshot) -> dict[str, list[str] | None]:
    app = snapshot.app("qwen")
    assert app is not None
    return {name: hosts(app.for_deployment(name)) for name in ("a", "b")} | {"": hosts(app)}


def test_dedicated_hosts_get_only_their_deployments_calls() -> None:
    """Hosts without a deployment get all other requests."""
    routing = table_with("qwen")
    routing.apply([dedicated("a1", "a"), dedicated("a2", "a")], [])
    assert hosts_by_deployment(finish_steps(routing)) == {"a": ["a1", "a2"], "b": [], "": []}

    routing.apply([update("any", "qwen"), dedicated("b1", "b", drained=True)], [])
    expected = {"a": ["a1", "a2"], "b": ["any"], "": ["any"]}
    assert hosts_by_deployment(finish_steps(routing)) == expected

    routing.apply([dedicated("a1", "b")], ["a2"])
    assert hosts_by_deployment(finish_steps(routing)) == {"a": ["any"], "b": ["a1"], "": ["any"]}


def test_a_dedicated_host_leaves_its_deployment_before_the_table_is_rebuilt() -> None:
    """A backlog of other changes delays neither a removal nor a new label."""
    routing = table_with("qwen")
    routing.apply([dedicated("a1", "a"), dedicated("a2", "a"), dedicated("a3", "a")], [])
    finish_steps(routing)
    routing.apply([update("big", *(f"app-{n}" for n in range(3 * APPS_PER_STEP)))], [])
    snapshot = routing.apply([dedicated("a2", "b")], ["a3"])
    assert routing.behind
    assert hosts_by_deployment(snapshot) == {"a": ["a1"], "b": ["a2"], "": []}


@pytest.mark.parametrize(
    ("hostname", "listener", "expected"),
    [
        (b"shop.apps.test", b"", True),
        (b"own.test", b"", True),
        (b"labeled.test", b"", True),
        (b"a.b.wild.test", b"", True),
        (b"office.test", b"lan", True),
        (b"own.test", b"lan", False),
        (b"other.apps.test", b"lan", False),
        (b"customer.test", b"", False),
        (b"a.customers.test", b"", False),
        (b"stranger.test", b"", False),
        (b"other.test", b"", False),
    ],
)
def test_custom_domains_and_catch_all_names_are_not_declared(
    hostname: bytes, listener: bytes, expected: bool
) -> None:
    table = RoutingTable(["apps.test"], [])
    updates: list[AppUpdate | DomainUpdate] = [
        AppUpdate(
            "shop", b"shop", (b"*", b".wild.test", b"office.test@lan", b"own.test"), DEFAULT_CONFIG
        ),
        AppUpdate("other", b"other", (b"other.test",), DEFAULT_CONFIG),
        DomainUpdate("customer.test", "shop"),
        DomainUpdate("*.customers.test", "shop"),
        DomainUpdate("labeled.test", "shop", is_labeled=True),
    ]
    table.register(updates, ())
    snapshot = table.publish()
    assert snapshot.is_declared("shop", hostname, listener) is expected
    is_custom = hostname in (b"customer.test", b"a.customers.test")
    assert snapshot.is_custom_domain("shop", hostname) is is_custom
    assert not snapshot.is_custom_domain("other", hostname)
