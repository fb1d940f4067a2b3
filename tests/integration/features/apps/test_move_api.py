"""The API that moves and pins apps, with scripted reports and answers of the other gateways."""

import time
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import ClientSession

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.control.health.heartbeat import GatewayReport, StateReport
from smartgw.control.health.report_table import Presence
from smartgw.features.apps.moves import api
from smartgw.features.apps.moves.confirmations import draining_digests, ended_by_digest
from smartgw.features.apps.queries import get_app
from smartgw.features.apps.records import register
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.hosts.records import enrollment_key
from smartgw.routing.clusters.placement import DrainedApp
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw_hosts.ownership.clusters import parse
from smartgw_hosts.protocol.enrollment import Enrollment
from tests.support.api import issuer
from tests.support.api.fakes import (
    FakeGateway,
    FakeHeartbeat,
    FakeHost,
    FakeKnownHosts,
    make_fake_api,
)
from tests.support.api.server import serving
from tests.support.api.stores import MemoryStore
from tests.support.gateways.gateway import identity_of
from tests.support.services.directory_server import entry, list_text

Placement = tuple[str | None, int, str | None]
UNMOVED: Placement = ("east", 0, None)
PAUSED: Placement = ("east", 1, "west")
MOVED: Placement = ("west", 2, None)


class Reports(FakeHeartbeat):
    """The reports of `east/g1`, `east/g2` and `west/g3`, which confirm each change by default."""

    def __init__(self, store: MemoryStore) -> None:
        super().__init__(list)
        self.store = store
        self.fields: dict[str, dict[str, Any]] = {"east/g1": {}, "east/g2": {}, "west/g3": {}}

    def _report(self, name: str, *, lag: int = 0, silent: bool = False, **fields: Any) -> Presence:
        cluster, _, gateway = name.partition("/")
        generation = self.store.state.generation - lag
        state = StateReport(
            generation=generation, version="", desired_generation=generation, desired_version=""
        )
        defaults: dict[str, Any] = {
            "version": "1",
            "mode": "live",
            "problems": (),
            "leaving": False,
        }
        report = GatewayReport(
            cluster=cluster, gateway=gateway, revision=1, state=state, **(defaults | fields)
        )
        return Presence(report, 0.0, silent)

    def presence(self) -> list[Presence]:
        return [self._report(name, **fields) for name, fields in self.fields.items()]

    def state_peers(self) -> list[tuple[GatewayReport, bool]]:
        return [(item.report, True) for item in self.presence() if not item.report.leaving]


class Site:
    def __init__(self) -> None:
        self.store = MemoryStore()
        self.gateway = FakeGateway(store=self.store)
        self.api, self.credentials = make_fake_api(self.gateway, issuer.auth())
        self.hosts = AsyncMock()
        self.api.relay.query_all = self.hosts  # type: ignore[method-assign]
        self.session: ClientSession

    async def reset(self, placement: Placement) -> None:
        self.gateway.heartbeat = self.reports = Reports(self.store)
        self.gateway.started_at = 0.0
        self.gateway.extensions.members_of = lambda _: ()
        self.gateway.extensions.remote_gateways = Mock(registered=dict)
        self.hosts.side_effect = None
        self.hosts.return_value = {"west/g3": {"hosts": 1}, "east/g2": {"hosts": 1}}
        self.list_clusters(east="active", west="active")
        await self.place(*placement)

    def list_clusters(self, **states: str) -> None:
        entries = (entry(name, n, state=states[name]) for n, name in enumerate(states, 1))
        self.gateway.view = ClusterView(Mode.FRESH, "east", parse(list_text(*entries)))

    async def place(self, owner: str | None, epoch: int, moving_to: str | None) -> None:
        app = register(app_id="shop")
        await self.store.write(replace(app, owner=owner, owner_epoch=epoch, moving_to=moving_to))

    @property
    def placement(self) -> Placement:
        app = get_app(self.store.state, "shop")
        assert app is not None
        return app.owner, app.owner_epoch, app.moving_to

    async def call(self, method: str = "POST", **body: Any) -> dict[str, Any]:
        """Return the response, in which `phase` is the reason of an error."""
        document = {"to": "west"} | body if method == "POST" else None
        async with self.session.request(method, "/api/v3/apps/shop/move", json=document) as reply:
            answer: dict[str, Any] = await reply.json()
        return answer if reply.ok else {"phase": answer["error"]["reason"]}


@pytest.fixture
async def site(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(api, "DRAIN_SECONDS", 0)
    monkeypatch.setattr(api.MovesApi._wait_for_gateways, "__defaults__", ((), 0))
    site = Site()
    site.credentials.start()
    headers = {"Authorization": f"Bearer {issuer.token('service')}"}
    async with (
        serving(site.api.public(control=True)) as address,
        ClientSession(f"http://{address}", headers=headers) as site.session,
    ):
        yield site
    await site.credentials.stop()


def reporting(name: str, **fields: Any) -> Callable[[Site], object]:
    return lambda site: site.reports.fields.update({name: fields})


def hosts(**counts: int) -> Callable[[Site], object]:
    answers = {f"{cluster}/g": {"hosts": count} for cluster, count in counts.items()}
    return lambda site: site.hosts.configure_mock(return_value=answers)


def healthy(site: Site) -> None: ...


def without_directory(site: Site) -> None:
    site.gateway.view = ClusterView(Mode.UNKNOWN, "east")


def losing_its_host(site: Site) -> None:
    site.hosts.side_effect = [{"west/g3": {"hosts": 1}}, {"west/g3": {"hosts": 0}}]


def aborted_at_the_last_moment(site: Site) -> None:
    async def count(*_: object) -> dict[str, Any]:
        await site.place("east", 2, None)
        return {"west/g3": {"hosts": 1}}

    site.hosts.side_effect = count


def just_started(site: Site) -> None:
    site.gateway.started_at = time.time()


def with_an_unheard_machine(site: Site) -> None:
    site.gateway.extensions.members_of = lambda _: ("g1", "g2", "g4")


def with_remote_gateways(site: Site) -> None:
    registered = {"edge": (DEFAULT_TENANT,), "unrelated": ("acme",)}
    site.gateway.extensions.remote_gateways = Mock(registered=lambda: registered)
    reporting("remote/unrelated", lag=1, tenants=("acme",))(site)


FORCE: dict[str, Any] = {"force": True}
STOPPED = {"leaving": True, "lag": 1}
LOST: Placement = ("north", 0, None)
REQUESTS: list[tuple[Placement, Callable[[Site], object], dict[str, Any], str, Placement]] = [
    (UNMOVED, healthy, {}, "moved", MOVED),
    (UNMOVED, healthy, {"to": "any"}, "moved", ("any", 2, None)),
    (UNMOVED, healthy, {"to": None}, "moved", (None, 2, None)),
    (UNMOVED, healthy, {"to": "east"}, "unchanged", UNMOVED),
    (UNMOVED, healthy, {"hold": True}, "held", PAUSED),
    (PAUSED, healthy, {"owner_epoch": 1}, "moved", MOVED),
    (MOVED, healthy, {"owner_epoch": 1}, "moved", MOVED),
    (PAUSED, healthy, {"method": "DELETE"}, "aborted", ("east", 2, None)),
    (UNMOVED, healthy, {"method": "DELETE"}, "not_moving", UNMOVED),
    # Another move has interfered.
    (PAUSED, healthy, {"to": "east"}, "move_in_progress", PAUSED),
    (("east", 2, None), healthy, {"owner_epoch": 1}, "move_superseded", ("east", 2, None)),
    (PAUSED, aborted_at_the_last_moment, {}, "move_superseded", ("east", 2, None)),
    # The target must be able to serve the app, even with `force`.
    (UNMOVED, healthy, {"to": "north"} | FORCE, "unknown_cluster", UNMOVED),
    (
        UNMOVED,
        lambda s: s.list_clusters(east="active", west="gone"),
        {},
        "unknown_cluster",
        UNMOVED,
    ),
    (UNMOVED, hosts(east=1, west=0), FORCE, "no_healthy_host", UNMOVED),
    (UNMOVED, losing_its_host, {}, "no_healthy_host", PAUSED),
    (LOST, hosts(east=0, west=0), {"to": None} | FORCE, "no_healthy_host", LOST),
    (UNMOVED, without_directory, {"to": "any"}, "directory_unknown", UNMOVED),
    (UNMOVED, without_directory, {"to": None} | FORCE, "directory_unknown", UNMOVED),
    (UNMOVED, without_directory, {"to": "any"} | FORCE, "moved", ("any", 2, None)),
    # A pause does not begin if it cannot be confirmed.
    (LOST, healthy, {}, "owner_unlisted", LOST),
    (LOST, healthy, FORCE, "moved", MOVED),
    (UNMOVED, reporting("east/g2", **STOPPED), {}, "gateway_stopped", UNMOVED),
    (UNMOVED, reporting("east/g2", **STOPPED), FORCE, "moved", MOVED),
    (UNMOVED, reporting("west/g3", **STOPPED), {}, "moved", MOVED),
]
OBSTACLES: list[tuple[Callable[[Site], object], str, str]] = [
    (reporting("west/g3", lag=1), "west/g3", "pending"),
    (reporting("east/g2", lag=1, silent=True), "east/g2", "silent"),
    (reporting("east/g2", draining=draining_digests(["shop"])), "east/g2", "draining"),
    (reporting("east/g2", **STOPPED), "east/g2", "stopped"),
    (lambda site: site.reports.fields.pop("west/g3"), "west/*", "silent"),
    (with_an_unheard_machine, "east/g4", "silent"),
    (just_started, "east/g1", "starting"),
    (with_remote_gateways, "remote/edge", "silent"),
]


async def test_requests(site: Site) -> None:
    for number, (before, arrange, body, phase, after) in enumerate(REQUESTS):
        await site.reset(before)
        arrange(site)
        answer = await site.call(**body)
        assert (answer["phase"], site.placement) == (phase, after), f"row {number}: {body}"


async def test_only_force_skips_a_gateway_that_has_not_confirmed(site: Site) -> None:
    for arrange, gateway, reason in OBSTACLES:
        await site.reset(PAUSED)
        arrange(site)
        steps = [
            ({}, "pausing", PAUSED),
            ({"hold": True}, "pausing", PAUSED),
            (FORCE, "moved", MOVED),
        ]
        for body, phase, after in steps:
            answer = await site.call(**body)
            assert (answer["phase"], site.placement) == (phase, after), (gateway, reason)
            assert answer["unconfirmed"] == [{"gateway": gateway, "reason": reason}]


async def test_a_move_reports_the_writes_that_it_has_ended(site: Site) -> None:
    await site.reset(UNMOVED)
    ended = ended_by_digest({"shop": DrainedApp(1, 2), "blog": DrainedApp(1, 7)})
    for name in ("east/g1", "east/g2"):
        reporting(name, ended_writes=ended)(site)
    assert (await site.call())["ended_writes"] == 4


async def test_only_an_app_without_a_trace_of_hosts_can_be_pinned(site: Site) -> None:
    unplaced: Placement = (None, 0, None)
    pinned: Placement = ("west", 1, None)
    empty = {"west/g3": {"has_hosts": False, "allows_hosts": True}}
    enrollment = Enrollment("h1", identity_of("h1").public_key, "west", ("shop",))
    rows: list[tuple[Placement, dict[str, Any], object, int, Placement]] = [
        (unplaced, empty, None, 200, pinned),
        (unplaced, empty, FakeHost("h1", verified_at=None), 200, pinned),
        (unplaced, empty, FakeHost("h1"), 200, unplaced),
        (unplaced, empty, enrollment, 200, unplaced),
        (unplaced, empty | {"west/g4": {"has_hosts": True}}, None, 200, unplaced),
        (unplaced, {"west/g3": None, "east/g2": {"has_hosts": False}}, None, 503, unplaced),
        (UNMOVED, empty, None, 200, UNMOVED),
        ((None, 2, None), empty, None, 200, (None, 2, None)),
    ]
    pins: Any = site.gateway.feature(HostsFeature)._pins
    pins._known = FakeKnownHosts(site.gateway)
    for number, (before, answers, trace, status, after) in enumerate(rows):
        await site.reset(before)
        await site.store.delete(enrollment_key("west", "h1"))
        if isinstance(trace, Enrollment):
            await site.store.write(trace)
        site.gateway.all_hosts = [trace] if isinstance(trace, FakeHost) else []
        site.hosts.return_value = answers
        async with site.session.post("/api/v3/apps/shop/pin", json={"cluster": "west"}) as reply:
            assert (reply.status, site.placement) == (status, after), f"row {number}"
