"""Tests the lifecycle of domain claims under any order of events."""

from dataclasses import dataclass, field, replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.features.domains import lifecycle
from smartgw.features.domains.lifecycle import DAY, GRACE_SECONDS, HOUR, ClaimLifecycle, ClaimState
from smartgw.features.domains.proofs import DomainProof, ProofVerdict

APPS = ("one", "two", "three")


@dataclass
class DomainModel:
    """Models one domain, the apps that claim it and the records in its DNS."""

    now: float = 0.0
    claims: dict[str, ClaimLifecycle] = field(default_factory=dict)
    records: set[str] = field(default_factory=set)
    silent: bool = False
    seen: dict[str, float] = field(default_factory=dict)
    missed: dict[str, float] = field(default_factory=dict)

    @property
    def holder(self) -> str | None:
        """Return the app that currently serves the domain."""
        served = [app for app, claim in self.claims.items() if claim.served]
        assert len(served) <= 1, "one domain, one app"
        return served[0] if served else None

    def verdict(self, app: str) -> ProofVerdict:
        """Return the current result of checking an app's proof."""
        if self.silent:
            return ProofVerdict.UNCLEAR
        if app in self.records:
            self.seen[app] = self.now
            self.missed.pop(app, None)
            return ProofVerdict.PROVEN
        self.missed.setdefault(app, self.now)
        return ProofVerdict.GONE

    def is_held_by_other(self, app: str) -> bool:
        """Resolve ownership after `app` proves its claim. Return False if it may take over."""
        other = self.holder
        if other is None or other == app:
            return False
        if not lifecycle.should_move(self.claims[other], self.verdict(other)):
            return True
        self.claims[other] = lifecycle.release(self.claims[other], self.now)
        return False

    def add_claim(self, app: str, mapped: bool) -> None:
        """Claim the domain for an app, as the API does."""
        claim = self.claims.get(app)
        proven = claim is not None and claim.state is ClaimState.PROVEN and mapped
        held = proven and self.is_held_by_other(app)
        self.claims[app] = lifecycle.request(
            claim, self.now, f"{app}-{self.now}", mapped=mapped, held=held
        )

    def check_claim(self, app: str) -> None:
        """Check the claim of an app."""
        claim = self.claims.get(app)
        if claim is None or claim.state in lifecycle.ENDED_STATES:
            return
        verdict = self.verdict(app)
        held = verdict is ProofVerdict.PROVEN and claim.mapped and self.is_held_by_other(app)
        after = lifecycle.apply_check(claim, self.now, verdict, proof=DomainProof.TXT, held=held)
        if after is None:
            del self.claims[app]
        else:
            self.claims[app] = after

    def pass_time(self, seconds: float) -> None:
        """Advance the clock, running each check when it is due."""
        end = self.now + seconds
        while True:
            due = [(c.next_check, a) for a, c in self.claims.items() if c.next_check is not None]
            at, app = min(due, default=(end, ""))
            if at >= end:
                break
            self.now = max(self.now, at)
            self.check_claim(app)
            self.check()
        self.now = end

    def check(self) -> None:
        """Assert that every served claim was proven and has not lacked proof for over 7 days."""
        if (app := self.holder) is not None:
            assert app in self.seen
            assert self.now - self.missed.get(app, self.now) <= GRACE_SECONDS + lifecycle.HOUR


EVENTS = st.lists(
    st.tuples(
        st.sampled_from(["map", "claim", "look", "release", "record", "silence", "wait"]),
        st.sampled_from(APPS),
        st.sampled_from([1.0, 60.0, 3_600.0, float(DAY), 3.0 * DAY]),
    ),
    max_size=40,
)


@given(EVENTS)
def test_at_most_one_proven_app_is_served(events: list[tuple[str, str, float]]) -> None:
    """In any event order, the only app with the record gets the domain at the
    next check.
    """
    model = DomainModel()
    for event, app, seconds in events:
        match event:
            case "map" | "claim":
                model.add_claim(app, event == "map")
            case "look":
                model.check_claim(app)
            case "release" if app in model.claims:
                model.claims[app] = lifecycle.release(model.claims[app], model.now)
            case "record":
                model.records ^= {app}
            case "silence":
                model.silent = not model.silent
            case "wait":
                model.pass_time(seconds)
        model.check()
    model.silent = False
    model.records = {APPS[0]}
    model.add_claim(APPS[0], True)
    model.check_claim(APPS[0])
    assert model.holder == APPS[0]


@given(st.lists(st.floats(1, 10 * DAY), min_size=1, max_size=20))
def test_dns_outage_changes_nothing(waits: list[float]) -> None:
    """An active domain stays active for as long as DNS is unreachable."""
    claim = lifecycle.apply_check(
        lifecycle.request(None, 0, "t", mapped=True), 0, ProofVerdict.PROVEN
    )
    now = 0.0
    for wait in waits:
        now += wait
        assert claim is not None
        claim = lifecycle.apply_check(claim, now, ProofVerdict.UNCLEAR)
    assert claim is not None
    assert claim.state is ClaimState.ACTIVE


@given(
    st.sampled_from([s for s in ClaimState if s not in lifecycle.ENDED_STATES]),
    st.floats(0, 40 * DAY),
)
def test_restart_keeps_the_check_schedule(state: ClaimState, later: float) -> None:
    """The schedule is rebuilt, with the next check within the maximum delay."""
    claim = ClaimLifecycle(state, True, 1_000.0, None, "t")
    due = lifecycle.resume(claim, 1_000.0 + later).next_check
    assert due is not None
    assert due - (1_000.0 + later) <= DAY
    assert due >= 1_000.0 + later - lifecycle.MAX_BACKOFF_SECONDS


def test_a_claim_of_any_age_is_soon_resumed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Resuming blocks traffic, so it must be fast for any stored timestamp."""
    pause, calls = lifecycle._backoff, list[int]()

    def counting_pause(checks: int) -> float:
        calls.append(checks)
        return pause(checks)

    monkeypatch.setattr(lifecycle, "_backoff", counting_pause)
    now = 1.8e9
    due = lifecycle.resume(ClaimLifecycle(ClaimState.PENDING, True, 0.0, None, "t"), now).next_check
    assert due is not None
    assert now - lifecycle.MAX_BACKOFF_SECONDS <= due <= now
    assert len(calls) < 30


def claim_in(state: ClaimState, since: float = 100.0) -> ClaimLifecycle:
    return ClaimLifecycle(state, True, since, None, "token", proof=DomainProof.TXT)


def test_mapping_a_proven_domain_serves_it_unless_another_app_holds_it() -> None:
    proven = replace(claim_in(ClaimState.PROVEN), mapped=False)
    assert lifecycle.request(proven, 200, "new", mapped=True) == claim_in(ClaimState.ACTIVE, 200)
    held = lifecycle.request(proven, 200, "new", mapped=True, held=True)
    assert held == claim_in(ClaimState.PROVEN)


@pytest.mark.parametrize("verdict", [ProofVerdict.PROVEN, ProofVerdict.REACHABLE])
@pytest.mark.parametrize(("state", "since"), [(ClaimState.ACTIVE, 100), (ClaimState.FAILING, 200)])
def test_a_served_domain_is_active_after_a_good_check(
    verdict: ProofVerdict, state: ClaimState, since: float
) -> None:
    expected = replace(claim_in(ClaimState.ACTIVE, since), next_check=200 + DAY)
    assert lifecycle.apply_check(claim_in(state), 200, verdict) == expected


def test_a_claim_remembers_how_it_was_proven() -> None:
    """A file proof protects the domain less than a DNS proof does."""
    pending = replace(claim_in(ClaimState.PENDING), failed_checks=3)
    claim = lifecycle.apply_check(pending, 200, ProofVerdict.PROVEN, proof=DomainProof.FILE)
    assert claim is not None
    assert (claim.proof, claim.failed_checks) == (DomainProof.FILE, 0)


@pytest.mark.parametrize("state", sorted(lifecycle.ENDED_STATES))
def test_an_ended_claim_is_kept_unchanged_for_30_days(state: ClaimState) -> None:
    claim = claim_in(state)
    assert lifecycle.apply_check(claim, 99 + 30 * DAY, ProofVerdict.PROVEN) == claim
    assert lifecycle.apply_check(claim, 100 + 30 * DAY, ProofVerdict.PROVEN) is None
    assert lifecycle.resume(replace(claim, next_check=150), 200) == claim


def test_the_last_check_of_a_moved_claim_is_when_it_can_be_deleted() -> None:
    claim = lifecycle.apply_check(claim_in(ClaimState.MOVED), 30 * DAY, ProofVerdict.GONE)
    assert claim is not None
    assert claim.next_check == 100 + 30 * DAY


@pytest.mark.parametrize(("state", "since"), [(ClaimState.ACTIVE, 200), (ClaimState.RELEASED, 100)])
def test_only_deleting_the_app_invalidates_its_token(state: ClaimState, since: float) -> None:
    released = claim_in(ClaimState.RELEASED, since)
    assert lifecycle.release(claim_in(state), 200) == released
    assert lifecycle.release(claim_in(state), 200, app_deleted=True) == replace(released, token="")


def test_a_claim_that_loses_its_proof_gets_a_new_grace_period() -> None:
    now = 10 * DAY
    claim = replace(claim_in(ClaimState.PROVEN), failed_checks=1)
    pending = replace(claim_in(ClaimState.PENDING, now), next_check=now + 90, failed_checks=2)
    assert lifecycle.apply_check(claim, now, ProofVerdict.GONE) == pending


def test_a_pending_claim_expires_only_on_a_clear_result() -> None:
    claim, end = claim_in(ClaimState.PENDING), 100 + GRACE_SECONDS
    assert lifecycle.apply_check(claim, end, ProofVerdict.GONE) == claim_in(ClaimState.EXPIRED, end)
    waiting = lifecycle.apply_check(replace(claim, failed_checks=1), end, ProofVerdict.UNCLEAR)
    assert waiting == replace(claim, next_check=end + 90, failed_checks=2)


@pytest.mark.parametrize("age", [0, 4 * HOUR, 4 * HOUR + 30, 5 * HOUR, DAY, 3 * DAY])
def test_a_restart_continues_the_backoff_of_a_pending_claim(age: int) -> None:
    """Gateways that restart at different times agree with one that has kept running."""
    running: ClaimLifecycle | None = replace(claim_in(ClaimState.PENDING), next_check=100)
    resumed = lifecycle.resume(claim_in(ClaimState.PENDING), 100 + age)
    for _ in range(resumed.failed_checks):
        assert running is not None
        running = lifecycle.apply_check(running, running.next_check or 0, ProofVerdict.GONE)
    assert running is not None
    assert resumed.next_check == pytest.approx(running.next_check)
    assert age - 4 * HOUR <= (resumed.next_check or 0) - 100 <= age
    assert (resumed.failed_checks > 0) == (age > 4 * HOUR)


@pytest.mark.parametrize(
    ("state", "interval"),
    [(ClaimState.ACTIVE, DAY), (ClaimState.FAILING, HOUR), (ClaimState.MOVED, HOUR)],
)
@pytest.mark.parametrize(("intervals", "next_interval"), [(0, 1), (2, 2), (2.5, 3)])
def test_a_restart_continues_the_regular_checks(
    state: ClaimState, interval: int, intervals: float, next_interval: int
) -> None:
    claim = lifecycle.resume(claim_in(state), 100 + intervals * interval)
    assert claim.next_check == 100 + next_interval * interval
