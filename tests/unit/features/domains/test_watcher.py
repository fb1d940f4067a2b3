"""Tests how checks update claims: when records are written, and how clusters reach a quorum."""

import asyncio
import time
from dataclasses import dataclass, field, replace
from unittest.mock import patch

import pytest

from smartgw.features.apps.domain_keys import DOMAINS, domain_key
from smartgw.features.apps.records import app_key, register
from smartgw.features.domains.lifecycle import DAY, HOUR, ClaimState
from smartgw.features.domains.prober import CheckResult, Claim
from smartgw.features.domains.proofs import (
    CHECK_CRASHED,
    PROVEN,
    DomainProof,
    ProofFailure,
    ProofFinding,
    ProofVerdict,
)
from smartgw.features.domains.records import DomainClaim, DomainProber, get_claim
from smartgw.features.domains.service import MAX_CONCURRENT_CHECKS, MAX_REQUESTED, DomainWatcher
from smartgw.state.config_state import StateDiff
from smartgw.state.interface import (
    BY_GATEWAY,
    Conflict,
    StateUnavailable,
)
from smartgw.state.kinds import key_of
from tests.support.domains.stores import WatchedStore
from tests.support.processes.servers import WAIT_TIMEOUT

TOKEN = "k5h2m7q4x6w3t2r7n5p4b6c3d2f7g5j4"
DOMAIN = "shop.example.com"
GONE = ProofFinding(ProofVerdict.GONE, ProofFailure.NOT_FOUND)
NO_ANSWER_FINDING = ProofFinding(ProofVerdict.UNCLEAR, ProofFailure.NO_ANSWER)


@dataclass
class FakeDns:
    """One cluster's view of the proofs by app. Apps with the `slow` prefix never answer."""

    findings: dict[str, ProofFinding] = field(default_factory=dict)
    slow: str = ""
    check_count: int = 0
    answered: asyncio.Event = field(default_factory=asyncio.Event)

    def __post_init__(self) -> None:
        self.answered.set()

    async def check(self, claim: Claim, only: DomainProof | None = None) -> CheckResult:
        self.check_count += 1
        if self.slow and claim.app_id.startswith(self.slow):
            await asyncio.Event().wait()
        finding = self.findings.get(claim.app_id, GONE)
        await self.answered.wait()
        return CheckResult(DomainProof.TXT, finding, "example.com")


class WatcherHarness:
    """Shared state, clusters with their own DNS views and a manual clock."""

    def __init__(self, *clusters: str, quorum: int = 1) -> None:
        self.now = 1_000_000.0
        self.store = WatchedStore()
        self.dns = {name: FakeDns() for name in clusters}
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

    def get_claim(self, app_id: str = "shop") -> DomainClaim:
        claim = get_claim(self.store.state, DOMAIN, app_id)
        assert claim is not None
        return claim

    async def run_checks(self, *clusters: str, app_id: str = "shop") -> ClaimState:
        """Run a check in each cluster and return the resulting state."""
        for name in clusters or tuple(self.watchers):
            await self.watchers[name].run_check(self.get_claim(app_id), BY_GATEWAY)
        return self.get_claim(app_id).state

    async def stop(self) -> None:
        for watcher in self.watchers.values():
            await watcher.stop()


async def test_unchanged_result_is_not_written() -> None:
    """A domain that is active for a hundred days causes no writes."""
    harness = WatcherHarness("eu")
    harness.dns["eu"].findings["shop"] = PROVEN
    await harness.claim()
    assert await harness.run_checks() is ClaimState.ACTIVE
    writes = harness.store.writes
    for _ in range(100):
        harness.now += DAY
        await harness.run_checks()
    assert harness.store.writes == writes
    await harness.stop()


@pytest.mark.parametrize("state", [ClaimState.PENDING, ClaimState.ACTIVE])
async def test_an_unexpected_error_is_the_visible_result_of_a_check(
    state: ClaimState, caplog: pytest.LogCaptureFixture
) -> None:
    harness = WatcherHarness("eu")
    await harness.stop()
    await harness.claim()
    if state is ClaimState.ACTIVE:
        harness.dns["eu"].findings["shop"] = PROVEN
        await harness.run_checks()
    with patch.object(harness.dns["eu"], "check", side_effect=KeyError("a bug")):
        for _ in range(10):
            harness.now += HOUR
            assert await harness.run_checks() is state
    assert dict(harness.get_claim().checks)["eu"].finding == CHECK_CRASHED
    assert "a bug" in caplog.text
    await harness.stop()


async def test_a_claim_stays_pending_if_its_proof_cannot_be_stored() -> None:
    """A claim that is taken for active is left to one gateway, which may be the one that failed."""
    harness = WatcherHarness("eu")
    harness.dns["eu"].findings["shop"] = PROVEN
    await harness.claim()
    await harness.stop()
    outage = patch.object(harness.store, "write", side_effect=StateUnavailable("no leader"))
    with outage, pytest.raises(StateUnavailable):
        await harness.run_checks()
    assert harness.watchers["eu"].status()["missing"] == 1


@pytest.mark.parametrize(
    ("delay", "requested", "checks"), [(60, False, 1), (60, True, 2), (HOUR, False, 2)]
)
async def test_a_recent_result_that_could_not_be_stored_is_not_computed_again(
    delay: float, requested: bool, checks: int
) -> None:
    harness = WatcherHarness("eu")
    harness.dns["eu"].findings["shop"] = PROVEN
    await harness.claim()
    await harness.stop()
    with patch.object(harness.store, "write", side_effect=StateUnavailable("timed out")):
        for _ in range(3):
            with pytest.raises(StateUnavailable):
                await harness.run_checks()
    harness.now += delay
    await harness.watchers["eu"].run_check(harness.get_claim(), BY_GATEWAY, requested=requested)
    assert harness.get_claim().state is ClaimState.ACTIVE
    assert harness.dns["eu"].check_count == checks


async def test_single_cluster_cannot_change_a_claim() -> None:
    """Forged DNS answers in one of two clusters have no effect."""
    harness = WatcherHarness("eu", "us", quorum=2)
    await harness.claim()
    harness.dns["eu"].findings["shop"] = PROVEN
    assert await harness.run_checks() is ClaimState.PENDING
    harness.dns["us"].findings["shop"] = PROVEN
    assert await harness.run_checks("us") is ClaimState.ACTIVE
    harness.dns["eu"].findings["shop"] = GONE
    for _ in range(30):
        harness.now += DAY
        assert await harness.run_checks() is ClaimState.ACTIVE
    harness.dns["us"].findings["shop"] = GONE
    assert await harness.run_checks() is ClaimState.FAILING
    await harness.stop()


@pytest.mark.parametrize("meanwhile", ["nothing", "suspension", "new proof"])
async def test_a_holder_without_its_record_is_released_unless_it_has_just_changed(
    meanwhile: str,
) -> None:
    harness = WatcherHarness("eu")
    harness.store.watchers = []
    harness.dns["eu"].findings["shop"] = PROVEN
    for app_id in ("shop", "blog"):
        await harness.claim(app_id)
    await harness.run_checks()
    harness.now += DAY

    async def check_holder(claim: DomainClaim, only: DomainProof) -> CheckResult:
        assert (claim.app_id, only) == ("shop", DomainProof.TXT)
        if meanwhile == "suspension":
            await harness.store.write(register(app_id="shop", state="suspended"))
        elif meanwhile == "new proof":
            await harness.store.write(replace(claim, proof=DomainProof.CNAME))
        return CheckResult(only, GONE, "example.com")

    with patch.object(harness.dns["eu"], "check", check_holder):
        contest = harness.watchers["eu"].is_held_by_other(
            harness.get_claim("blog"), DomainProof.TXT, BY_GATEWAY
        )
        if meanwhile == "new proof":
            with pytest.raises(Conflict):
                await contest
        else:
            assert await contest is (meanwhile == "suspension")
    holder, is_released = harness.get_claim(), meanwhile == "nothing"
    assert (not holder.served, holder.since == harness.now) == (is_released, is_released)


async def test_a_domain_released_during_a_check_is_taken_over() -> None:
    """A claim does not wait for a holder that released the domain while it was checked."""
    harness = WatcherHarness("eu")
    dns, watcher = harness.dns["eu"], harness.watchers["eu"]
    harness.store.watchers = []  # no background checks, which could hide the delay
    dns.findings = {"shop": PROVEN, "blog": PROVEN}
    await harness.claim("shop")
    assert await harness.run_checks() is ClaimState.ACTIVE
    await harness.claim("blog")
    checks = dns.check_count
    dns.answered.clear()
    check = asyncio.create_task(watcher.run_check(harness.get_claim("blog"), BY_GATEWAY))
    await asyncio.sleep(0)
    # Answer the check of the new claim, but not the following check of the holder's proof.
    dns.answered.set()
    dns.answered.clear()
    await asyncio.sleep(0)
    assert dns.check_count == checks + 2
    await harness.store.write(replace(harness.get_claim("shop"), state=ClaimState.RELEASED))
    dns.answered.set()
    await check
    assert harness.get_claim("blog").state is ClaimState.ACTIVE


async def test_slow_check_does_not_undo_a_newer_result() -> None:
    """The later observation wins, whichever check finishes first."""
    harness = WatcherHarness("eu")
    dns, watcher = harness.dns["eu"], harness.watchers["eu"]
    await harness.claim()
    dns.answered.clear()
    slow = asyncio.create_task(watcher.run_check(harness.get_claim(), BY_GATEWAY))
    await asyncio.sleep(0)
    assert dns.check_count == 1
    harness.now += 1
    other = FakeDns({"shop": PROVEN})
    second = DomainWatcher(
        harness.store,
        other,  # type: ignore[arg-type]
        "eu",
        "gw-2",
        lambda: 1,
        lambda: harness.now,
    )
    await second.run_check(harness.get_claim(), BY_GATEWAY)
    assert harness.get_claim().state is ClaimState.ACTIVE
    dns.answered.set()
    await slow
    assert harness.get_claim().state is ClaimState.ACTIVE
    await second.stop()
    await harness.stop()


async def test_a_requested_check_is_not_lost_to_one_that_began_earlier() -> None:
    """The owner adds the record and asks for a check while a background check is running."""
    harness = WatcherHarness("eu")
    dns, watcher = harness.dns["eu"], harness.watchers["eu"]
    harness.store.watchers = []  # no other checks, which could hide the loss
    await harness.claim()
    dns.answered.clear()
    background = asyncio.create_task(watcher.run_check(harness.get_claim(), BY_GATEWAY))
    await asyncio.sleep(0)
    harness.now += 1
    dns.findings["shop"] = PROVEN
    requested = asyncio.create_task(
        watcher.run_check(harness.get_claim(), BY_GATEWAY, requested=True)
    )
    await asyncio.sleep(0)
    harness.now += 1
    dns.answered.set()
    await asyncio.gather(background, requested)
    assert harness.get_claim().state is ClaimState.ACTIVE
    await harness.stop()


async def test_many_race_for_one_domain() -> None:
    """Exactly one of several concurrent claims wins."""
    harness = WatcherHarness("eu", "us")
    apps = [f"app-{n}" for n in range(10)]
    for dns in harness.dns.values():
        dns.findings = dict.fromkeys(apps, PROVEN)
    for app_id in apps:
        await harness.claim(app_id)
    await asyncio.gather(*(harness.run_checks(app_id=app_id) for app_id in apps))
    assert [harness.get_claim(app_id).served for app_id in apps].count(True) == 1
    await harness.stop()


async def test_the_claims_of_a_deleted_app_end() -> None:
    """The token is removed with the app, even if the deletion bypassed the API."""
    harness = WatcherHarness("eu")
    harness.dns["eu"].findings["shop"] = PROVEN
    await harness.claim()
    assert await harness.run_checks() is ClaimState.ACTIVE
    await harness.store.delete(app_key("shop"))
    assert await harness.run_checks() is ClaimState.RELEASED
    assert harness.get_claim().token == ""
    harness.now += 31 * DAY
    await harness.watchers["eu"].run_check(harness.get_claim(), BY_GATEWAY)
    assert get_claim(harness.store.state, DOMAIN, "shop") is None
    await harness.stop()


async def test_deleting_a_served_claim_wakes_the_claim_that_waits_for_its_domain() -> None:
    harness = WatcherHarness("eu")
    watcher = harness.watchers["eu"]
    harness.dns["eu"].findings = {"shop": PROVEN, "blog": PROVEN}
    for app_id, state in (("shop", ClaimState.ACTIVE), ("blog", ClaimState.PROVEN)):
        await harness.claim(app_id)
        await harness.stop()  # no background checks, which could hide the delay
        assert await harness.run_checks(app_id=app_id) is state
    deleted, waiting = (domain_key(DOMAIN, app_id) for app_id in ("shop", "blog"))
    assert watcher.next_check_at(waiting) != harness.now
    await harness.store.delete(deleted)
    watcher.apply(harness.store.state, StateDiff({DOMAINS: frozenset((deleted,))}))
    assert watcher.next_check_at(waiting) == harness.now
    assert await harness.run_checks(app_id="blog") is ClaimState.ACTIVE


async def test_unproven_claim_keeps_its_reason() -> None:
    """The claim expires after 7 days and shows the reason for 30 more."""
    harness = WatcherHarness("eu")
    await harness.claim()
    assert await harness.run_checks() is ClaimState.PENDING
    harness.now += 7 * DAY
    assert await harness.run_checks() is ClaimState.EXPIRED
    harness.now += 29 * DAY
    assert await harness.run_checks() is ClaimState.EXPIRED
    assert dict(harness.get_claim().checks)["eu"].finding == GONE
    await harness.stop()


@pytest.mark.parametrize(
    ("finding", "wait"), [(PROVEN, DAY), (NO_ANSWER_FINDING, HOUR), (GONE, HOUR)]
)
async def test_next_check_is_scheduled_automatically(finding: ProofFinding, wait: float) -> None:
    """Checks run daily, or hourly if inconclusive or missing."""
    harness = WatcherHarness("eu")
    dns, watcher = harness.dns["eu"], harness.watchers["eu"]
    dns.findings["shop"] = PROVEN
    await harness.claim()
    await harness.run_checks()
    dns.findings["shop"] = finding
    due = await watcher.run_check(harness.get_claim(), BY_GATEWAY)
    assert due == harness.now + wait
    check_count = dns.check_count
    harness.now = due + 10
    watcher.check_soon(domain_key(DOMAIN, "shop"))
    async with asyncio.timeout(30):
        while dns.check_count == check_count:  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.01)
    await harness.stop()


async def test_gateways_share_the_daily_checks() -> None:
    """Each active domain is checked by exactly one gateway."""
    store, now = WatchedStore(), time.time()
    await store.write(register(app_id="shop"))
    resolvers = [FakeDns({"shop": PROVEN}) for _ in range(3)]
    watchers = [
        DomainWatcher(store, dns, "eu", f"gw-{n}", lambda: 1)  # type: ignore[arg-type]
        for n, dns in enumerate(resolvers)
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
        return any((item.next_check_at(key) or 0) < soon for item in watchers for key in keys)

    async with asyncio.timeout(60):
        while waiting():  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.05)
    check_count = [dns.check_count for dns in resolvers]
    assert sum(check_count) == 60
    assert min(check_count) > 5
    for watcher in watchers:
        await watcher.stop()


async def test_slow_name_servers_delay_only_their_own_app() -> None:
    """Slow name servers delay only their own app."""
    harness = WatcherHarness("eu")
    dns = harness.dns["eu"]
    dns.slow, dns.findings["blog"] = "shop", PROVEN
    await harness.claim()
    for n in range(2 * MAX_CONCURRENT_CHECKS):
        await harness.store.write(replace(harness.get_claim(), domain=f"{n}.example.com"))
    async with asyncio.timeout(WAIT_TIMEOUT):
        while dns.check_count < MAX_CONCURRENT_CHECKS // 2:
            harness.now += 1
            await asyncio.sleep(0.01)
        await harness.claim("blog")
        while not harness.get_claim("blog").served:
            harness.now += 1
            await asyncio.sleep(0.01)
    await harness.stop()


async def test_check_requested_during_a_check_runs_next() -> None:
    """A waiting claim learns that the domain is free even mid-check."""
    harness = WatcherHarness("eu")
    dns, watcher = harness.dns["eu"], harness.watchers["eu"]
    dns.findings["shop"] = PROVEN
    dns.answered.clear()
    await harness.claim()
    key = domain_key(DOMAIN, "shop")
    async with asyncio.timeout(WAIT_TIMEOUT):
        for check_count in (1, 2):
            while dns.check_count < check_count:
                harness.now += 1
                await asyncio.sleep(0.01)
            if check_count == 1:
                watcher.check_soon(key)
                await asyncio.sleep(0.01)
                dns.answered.set()
    await harness.stop()


async def test_existing_claims_are_scheduled_at_startup() -> None:
    """Existing claims are scheduled at startup."""
    harness = WatcherHarness("eu")
    await harness.claim()
    key = domain_key(DOMAIN, "shop")
    active = replace(harness.get_claim(), state=ClaimState.ACTIVE, since=harness.now - 10.5 * DAY)
    await harness.store.write(active)
    due = harness.watchers["eu"].next_check_at(key)
    assert due is not None
    assert 0 <= due - (harness.now + DAY / 2) <= 2
    await harness.stop()


async def test_a_tenant_with_many_slow_apps_does_not_delay_another_tenant() -> None:
    harness = WatcherHarness("eu")
    dns = harness.dns["eu"]
    dns.slow = "noisy"
    dns.findings["blog"] = PROVEN
    for number in range(2 * MAX_CONCURRENT_CHECKS):
        await harness.claim(f"noisy-{number}", tenant="noisy")
    async with asyncio.timeout(WAIT_TIMEOUT):
        while dns.check_count < MAX_CONCURRENT_CHECKS // 2:
            harness.now += 10
            await asyncio.sleep(0.01)
        await harness.claim("blog", tenant="quiet")
        while not harness.get_claim("blog").served:
            harness.now += 10
            await asyncio.sleep(0.01)
    await harness.stop()


async def test_a_tenant_runs_few_requested_checks_at_once() -> None:
    """Requested checks bypass the queue but share each name server's rate limit."""
    harness = WatcherHarness("eu")
    dns = harness.dns["eu"]
    dns.slow = "noisy"
    watcher = harness.watchers["eu"]
    noisy = [f"noisy-{number}" for number in range(20)]
    for app_id in noisy:
        await harness.claim(app_id, tenant="noisy")
    await harness.claim("blog", tenant="quiet")
    await watcher.stop()  # no scheduled checks
    before = dns.check_count
    checks = [
        asyncio.create_task(watcher.check(domain_key(DOMAIN, item), BY_GATEWAY)) for item in noisy
    ]
    await asyncio.create_task(watcher.check(domain_key(DOMAIN, "blog"), BY_GATEWAY))
    assert dns.check_count - before == MAX_REQUESTED + 1
    for check in checks:
        check.cancel()
