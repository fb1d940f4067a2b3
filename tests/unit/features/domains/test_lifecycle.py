"""Tests the lifecycle of domain claims under any order of events."""

from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.features.domains import lifecycle
from smartgw.features.domains.lifecycle import DAY, EXPIRES, ClaimState, Life
from smartgw.features.domains.proofs import DomainProof, ProofVerdict

APPS = ("one", "two", "three")


@dataclass
class World:
    """Models one domain, the apps that claim it and the records in its DNS."""

    now: float = 0.0
    claims: dict[str, Life] = field(default_factory=dict)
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

    def held(self, app: str) -> bool:
        """Resolve ownership after `app` proves its claim. Return False if it may take over."""
        other = self.holder
        if other is None or other == app:
            return False
        if not lifecycle.moves(self.claims[other], self.verdict(other)):
            return True
        self.claims[other] = lifecycle.release(self.claims[other], self.now)
        return False

    def ask(self, app: str, mapped: bool) -> None:
        """Claim the domain for an app, as the API does."""
        claim = self.claims.get(app)
        proven = claim is not None and claim.state is ClaimState.PROVEN and mapped
        held = proven and self.held(app)
        self.claims[app] = lifecycle.ask(
            claim, self.now, f"{app}-{self.now}", mapped=mapped, held=held
        )

    def look(self, app: str) -> None:
        """Check the claim of an app."""
        claim = self.claims.get(app)
        if claim is None or claim.state in lifecycle.OVER:
            return
        verdict = self.verdict(app)
        held = verdict is ProofVerdict.PROVEN and claim.mapped and self.held(app)
        after = lifecycle.look(claim, self.now, verdict, proof=DomainProof.TXT, held=held)
        if after is None:
            del self.claims[app]
        else:
            self.claims[app] = after

    def pass_time(self, seconds: float) -> None:
        """Advance the clock, running each check when it is due."""
        end = self.now + seconds
        while True:
            due = [(c.next_look, a) for a, c in self.claims.items() if c.next_look is not None]
            at, app = min(due, default=(end, ""))
            if at >= end:
                break
            self.now = max(self.now, at)
            self.look(app)
            self.check()
        self.now = end

    def check(self) -> None:
        """Assert that every served claim was proven and has not lacked proof for over 7 days."""
        if (app := self.holder) is not None:
            assert app in self.seen
            assert self.now - self.missed.get(app, self.now) <= EXPIRES + lifecycle.HOUR


EVENTS = st.lists(
    st.tuples(
        st.sampled_from(["map", "claim", "look", "release", "record", "silence", "wait"]),
        st.sampled_from(APPS),
        st.sampled_from([1.0, 60.0, 3_600.0, float(DAY), 3.0 * DAY]),
    ),
    max_size=40,
)


@given(EVENTS)
def test_one_app_is_served_and_by_a_proof(events: list[tuple[str, str, float]]) -> None:
    """7.4, 7.8: in any event order, the only app with the record gets the domain at the
    next check.
    """
    world = World()
    for event, app, seconds in events:
        match event:
            case "map" | "claim":
                world.ask(app, event == "map")
            case "look":
                world.look(app)
            case "release" if app in world.claims:
                world.claims[app] = lifecycle.release(world.claims[app], world.now)
            case "record":
                world.records ^= {app}
            case "silence":
                world.silent = not world.silent
            case "wait":
                world.pass_time(seconds)
        world.check()
    world.silent = False
    world.records = {APPS[0]}
    world.ask(APPS[0], True)
    world.look(APPS[0])
    assert world.holder == APPS[0]


@given(st.lists(st.floats(1, 10 * DAY), min_size=1, max_size=20))
def test_a_silent_dns_moves_nothing(waits: list[float]) -> None:
    """7.6: an active domain stays active for as long as DNS is unreachable."""
    claim = lifecycle.look(lifecycle.ask(None, 0, "t", mapped=True), 0, ProofVerdict.PROVEN)
    now = 0.0
    for wait in waits:
        now += wait
        assert claim is not None
        claim = lifecycle.look(claim, now, ProofVerdict.UNCLEAR)
    assert claim is not None
    assert claim.state is ClaimState.ACTIVE


@given(st.sampled_from([s for s in ClaimState if s not in lifecycle.OVER]), st.floats(0, 40 * DAY))
def test_a_restart_keeps_the_row_of_looks(state: ClaimState, later: float) -> None:
    """7.4: the schedule is rebuilt, with the next check within the maximum delay."""
    claim = Life(state, True, 1_000.0, None, "t")
    due = lifecycle.resume(claim, 1_000.0 + later).next_look
    assert due is not None
    assert due - (1_000.0 + later) <= DAY
    assert due >= 1_000.0 + later - lifecycle.LONGEST_WAIT


def test_a_claim_of_any_age_is_soon_resumed(monkeypatch: pytest.MonkeyPatch) -> None:
    """7.4: resuming blocks traffic, so it must be fast for any stored timestamp."""
    pause, asked = lifecycle._pause, list[int]()

    def counted(looks: int) -> float:
        asked.append(looks)
        return pause(looks)

    monkeypatch.setattr(lifecycle, "_pause", counted)
    now = 1.8e9
    due = lifecycle.resume(Life(ClaimState.PENDING, True, 0.0, None, "t"), now).next_look
    assert due is not None
    assert now - lifecycle.LONGEST_WAIT <= due <= now
    assert len(asked) < 30
