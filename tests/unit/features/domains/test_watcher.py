"""Tests how checks update claims: when records are written, and how clusters reach a quorum."""

import asyncio
import time
from dataclasses import dataclass, field, replace

import pytest

from smartgw.control.health.history import judge
from smartgw.features.apps.records import app_key, register
from smartgw.features.domains.lifecycle import DAY, HOUR, ClaimState
from smartgw.features.domains.prober import Claim, Seen
from smartgw.features.domains.proofs import (
    PROVEN,
    DomainProof,
    ProofFault,
    ProofFinding,
    ProofVerdict,
)
from smartgw.features.domains.records import DomainClaim, DomainProber, domain_key, get_claim
from smartgw.features.domains.service import AT_ONCE, MAX_REQUESTED, DomainWatcher
from smartgw.state.desired import Stored
from smartgw.state.interface import AUTHORSHIP, Authorship, authorship
from smartgw.state.kinds import Record, key_of
from tests.support.domains.stores import FollowedStore
from tests.support.reported_errors import GATEWAY
from tests.support.servers import PATIENCE

TOKEN = "k5h2m7q4x6w3t2r7n5p4b6c3d2f7g5j4"
DOMAIN = "shop.example.com"
GONE = ProofFinding(ProofVerdict.GONE, ProofFault.NOTHING_THERE)
SILENT = ProofFinding(ProofVerdict.UNCLEAR, ProofFault.NO_ANSWER)


@dataclass
class Dns:
    """One cluster's view of the proofs by app. Apps with the `slow` prefix never answer."""

    findings: dict[str, ProofFinding] = field(default_factory=dict)
    slow: str = ""
    looks: int = 0
    answered: asyncio.Event = field(default_factory=asyncio.Event)

    def __post_init__(self) -> None:
        self.answered.set()

    async def look(self, claim: Claim, only: DomainProof | None = None) -> Seen:
        self.looks += 1
        if self.slow and claim.app_id.startswith(self.slow):
            await asyncio.Event().wait()
        finding = self.findings.get(claim.app_id, GONE)
        await self.answered.wait()
        return Seen(DomainProof.TXT, finding, "example.com")


class World:
    """Shared state, clusters with their own DNS views and a manual clock."""

    def __init__(self, *clusters: str, quorum: int = 1) -> None:
        self.now = 1_000_000.0
        self.store = FollowedStore()
        self.dns = {name: Dns() for name in clusters}
        self.watchers = {
            name: DomainWatcher(
                self.store,
                dns,  # type: ignore[arg-type]
                name,
                "gw-1",
                lambda: quorum,
                lambda: self.now,
            )
            for name, dns in self.dns.items()
        }
        self.store.watchers = list(self.watchers.values())

    async def claim(self, app_id: str = "shop", tenant: str | None = None) -> None:
        """Claim the domain for an app."""
        await self.store.write(register(app_id=app_id, tenant=tenant))
        state = ClaimState.PENDING
        await self.store.write(DomainClaim(DOMAIN, app_id, TOKEN, state, True, self.now, self.now))

    def at(self, app_id: str = "shop") -> DomainClaim:
        claim = get_claim(self.store.desired, DOMAIN, app_id)
        assert claim is not None
        return claim

    async def look(self, *clusters: str, app_id: str = "shop") -> ClaimState:
        """Run a check in each cluster and return the resulting state."""
        for name in clusters or tuple(self.watchers):
            await self.watchers[name].look(self.at(app_id))
        return self.at(app_id).state

    async def stop(self) -> None:
        for watcher in self.watchers.values():
            await watcher.stop()


async def test_a_look_that_finds_nothing_new_is_not_written() -> None:
    """7.6: a domain that is active for a hundred days causes no writes."""
    world = World("eu")
    world.dns["eu"].findings["shop"] = PROVEN
    await world.claim()
    assert await world.look() is ClaimState.ACTIVE
    writes = world.store.writes
    for _ in range(100):
        world.now += DAY
        await world.look()
    assert world.store.writes == writes
    await world.stop()


async def test_a_record_at_the_wrong_name_is_told() -> None:
    """17.6: the problem names the correct record; new claims get a grace period."""
    world = World("east")
    await world.claim()
    watcher = world.watchers["east"]
    await world.look()
    assert list(watcher.faults("smart-app.test")) == []
    finding = ProofFinding(ProofVerdict.GONE, ProofFault.WRONG_NAME, DOMAIN)
    world.dns["east"].findings["shop"] = finding
    await world.look()
    (problem,) = judge(watcher.faults("smart-app.test"), GATEWAY)
    assert problem.message.endswith(f"not proven: the record has the wrong name {DOMAIN}.")
    assert problem.next.startswith("Delete it, and set TXT ")


async def test_one_cluster_alone_proves_nothing_and_loses_nothing() -> None:
    """7.6: forged DNS answers in one of two clusters have no effect."""
    world = World("eu", "us", quorum=2)
    await world.claim()
    world.dns["eu"].findings["shop"] = PROVEN
    assert await world.look() is ClaimState.PENDING
    world.dns["us"].findings["shop"] = PROVEN
    assert await world.look("us") is ClaimState.ACTIVE
    world.dns["eu"].findings["shop"] = GONE
    for _ in range(30):
        world.now += DAY
        assert await world.look() is ClaimState.ACTIVE
    world.dns["us"].findings["shop"] = GONE
    assert await world.look() is ClaimState.FAILING
    await world.stop()


async def test_a_domain_moves_when_its_holder_has_no_record() -> None:
    """7.8: a proven claim takes over as soon as the holder's record is gone."""
    world = World("eu")
    world.dns["eu"].findings = {"shop": PROVEN, "blog": PROVEN}
    await world.claim("shop")
    assert await world.look() is ClaimState.ACTIVE
    await world.claim("blog")
    assert await world.look(app_id="blog") is ClaimState.PROVEN
    world.dns["eu"].findings["shop"] = GONE
    assert await world.look(app_id="blog") is ClaimState.ACTIVE
    assert (world.at("shop").state, world.at("shop").taken) == (ClaimState.RELEASED, True)
    await world.stop()


async def test_a_slow_look_undoes_nothing_that_was_seen_since() -> None:
    """7.4: the later observation wins, whichever check finishes first."""
    world = World("eu")
    dns, watcher = world.dns["eu"], world.watchers["eu"]
    await world.claim()
    dns.answered.clear()
    slow = asyncio.create_task(watcher.look(world.at()))
    await asyncio.sleep(0)
    assert dns.looks == 1
    world.now += 1
    other = Dns({"shop": PROVEN})
    second = DomainWatcher(
        world.store,
        other,  # type: ignore[arg-type]
        "eu",
        "gw-2",
        lambda: 1,
        lambda: world.now,
    )
    await second.look(world.at())
    assert world.at().state is ClaimState.ACTIVE
    dns.answered.set()
    await slow
    assert world.at().state is ClaimState.ACTIVE
    await second.stop()
    await world.stop()


async def test_many_race_for_one_domain() -> None:
    """7.8: exactly one of several concurrent claims wins."""
    world = World("eu", "us")
    apps = [f"app-{n}" for n in range(10)]
    for dns in world.dns.values():
        dns.findings = dict.fromkeys(apps, PROVEN)
    for app_id in apps:
        await world.claim(app_id)
    await asyncio.gather(*(world.look(app_id=app_id) for app_id in apps))
    assert [world.at(app_id).served for app_id in apps].count(True) == 1
    await world.stop()


async def test_the_claims_of_a_deleted_app_end() -> None:
    """7.4: the token is removed with the app, even if the deletion bypassed the API."""
    world = World("eu")
    world.dns["eu"].findings["shop"] = PROVEN
    await world.claim()
    assert await world.look() is ClaimState.ACTIVE
    await world.store.delete(app_key("shop"))
    assert await world.look() is ClaimState.RELEASED
    assert world.at().token == ""
    world.now += 31 * DAY
    await world.watchers["eu"].look(world.at())
    assert get_claim(world.store.desired, DOMAIN, "shop") is None
    await world.stop()


async def test_a_claim_that_is_never_proven_says_so_to_the_end() -> None:
    """7.4: the claim expires after 7 days and shows the reason for 30 more."""
    world = World("eu")
    await world.claim()
    assert await world.look() is ClaimState.PENDING
    world.now += 7 * DAY
    assert await world.look() is ClaimState.EXPIRED
    world.now += 29 * DAY
    assert await world.look() is ClaimState.EXPIRED
    assert dict(world.at().looks)["eu"].finding == GONE
    await world.stop()


@pytest.mark.parametrize(("finding", "wait"), [(PROVEN, DAY), (SILENT, HOUR), (GONE, HOUR)])
async def test_the_next_look_comes_by_itself(finding: ProofFinding, wait: float) -> None:
    """7.4: checks run daily, or hourly if inconclusive or missing."""
    world = World("eu")
    dns, watcher = world.dns["eu"], world.watchers["eu"]
    dns.findings["shop"] = PROVEN
    await world.claim()
    await world.look()
    dns.findings["shop"] = finding
    due = await watcher.look(world.at())
    assert due == world.now + wait
    looks = dns.looks
    world.now = due + 10
    watcher.hurry(domain_key(DOMAIN, "shop"))
    async with asyncio.timeout(30):
        while dns.looks == looks:  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.01)
    await world.stop()


async def test_the_gateways_of_a_cluster_share_out_the_daily_looks() -> None:
    """7.6: each active domain is checked by exactly one gateway."""
    store, now = FollowedStore(), time.time()
    await store.write(register(app_id="shop"))
    every = [Dns({"shop": PROVEN}) for _ in range(3)]
    watchers = [
        DomainWatcher(store, dns, "eu", f"gw-{n}", lambda: 1)  # type: ignore[arg-type]
        for n, dns in enumerate(every)
    ]
    store.watchers = watchers
    for n in range(3):
        await store.write(DomainProber("eu", f"gw-{n}", now))
    # Stopped gateways and gateways of other clusters get no share.
    await store.write(DomainProber("eu", "gw-9", now - DAY))
    await store.write(DomainProber("us", "gw-8", now))
    keys = []
    for n in range(60):
        # Due shortly, one day after activation. Checks that were due before loading are skipped.
        since = time.time() - DAY + 2.0
        claim = DomainClaim(f"{n}.example.com", "shop", TOKEN, ClaimState.ACTIVE, True, since, now)
        await store.write(claim)
        keys.append(key_of(claim))

    def waiting() -> bool:
        soon = time.time() + HOUR
        return any((one.next_look(key) or 0) < soon for one in watchers for key in keys)

    async with asyncio.timeout(60):
        while waiting():  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.05)
    looks = [dns.looks for dns in every]
    assert sum(looks) == 60
    assert min(looks) > 5
    for watcher in watchers:
        await watcher.stop()


async def test_slow_name_servers_hold_up_their_own_app_alone() -> None:
    """7.6: slow name servers delay only their own app."""
    world = World("eu")
    dns = world.dns["eu"]
    dns.slow, dns.findings["blog"] = "shop", PROVEN
    await world.claim()
    for n in range(2 * AT_ONCE):
        await world.store.write(replace(world.at(), domain=f"{n}.example.com"))
    async with asyncio.timeout(PATIENCE):
        while dns.looks < AT_ONCE // 2:
            world.now += 1
            await asyncio.sleep(0.01)
        await world.claim("blog")
        while not world.at("blog").served:
            world.now += 1
            await asyncio.sleep(0.01)
    await world.stop()


async def test_a_look_that_is_wanted_meanwhile_follows() -> None:
    """7.8: a waiting claim learns that the domain is free even mid-check."""
    world = World("eu")
    dns, watcher = world.dns["eu"], world.watchers["eu"]
    dns.findings["shop"] = PROVEN
    dns.answered.clear()
    await world.claim()
    key = domain_key(DOMAIN, "shop")
    async with asyncio.timeout(PATIENCE):
        for looks in (1, 2):
            while dns.looks < looks:
                world.now += 1
                await asyncio.sleep(0.01)
            if looks == 1:
                watcher.hurry(key)
                await asyncio.sleep(0.01)
                dns.answered.set()
    await world.stop()


async def test_a_claim_as_another_gateway_wrote_it_is_followed() -> None:
    """7.5: existing claims are scheduled at startup."""
    world = World("eu")
    await world.claim()
    key = domain_key(DOMAIN, "shop")
    active = replace(world.at(), state=ClaimState.ACTIVE, since=world.now - 10.5 * DAY)
    await world.store.write(active)
    due = world.watchers["eu"].next_look(key)
    assert due is not None
    assert 0 <= due - (world.now + DAY / 2) <= 2
    await world.stop()


async def test_a_tenant_with_many_slow_apps_does_not_delay_another_tenant() -> None:
    world = World("eu")
    dns = world.dns["eu"]
    dns.slow = "noisy"
    dns.findings["blog"] = PROVEN
    for number in range(2 * AT_ONCE):
        await world.claim(f"noisy-{number}", tenant="noisy")
    async with asyncio.timeout(PATIENCE):
        while dns.looks < AT_ONCE // 2:
            world.now += 10
            await asyncio.sleep(0.01)
        await world.claim("blog", tenant="quiet")
        while not world.at("blog").served:
            world.now += 10
            await asyncio.sleep(0.01)
    await world.stop()


async def test_a_tenant_runs_few_requested_checks_at_once() -> None:
    """Requested checks bypass the queue but share each name server's rate limit."""
    world = World("eu")
    dns = world.dns["eu"]
    dns.slow = "noisy"
    watcher = world.watchers["eu"]
    noisy = [f"noisy-{number}" for number in range(20)]
    for app_id in noisy:
        await world.claim(app_id, tenant="noisy")
    await world.claim("blog", tenant="quiet")
    await watcher.stop()  # no scheduled checks
    before = dns.looks
    checks = [asyncio.create_task(watcher.check(domain_key(DOMAIN, one))) for one in noisy]
    await asyncio.create_task(watcher.check(domain_key(DOMAIN, "blog")))
    assert dns.looks - before == MAX_REQUESTED + 1
    for check in checks:
        check.cancel()


async def test_the_prober_record_is_not_attributed_to_an_api_call() -> None:
    """16.17: the call that adds the first domain starts the watcher, and may still be running."""
    world = World("eu")
    author: asyncio.Future[Authorship | None] = asyncio.get_running_loop().create_future()

    class RecordingStore(FollowedStore):
        async def write(self, record: Record, expect: int | None = None) -> Stored:
            if isinstance(record, DomainProber) and not author.done():
                author.set_result(authorship())
            return await super().write(record, expect)

    world.store = RecordingStore()
    watcher = DomainWatcher(world.store, Dns(), "eu", "gw-1", lambda: 1)  # type: ignore[arg-type]
    world.store.watchers = [watcher]
    token = AUTHORSHIP.set(Authorship("deploy", "request-1", "eu/gw-1"))
    try:
        await world.claim()
        assert await asyncio.wait_for(author, PATIENCE) is None
    finally:
        AUTHORSHIP.reset(token)
        await watcher.stop()
