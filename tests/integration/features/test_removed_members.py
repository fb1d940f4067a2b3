"""Tests that the records of removed clusters and gateways no longer count."""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from dataclasses import asdict, replace
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest
from aiohttp import ClientSession

from smartgw.control.context import Context
from smartgw.control.health.heartbeat import GatewayReport, ReportedRollout
from smartgw.features.apps.domain_keys import domain_key
from smartgw.features.apps.records import register
from smartgw.features.certificates.acme import propagation
from smartgw.features.certificates.data.records import encode
from smartgw.features.domains.feature import DomainsFeature
from smartgw.features.domains.lifecycle import DAY, ClaimState
from smartgw.features.domains.prober import ProofProber
from smartgw.features.domains.proofs import PROVEN, DomainProof, ProofFinding
from smartgw.features.domains.records import ClusterCheck, DomainClaim, DomainProber, get_claim
from smartgw.features.rollouts.machine import RolloutMachine, initial_progress
from smartgw.features.rollouts.records import Rollout
from smartgw.features.rollouts.service import Rollouts
from smartgw.features.rollouts.strategy import Strategy
from smartgw.features.status.feature import StatusFeature
from smartgw.routing.clusters.view import ClusterView, Directory, Mode
from smartgw.state.interface import BY_GATEWAY
from smartgw_hosts.ownership.clusters import parse
from tests.support.api import issuer as issuing
from tests.support.api.fakes import FakeGateway, make_fake_api
from tests.support.api.server import serving
from tests.support.domains.fake_prober import GONE, FakeProber
from tests.support.domains.stores import WatchedStore
from tests.support.processes.servers import WAIT_TIMEOUT
from tests.support.services.directory_server import entry, list_text

DOMAIN = "shop.example.com"
TOKEN = "k5h2m7q4x6w3t2r7n5p4b6c3d2f7g5j4"
WITHOUT_WEST = pytest.mark.parametrize(
    "clusters", [{"east": "active"}, {"east": "active", "west": "gone"}], ids=["unlisted", "gone"]
)


class Installation:
    """The real features of the gateway `east/g1`, whose directory also lists `west` at first."""

    def __init__(self) -> None:
        self.store = WatchedStore()
        self.dns = FakeProber()
        self.gateway = FakeGateway(store=self.store)
        self.api, self.credentials = make_fake_api(self.gateway, issuing.auth())
        self.context = cast(Context, self.gateway)
        self.domains = self.gateway.feature(DomainsFeature)
        watcher = self.domains.watcher()
        assert watcher is not None
        self.watcher = watcher
        self.list_clusters(east="active", west="active")

    def list_clusters(self, **states: str) -> None:
        entries = (entry(name, n, state=states[name]) for n, name in enumerate(states, 1))
        self.gateway.view = ClusterView(Mode.FRESH, "east", parse(list_text(*entries)))

    def list_machines(self, **machines: list[str]) -> None:
        self.gateway.extensions.members_of = lambda cluster: machines.get(cluster, ())

    @property
    def claim(self) -> DomainClaim:
        claim = get_claim(self.store.state, DOMAIN, "shop")
        assert claim is not None
        return claim

    async def add_claim(self, state: ClaimState, age: float = 0, **findings: ProofFinding) -> None:
        since = time.time() - age
        checks = tuple(
            (cluster, ClusterCheck(since, DomainProof.TXT, finding))
            for cluster, finding in findings.items()
        )
        await self.store.write(register(app_id="shop"))
        claim = DomainClaim(DOMAIN, "shop", TOKEN, state, True, since, since, checks=checks)
        await self.store.write(claim)

    async def check(self) -> ClaimState:
        await self.watcher.run_check(self.claim, BY_GATEWAY)
        return self.claim.state

    def start_watching(self) -> None:
        self.store.watchers = [self.watcher]
        self.domains.apply(self.store.state, self.store.state.full_diff())

    async def wait_for(self, state: ClaimState) -> None:
        async with asyncio.timeout(WAIT_TIMEOUT):
            while self.claim.state is not state:  # noqa: ASYNC110 - the store has no event
                await asyncio.sleep(0.01)


@pytest.fixture
async def site(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Installation]:
    site = Installation()
    site.gateway.extensions.reaches_gateways = None
    monkeypatch.setattr(ProofProber, "check", site.dns.check)
    monkeypatch.setattr("smartgw.features.domains.service.STAGGER_SECONDS", 0)
    yield site
    await site.domains.stop()


@WITHOUT_WEST
@pytest.mark.parametrize(
    ("before", "age", "west", "has_record", "after"),
    [
        (ClaimState.PENDING, 0, GONE, True, ClaimState.ACTIVE),
        (ClaimState.PENDING, 8 * DAY, PROVEN, False, ClaimState.EXPIRED),
        (ClaimState.ACTIVE, 0, PROVEN, False, ClaimState.FAILING),
        (ClaimState.FAILING, 0, GONE, True, ClaimState.ACTIVE),
    ],
    ids=["verified", "expired", "lost", "recovered"],
)
async def test_a_cluster_votes_on_a_domain_only_until_it_is_removed(
    site: Installation,
    clusters: dict[str, str],
    before: ClaimState,
    age: float,
    west: ProofFinding,
    has_record: bool,
    after: ClaimState,
) -> None:
    await site.add_claim(before, age, west=west)
    if has_record:
        site.dns.tokens[DOMAIN].add(TOKEN)
    assert await site.check() is before
    site.list_clusters(**clusters)
    assert await site.check() is after


async def test_a_removed_cluster_does_not_complete_a_quorum(site: Installation) -> None:
    site.list_clusters(east="active", north="draining")
    site.dns.tokens[DOMAIN].add(TOKEN)
    await site.add_claim(ClaimState.PENDING, west=PROVEN)
    assert await site.check() is ClaimState.PENDING
    assert [cluster for cluster, _ in site.claim.checks] == ["east"]


async def test_a_removed_cluster_stores_no_results(site: Installation) -> None:
    site.list_clusters(east="gone", west="active")
    await site.add_claim(ClaimState.PENDING)
    await site.check()
    assert not site.claim.checks


@pytest.mark.parametrize("mode", [Mode.NONE, Mode.UNKNOWN])
async def test_every_vote_counts_without_a_directory(site: Installation, mode: Mode) -> None:
    site.gateway.view = ClusterView(mode, "east")
    site.dns.tokens[DOMAIN].add(TOKEN)
    await site.add_claim(ClaimState.PENDING, west=GONE)
    assert await site.check() is ClaimState.PENDING


@pytest.mark.parametrize(
    ("west", "state"), [("active", ClaimState.PENDING), ("gone", ClaimState.ACTIVE)]
)
async def test_an_expired_directory_keeps_its_quorum(
    site: Installation, west: str, state: ClaimState
) -> None:
    directory = Directory("east", grace=60)
    directory.activate(parse(list_text(entry("east", 1), entry("west", 2, state=west))), now=0)
    directory.failed(now=60)
    assert directory.view.mode is Mode.UNKNOWN
    site.gateway.view = directory.view
    site.dns.tokens[DOMAIN].add(TOKEN)
    await site.add_claim(ClaimState.PENDING)
    assert await site.check() is state


@WITHOUT_WEST
async def test_a_removal_triggers_a_check(site: Installation, clusters: dict[str, str]) -> None:
    site.dns.tokens[DOMAIN].add(TOKEN)
    await site.domains.check(0)
    await site.add_claim(ClaimState.PENDING, east=PROVEN)
    site.start_watching()
    async with asyncio.timeout(WAIT_TIMEOUT):
        key = domain_key(DOMAIN, "shop")
        while (site.watcher.next_check_at(key) or 0) < time.time() + 30:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert site.claim.state is ClaimState.PENDING
    site.list_clusters(**clusters)
    await site.domains.check(1)
    await site.wait_for(ClaimState.ACTIVE)


async def test_removed_gateways_get_no_share_of_the_daily_checks(site: Installation) -> None:
    site.list_clusters(east="active")
    site.list_machines(east=["g1"])
    for number in range(50):
        await site.store.write(DomainProber("east", f"removed-{number}", time.time()))
    await site.add_claim(ClaimState.ACTIVE, DAY - 1, east=PROVEN)
    site.start_watching()
    await site.wait_for(ClaimState.FAILING)


async def test_the_api_does_not_mention_a_removed_cluster(site: Installation) -> None:
    await site.add_claim(ClaimState.PENDING, east=GONE, west=PROVEN)
    hostnames = site.gateway.feature(StatusFeature).hostnames
    site.gateway.readiness.complete = True
    headers = {"Authorization": f"Bearer {issuing.token('service')}"}
    site.credentials.start()
    async with serving(site.api.public(control=True)) as address, ClientSession() as session:

        async def show() -> Any:
            hostnames.tick(time.time())
            await asyncio.sleep(0.05)  # the statuses are updated in the background
            url = f"http://{address}/api/v3/apps/shop/domains/{DOMAIN}"
            async with session.get(url, headers=headers) as response:
                assert response.status == 200, await response.text()
                return await response.json()

        before = await show()
        site.list_clusters(east="active")
        after = await show()
    await site.credentials.stop()
    hostnames.stop()
    assert "verified by west" in before["status"]["message"]
    assert [*after["checks"]] == ["east"]
    assert "west" not in json.dumps(after)


@pytest.mark.parametrize("has_machines", [True, False], ids=["machines", "manual"])
async def test_certificate_orders_ignore_a_removed_gateway(
    site: Installation, has_machines: bool
) -> None:
    """After a restore, an old report can seem to be up to date, so no timeout excludes it."""
    report = propagation.GatewayReport("west", "w1", shows=500, seen={"token": "refused"})
    key = f"{propagation.GATEWAYS}.{b'w1'.hex()}"
    stored = SimpleNamespace(time=time.time(), value=encode(asdict(report)))
    own = replace(report, cluster="east", gateway="g1")
    bucket = Mock(records={key: stored})
    tracker = propagation.PropagationTracker(bucket, own, Mock(), Mock(), site.context.is_member)
    tracker.changed(key)
    renewals = [f"certificate-{number}" for number in range(50)]
    if has_machines:
        site.list_machines(east=["g1"], west=["w1"])
    assert await tracker.remote_error("token", 1) == "refused (from west)"
    assert not all(map(tracker.is_assigned, renewals))

    if has_machines:
        site.list_machines(east=["g1"], west=["w2"])
    else:
        site.list_clusters(east="active", west="gone")
    assert await tracker.remote_error("token", 1) == ""
    assert all(map(tracker.is_assigned, renewals))


async def test_a_rollout_drops_a_removed_gateway_that_its_leader_never_heard(
    site: Installation,
) -> None:
    """A takeover restarts the survivor, which then has no report of the lost gateway."""
    site.list_machines(east=["g1", "g2"])
    extensions = Mock(**{"remote_gateways.registered.return_value": {"edge": ("acme",)}})
    context = Mock(
        settings=site.context.settings, extensions=extensions, is_member=site.context.is_member
    )
    service = Rollouts(context, Mock(), None, Mock(), Mock())
    await service.stop()
    strategy = Strategy.model_validate({"waves": [{"gateways": ["east/g1"]}]})
    names = ["east/edge", "east/g1", "east/g2", "west/w1"]
    now = time.monotonic()
    machine = RolloutMachine(strategy, initial_progress("r-1", strategy, names, 1, now), 1, now)
    machine.perform("start", "me", "me")
    rollout = Rollout(id="r-1", created=0, strategy=strategy, progress=machine.progress)
    report = GatewayReport(
        gateway="g1",
        cluster="east",
        version="1",
        revision=1,
        mode="live",
        leaving=False,
        problems=(),
        rollouts=(ReportedRollout(id="r-1", step=1),),
    )
    service.tracker.record(report, now)
    service.tracker.feed_events(machine, rollout, now)
    assert sorted(machine.progress.members) == ["east/edge", "east/g1", "east/g2"]
