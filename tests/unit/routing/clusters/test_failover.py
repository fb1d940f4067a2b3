"""Tests the failover table: which cluster is tried next, and when to stop."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.routing.app_config import DEFAULT_CONFIG
from smartgw.routing.clusters.failover import (
    OWNERLESS_WRITE,
    READ,
    WRITE,
    Attempt,
    AttemptOutcome,
    AttemptTarget,
    Breaker,
    Failover,
    NextAction,
    RetryBudget,
    RetryPlan,
)
from smartgw.routing.clusters.placement import place
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw_hosts.ownership.clusters import (
    ClusterList,
    ClusterState,
    DirectoryCluster,
    GatewayAddress,
)

TOTAL_TIMEOUT = 30.0
_FAILURES = (
    *(AttemptOutcome.NOTHING, AttemptOutcome.REFUSED, AttemptOutcome.BROKEN),
    *(AttemptOutcome.SILENT, AttemptOutcome.TIMED_OUT),
)


def view_of(
    *ids: str,
    local_cluster: str = "c1",
    affinity: bool = True,
    failover: bool = True,
    draining: str = "",
) -> ClusterView:
    """Return a fresh view in which all clusters are active except an optional draining one."""
    clusters = tuple(
        DirectoryCluster(
            cluster_id,
            (GatewayAddress(f"https://{cluster_id}.example", f"{cluster_id}.example", 443),),
            (),
            ClusterState.DRAINING if cluster_id == draining else ClusterState.ACTIVE,
            False,
        )
        for cluster_id in sorted(ids)
    )
    return ClusterView(Mode.FRESH, local_cluster, ClusterList(clusters, affinity, failover))


def app_of(view: ClusterView, owner: str) -> str:
    """Return an app that the given cluster owns."""
    return next(f"app-{n}" for n in range(1_000) if view.owner(f"app-{n}") == owner)


THREE_CLUSTERS = view_of("c1", "c2", "c3")
LOCAL_APP, REMOTE_APP = app_of(THREE_CLUSTERS, "c1"), app_of(THREE_CLUSTERS, "c2")


@dataclass
class Run:
    """Simulates a request with scripted attempt outcomes, each taking `step` seconds."""

    outcomes: Iterable[AttemptOutcome]
    view: ClusterView = THREE_CLUSTERS
    app: str = REMOTE_APP
    read: bool = True
    local: bool = True
    replayable: bool = True
    step: float = 0.01
    failover: Failover = field(default_factory=Failover)
    started_at: float = 100.0
    attempts: list[Attempt] = field(default_factory=list)
    times: list[float] = field(default_factory=list)
    next_action: NextAction | None = None

    def play(self) -> Run:
        now, until = self.started_at, self.started_at + TOTAL_TIMEOUT
        outcomes = iter(self.outcomes)
        plan = RetryPlan(self.failover, self.view, self.app, read=self.read)
        owner = place(self.view, self.app, DEFAULT_CONFIG, is_write=False).peer
        if owner is None:
            plan.after_local(until, attempted=self.local)
            attempt = plan.attempt
        else:
            attempt = plan.to_owner(owner, until, now, local=self.local)
        while attempt is not None:
            self.attempts.append(attempt)
            self.times.append(now)
            outcome = next(outcomes, AttemptOutcome.ANSWERED)
            now += self.step
            plan.end(
                outcome, now, responded=outcome in (AttemptOutcome.ANSWERED, AttemptOutcome.FAILED)
            )
            self.next_action = plan.next_action(outcome)
            if self.next_action is not NextAction.NEXT:
                return self
            sent = outcome not in (AttemptOutcome.NOTHING, AttemptOutcome.REFUSED)
            attempt = plan.next(now, replayable=self.replayable, sent=sent)
        return self

    @property
    def tried(self) -> list[str]:
        return [attempt.cluster for attempt in self.attempts]


# ---- the table, row by row ----


@pytest.mark.parametrize("failure", _FAILURES)
@pytest.mark.parametrize("app", [LOCAL_APP, REMOTE_APP])
def test_failed_write_does_not_fail_over(app: str, failure: AttemptOutcome) -> None:
    """A failed request other than GET, HEAD or OPTIONS is never sent elsewhere."""
    run = Run([failure], app=app, read=False).play()
    assert run.tried == ["c1" if app == LOCAL_APP else "c2"]
    assert run.next_action is NextAction.END


@pytest.mark.parametrize("failure", _FAILURES)
def test_ownerless_write_is_retried_until_it_reaches_a_host(failure: AttemptOutcome) -> None:
    """Peers are tried in failover order while nothing was sent."""
    plan = RetryPlan(Failover(), THREE_CLUSTERS, REMOTE_APP, read=False, owned=False)
    plan.after_local(100 + TOTAL_TIMEOUT, attempted=False)
    tried = []
    for outcome in (AttemptOutcome.NOTHING, failure):
        assert plan.next_action(outcome) is (
            NextAction.NEXT
            if outcome in (AttemptOutcome.NOTHING, AttemptOutcome.REFUSED)
            else NextAction.END
        )
        attempt = plan.next(100)
        assert attempt is not None
        tried.append(attempt.cluster)
        plan.end(outcome, 100, responded=True)
    assert tried == [*Failover().order(THREE_CLUSTERS, REMOTE_APP)]


@pytest.mark.parametrize("failure", _FAILURES)
def test_read_without_a_local_host_goes_to_peers(failure: AttemptOutcome) -> None:
    """Reads go to peers if local hosts are missing or unreachable."""
    order = Failover().order(THREE_CLUSTERS, LOCAL_APP)
    run = Run([failure, failure, AttemptOutcome.ANSWERED], app=LOCAL_APP).play()
    assert run.tried == ["c1", *order]
    assert run.next_action is NextAction.RETURN


@pytest.mark.parametrize("failure", _FAILURES)
def test_read_is_served_locally_if_the_owner_is_unreachable(failure: AttemptOutcome) -> None:
    """Local hosts are tried first, then the other peers."""
    assert Run([failure], app=REMOTE_APP).play().tried == ["c2", "c1"]
    assert Run([failure] * 3, app=REMOTE_APP).play().tried == ["c2", "c1", "c3"]


def test_without_a_local_host_the_other_peers_are_next() -> None:
    """The local attempt is skipped if no local host serves the app."""
    assert Run([AttemptOutcome.REFUSED], app=REMOTE_APP, local=False).play().tried == ["c2", "c3"]


def test_peer_response_is_returned() -> None:
    """A peer's 2xx, 3xx and 4xx responses are returned unchanged."""
    for read in (True, False):
        run = Run([AttemptOutcome.ANSWERED], read=read).play()
        assert (run.tried, run.next_action) == (["c2"], NextAction.RETURN)
    run = Run([AttemptOutcome.REFUSED, AttemptOutcome.REFUSED, AttemptOutcome.ANSWERED]).play()
    assert (run.tried, run.next_action) == (["c2", "c1", "c3"], NextAction.RETURN)


def test_a_failover_peer_that_answers_500_is_skipped() -> None:
    """A 5xx from a failover peer moves on to the next peer."""
    view = view_of("c1", "c2", "c3", "c4")
    app = app_of(view, "c1")
    order = Failover().order(view, app)
    run = Run(
        [AttemptOutcome.REFUSED, AttemptOutcome.FAILED, AttemptOutcome.ANSWERED], view=view, app=app
    ).play()
    assert run.tried == ["c1", *order[:2]]
    assert run.next_action is NextAction.RETURN


@pytest.mark.parametrize("read", [True, False])
@pytest.mark.parametrize("app", [LOCAL_APP, REMOTE_APP])
def test_owner_or_local_5xx_is_returned(app: str, read: bool) -> None:
    """A 5xx from the owner's app or the local app is returned."""
    run = Run([AttemptOutcome.FAILED], app=app, read=read).play()
    assert (len(run.tried), run.next_action) == (1, NextAction.RETURN)
    run = Run([AttemptOutcome.REFUSED, AttemptOutcome.FAILED], app=REMOTE_APP).play()
    assert (run.tried, run.next_action) == (["c2", "c1"], NextAction.RETURN)


@pytest.mark.parametrize("stage", AttemptTarget)
@pytest.mark.parametrize("table", [READ, WRITE])
def test_suspended_app_is_not_retried(
    table: dict[AttemptTarget, dict[AttemptOutcome, NextAction]], stage: AttemptTarget
) -> None:
    """A retired or suspended app gets a 503 without failover."""
    if stage in table:
        assert table[stage][AttemptOutcome.SUSPENDED] is NextAction.RETURN


def test_first_failure_is_returned_when_no_cluster_is_left() -> None:
    """First failure is returned when no cluster is left."""
    run = Run([AttemptOutcome.TIMED_OUT, AttemptOutcome.NOTHING, AttemptOutcome.REFUSED]).play()
    assert (run.tried, run.next_action) == (["c2", "c1", "c3"], NextAction.NEXT)


def test_no_attempt_after_the_deadline() -> None:
    """No attempt after the deadline."""
    run = Run([AttemptOutcome.TIMED_OUT] * 3, step=16.0).play()
    assert run.tried == ["c2", "c1"]
    run = Run([AttemptOutcome.TIMED_OUT] * 3, step=TOTAL_TIMEOUT).play()
    assert run.tried == ["c2"]


def test_every_outcome_has_its_meaning_everywhere() -> None:
    """The table is complete; writes have no peer row because they never fail over."""
    assert set(READ) == set(AttemptTarget)
    assert set(WRITE) == {AttemptTarget.LOCAL, AttemptTarget.OWNER}
    assert set(OWNERLESS_WRITE) == {AttemptTarget.LOCAL, AttemptTarget.PEER}
    for row in (*READ.values(), *WRITE.values(), *OWNERLESS_WRITE.values()):
        assert set(row) == set(AttemptOutcome)


def test_first_failure_is_returned_without_failover() -> None:
    """The directory can turn failover off."""
    view = view_of("c1", "c2", "c3", failover=False)
    assert Run([AttemptOutcome.REFUSED], view=view, app=LOCAL_APP).play().tried == ["c1"]
    assert Run([AttemptOutcome.REFUSED], view=view, app=REMOTE_APP).play().tried == ["c2"]


# ---- 4.8: a marked 421 ----


def test_a_421_of_the_guard_is_followed_once() -> None:
    """On a marked 421 the newest list's owner gets the request, once."""
    plan = RetryPlan(Failover(), THREE_CLUSTERS, LOCAL_APP, read=False)
    plan.after_local(30.0, attempted=True)
    assert plan.next_action(AttemptOutcome.MISPLACED) is NextAction.FOLLOW
    newest = view_of("c2", "c3")
    newer = ClusterView(Mode.FRESH, "c1", newest.clusters)
    attempt = plan.follow(newer, 30.0, 1.0)
    assert attempt is not None
    assert attempt.target is AttemptTarget.OWNER
    assert attempt.cluster == plan.intended == newer.owner(LOCAL_APP)
    assert plan.next_action(AttemptOutcome.MISPLACED) is NextAction.END
    assert plan.follow(newer, 30.0, 2.0) is None
    assert plan.next(2.0) is None


def test_421_to_self_or_an_unknown_owner_is_not_followed() -> None:
    """A 421 that names this cluster or an unknown owner becomes a 503."""
    for view in (THREE_CLUSTERS, ClusterView(Mode.UNKNOWN, "c1")):
        plan = RetryPlan(Failover(), THREE_CLUSTERS, LOCAL_APP, read=False)
        plan.after_local(30.0, attempted=True)
        assert plan.follow(view, 30.0, 1.0) is None
    plan = RetryPlan(Failover(), THREE_CLUSTERS, LOCAL_APP, read=False)
    plan.after_local(30.0, attempted=True)
    assert plan.follow(ClusterView(Mode.FRESH, "c1", view_of("c2").clusters), 30.0, 30.0) is None


def test_421_for_a_forwarded_request_is_not_followed() -> None:
    """A forwarded request that gets a 421 results in a 503."""
    assert (
        READ[AttemptTarget.OWNER][AttemptOutcome.MISPLACED]
        is WRITE[AttemptTarget.OWNER][AttemptOutcome.MISPLACED]
        is NextAction.END
    )


# ---- 5.1: abandoning an attempt ----


def test_attempt_is_abandoned_only_if_there_is_an_alternative() -> None:
    """Attempt is abandoned only if there is an alternative."""
    failover = Failover()
    plan = RetryPlan(failover, THREE_CLUSTERS, REMOTE_APP, read=True)
    plan.to_owner("c2", 30.0, 0.0, local=True)
    assert plan.has_next(4.0, replayable=True, sent=True)
    assert not plan.has_next(4.0, replayable=False, sent=True)
    assert not plan.has_next(30.0, replayable=True, sent=True)
    while failover.budget(REMOTE_APP).take(4.0):
        pass
    assert not plan.has_next(4.0, replayable=True, sent=True)
    assert plan.has_next(4.0, replayable=True, sent=False)
    no_peers = RetryPlan(failover, view_of("c1", "c2"), REMOTE_APP, read=True)
    no_peers.to_owner("c2", 30.0, 0.0, local=False)
    assert not no_peers.has_next(4.0, replayable=True, sent=True)


# ---- 5.2: order, breaker, budget ----


def test_a_dead_clusters_load_spreads() -> None:
    """Peers are ordered by rendezvous hash of (app, cluster)."""
    view, failover = view_of("c1", "c2", "c3", "c4", "c5"), Failover()
    first_choices = [failover.order(view, f"app-{n}")[0] for n in range(4_000)]
    counts = [first_choices.count(name) for name in ("c2", "c3", "c4", "c5")]
    assert sum(counts) == 4_000
    assert all(900 < count < 1_100 for count in counts)


def test_adding_or_removing_a_peer_keeps_the_order() -> None:
    """Adding or removing a peer does not change the order of the other peers."""
    five_clusters, four_clusters = (
        view_of("c1", "c2", "c3", "c4", "c5"),
        view_of("c1", "c2", "c3", "c5"),
    )
    for n in range(200):
        app = f"app-{n}"
        before = [name for name in Failover().order(five_clusters, app) if name != "c4"]
        assert before == list(Failover().order(four_clusters, app))


def test_every_gateway_orders_alike() -> None:
    """The order depends on app and clusters only."""
    assert Failover().order(view_of("c3", "c2", "c1"), "a") == Failover().order(THREE_CLUSTERS, "a")


def test_draining_peer_is_tried_last() -> None:
    """A draining cluster gets no load that another cluster could take."""
    view = view_of("c1", "c2", "c3", "c4", draining="c3")
    assert {Failover().order(view, f"app-{n}")[-1] for n in range(100)} == {"c3"}


def test_order_cache_is_bounded() -> None:
    """The cache is bounded and holds only entries for the current view."""
    failover = Failover()
    for n in range(10_000):
        failover.order(THREE_CLUSTERS, f"app-{n}")
    assert len(failover._orders) <= 4_096
    assert failover.order(view_of("c1", "c2"), "app-1") == ("c2",)


def _fail(breaker: Breaker, now: float, times: int = 1) -> None:
    for _ in range(times):
        breaker.end(breaker.begin(now, "a"), now, "a", AttemptOutcome.REFUSED, False)


def test_failing_peer_opens_the_circuit() -> None:
    """The breaker allows one probe request after each growing interval."""
    breaker = Breaker()
    _fail(breaker, 0.0, 4)
    assert breaker.admits(0.0)
    _fail(breaker, 0.0)
    assert breaker.is_open
    now = 0.0
    for open_seconds in (1.0, 2.0, 4.0, 8.0, 10.0, 10.0):
        assert not breaker.admits(now + open_seconds - 0.001)
        now += open_seconds
        assert breaker.admits(now)
        era = breaker.begin(now, "a")
        assert not breaker.admits(now)
        breaker.end(era, now, "a", AttemptOutcome.REFUSED, False)
    now += 10.0
    breaker.end(breaker.begin(now, "a"), now, "a", AttemptOutcome.ANSWERED, True)
    assert not breaker.is_open
    _fail(breaker, now, 5)
    assert breaker.admits(now + 1.0)


def test_one_success_resets_the_failure_count() -> None:
    """Only consecutive failures open the circuit."""
    breaker = Breaker()
    for _ in range(10):
        _fail(breaker, 0.0, 4)
        breaker.end(breaker.begin(0.0, "a"), 0.0, "a", AttemptOutcome.NOTHING, True)
    assert breaker.admits(0.0)


def test_slow_app_does_not_open_the_circuit() -> None:
    """A slow app does not open the circuit while the peer's gateway is healthy."""
    breaker = Breaker()
    for n in range(100):
        assert not breaker.end(
            breaker.begin(n, "a"), n + 60.0, "a", AttemptOutcome.TIMED_OUT, False
        )
    assert breaker.admits(200.0)


def test_unresponsive_peer_opens_the_circuit() -> None:
    """Unanswered pings count as failures, and any response resets them."""
    breaker = Breaker()
    eras = [breaker.begin(0.0, "a") for _ in range(5)]
    opened = [breaker.end(era, 4.0, "a", AttemptOutcome.SILENT, False) for era in eras]
    assert opened == [False, False, False, False, True]
    assert not breaker.admits(4.5)
    breaker.record_response()
    assert breaker.admits(4.5)


def test_slow_probe_does_not_keep_the_circuit_open() -> None:
    """A ping reply closes the circuit while the probe is pending."""
    breaker = Breaker()
    _fail(breaker, 0.0, 5)
    era = breaker.begin(1.0, "a")
    assert not breaker.admits(2.0)
    breaker.record_response()
    assert breaker.admits(3.0)
    assert not breaker.end(era, 50.0, "a", AttemptOutcome.TIMED_OUT, False)
    assert breaker.admits(50.0)


def test_client_disconnects_do_not_count_against_a_peer() -> None:
    """An abandoned probe is offered to the next request."""
    breaker = Breaker()
    for _ in range(20):
        breaker.end(breaker.begin(0.0, "a"), 0.0, "a", None, False)
    assert breaker.admits(0.0)
    _fail(breaker, 0.0, 5)
    breaker.end(breaker.begin(1.0, "a"), 1.5, "a", None, False)
    assert breaker.admits(1.5)


def test_old_requests_do_not_reopen_the_circuit() -> None:
    """Requests that hung during an outage do not reopen the circuit after recovery."""
    breaker = Breaker()
    old = [breaker.begin(0.0, "a") for _ in range(20)]
    _fail(breaker, 0.0, 5)
    breaker.end(breaker.begin(1.0, "a"), 1.0, "a", AttemptOutcome.ANSWERED, True)
    for era in old:
        breaker.end(era, 2.0, "a", AttemptOutcome.BROKEN, False)
    assert breaker.admits(2.0)


def test_writes_probe_an_open_circuit_with_limited_concurrency() -> None:
    """Writes have no alternative, so a few at a time are let through."""
    failover = Failover()
    for _ in range(5):
        Run([AttemptOutcome.REFUSED], failover=failover).play()
    assert failover.open_circuits() == ("c2",)
    assert Run([], failover=failover).play().tried == ["c1"]
    plans = {}
    for app in [REMOTE_APP, "another", "a third"] * 20:
        plan = RetryPlan(failover, THREE_CLUSTERS, app, read=False)
        if plan.to_owner("c2", 130.0, 100.1, local=True) is not None:
            plans[plan] = app
    assert len(plans) == 8
    next(iter(plans)).end(AttemptOutcome.ANSWERED, 100.2, responded=True)
    assert failover.open_circuits() == ()
    assert Run([], failover=failover).play().tried == ["c2"]


def test_writes_of_one_app_leave_room_to_find_the_peer() -> None:
    """One hanging app does not stop other apps from probing the peer."""
    failover = Failover()
    for _ in range(5):
        Run([AttemptOutcome.REFUSED], failover=failover).play()

    def writes(app: str) -> list[RetryPlan]:
        plans = [RetryPlan(failover, THREE_CLUSTERS, app, read=False) for _ in range(20)]
        return [
            cluster_id
            for cluster_id in plans
            if cluster_id.to_owner("c2", 130.0, 100.1, local=True)
        ]

    hanging = writes("hanging")
    assert len(hanging) == 4
    assert len(writes("well")) == 4
    assert not writes("another")
    for plan in hanging[:2]:
        plan.end(AttemptOutcome.TIMED_OUT, 130.0, responded=False)
    assert len(writes("another")) == 2


def test_open_circuit_is_tried_as_a_last_resort() -> None:
    """Open circuit is tried as a last resort."""
    failover = Failover()
    for _ in range(5):
        Run([AttemptOutcome.REFUSED], failover=failover).play()
    run = Run([AttemptOutcome.REFUSED, AttemptOutcome.REFUSED], failover=failover).play()
    assert run.tried == ["c1", "c3", "c2"]


def test_breakers_of_clusters_that_left_are_forgotten() -> None:
    """Memory stays bounded however often the list changes."""
    failover = Failover()
    for n in range(5):
        failover.breaker(f"x{n}")
    failover.breaker("c2")
    failover.order(THREE_CLUSTERS, "app")
    assert list(failover._breakers) == ["c2"]


def test_retries_have_a_budget() -> None:
    """Retries are limited to 20% of the traffic over 10 s, with a minimum of 10 per second."""
    budget = RetryBudget()
    assert sum(budget.take(0.5) for _ in range(500)) == 100
    for second in range(1, 10):
        assert sum(budget.take(second + 0.5) for _ in range(500)) == 10
    budget = RetryBudget()
    for n in range(10_000):
        budget.count(2.0 + n / 1_000)
    assert sum(budget.take(11.999) for _ in range(5_000)) == 2_000
    for second in range(12, 21):
        assert sum(budget.take(second + 0.5) for _ in range(5_000)) == 10


def test_each_app_has_its_own_budget() -> None:
    """A failing app does not consume another app's retries."""
    failover = Failover()
    while failover.budget("fails").take(0.5):
        pass
    assert failover.budget("other").take(0.5)


def test_traffic_counts_for_ten_seconds() -> None:
    """Older traffic does not add to the retry budget."""
    for now, allowed in ((9.9, 2_000), (10.0, 100)):
        budget = RetryBudget()
        for _ in range(10_000):
            budget.count(0.0)
        assert sum(budget.take(now) for _ in range(5_000)) == allowed


def test_a_dead_cluster_doubles_no_traffic() -> None:
    """The first failure is returned once the retry budget is exhausted."""
    failover = Failover()
    retries = 0
    for _ in range(1_000):
        failover.budget(LOCAL_APP).count(0.0)
        retries += len(
            Run([AttemptOutcome.BROKEN] * 9, app=LOCAL_APP, failover=failover, started_at=0.5)
            .play()
            .tried
        )
    assert retries <= 1_210


def test_unsent_requests_do_not_use_the_retry_budget() -> None:
    """Retrying a request that no host received adds no load."""
    failover = Failover()
    for _ in range(1_000):
        run = Run([AttemptOutcome.REFUSED], app=LOCAL_APP, failover=failover, started_at=0.5).play()
        assert len(run.tried) == 2


# ---- properties ----


@st.composite
def requests(draw: st.DrawFn) -> Run:
    ids = draw(st.sets(st.sampled_from([f"c{n}" for n in range(1, 8)]), min_size=1))
    view = view_of(*ids, "c1", affinity=draw(st.booleans()), failover=draw(st.integers(0, 9)) > 0)
    return Run(
        draw(
            st.lists(
                st.sampled_from([o for o in AttemptOutcome if o is not AttemptOutcome.MISPLACED])
            )
        ),
        view=view,
        app=draw(st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=8)),
        read=draw(st.booleans()),
        local=draw(st.booleans()),
        replayable=draw(st.booleans()),
        step=draw(st.floats(0, 13)),
    )


@given(st.lists(requests(), min_size=1, max_size=8))
def test_failover_invariants(runs: Sequence[Run]) -> None:
    """Writes stay with their owner, each listed cluster is tried at most once, and attempts end
    before the deadline.
    """
    failover = Failover()
    for run in runs:
        run.failover = failover
        run.play()
        tried = run.tried
        intended = place(run.view, run.app, DEFAULT_CONFIG, is_write=False).peer or "c1"
        assert len(tried) == len(set(tried))
        assert set(tried) <= {"c1", *run.view.peers}
        if not run.read:
            assert tried in ([], [intended])
        if not run.replayable or not run.view.failover:
            # Without a local host, nothing has been sent yet.
            assert len(tried) <= 1 + (not run.local and intended == "c1" and run.view.failover)
        until = run.started_at + TOTAL_TIMEOUT
        for attempt, now in zip(run.attempts, run.times, strict=True):
            assert now < until
            if attempt.target is AttemptTarget.OWNER:
                assert attempt.cluster == intended
        if run.next_action is NextAction.RETURN and run.attempts[-1].target is AttemptTarget.PEER:
            assert run.read


# ---- exact limits ----


def fail(breaker: Breaker, now: float, app: str = "a") -> bool:
    """Fail one request, and return whether that opened the circuit."""
    return breaker.end(breaker.begin(now, app), now, app, AttemptOutcome.REFUSED, False)


def open_circuit(breaker: Breaker, now: float = 0.0) -> Breaker:
    assert [fail(breaker, now) for _ in range(5)] == [False] * 4 + [True]
    return breaker


def plan_for(failover: Failover | None = None, **options: Any) -> RetryPlan:
    return RetryPlan(failover or Failover(), THREE_CLUSTERS, REMOTE_APP, **{"read": True} | options)


def cluster_of(attempt: Attempt | None) -> str | None:
    return None if attempt is None else attempt.cluster


def test_the_delay_doubles_up_to_ten_seconds_and_starts_again_after_a_response() -> None:
    breaker, now = Breaker(), 0.0
    for _ in range(2):
        open_circuit(breaker, now)
        for delay in (1, 2, 4, 8, 10, 10):
            now += delay
            assert not breaker.admits(now - 0.01)
            assert breaker.admits(now)
            assert not fail(breaker, now)
        assert not breaker.end(breaker.begin(now, "a"), now, "a", AttemptOutcome.ANSWERED, True)


@pytest.mark.parametrize("was_used", [False, True])
def test_an_open_circuit_takes_four_requests_of_an_app_and_eight_in_all(was_used: bool) -> None:
    breaker = open_circuit(Breaker())
    if was_used:
        for app in "aab":
            breaker.end(breaker.begin(0, app), 0, app, None, False)
    admitted = ""
    for app in "aaaaabbbccc":
        if breaker.admits_last_resort(app):
            breaker.begin(0, app)
            admitted += app
    assert admitted == "aaaabbbc"


def test_a_request_from_before_the_circuit_opened_does_not_end_a_probe() -> None:
    breaker = Breaker()
    old = breaker.begin(0, "a")
    open_circuit(breaker)
    breaker.begin(1, "a")
    breaker.end(old, 1, "a", None, False)
    assert not breaker.admits(1)


def retries_allowed(budget: RetryBudget, now: float) -> int:
    return sum(budget.take(now) for _ in range(300))


@pytest.mark.parametrize(
    ("now", "allowed"), [(0.5, 200), (1, 200), (9.9, 200), (10, 100), (11, 100)]
)
def test_a_fifth_of_the_last_ten_seconds_may_be_retried(now: float, allowed: int) -> None:
    budget = RetryBudget()
    for _ in range(1_000):
        budget.count(0)
    assert retries_allowed(budget, now) == allowed


def test_a_spent_budget_still_allows_ten_retries_in_each_second() -> None:
    budget = RetryBudget()
    assert [retries_allowed(budget, now) for now in (5, 5.9, 6, 6.9, 7)] == [100, 0, 10, 0, 10]


def test_a_request_counts_in_the_second_in_which_it_arrives() -> None:
    budget = RetryBudget()
    budget.count(0)
    for _ in range(1_000):
        budget.count(1)
    assert retries_allowed(budget, 10) == 200


def test_explaining_a_request_sees_open_circuits_but_changes_none() -> None:
    failover = Failover()
    open_circuit(failover.breaker("c2"))
    copy = failover.isolated_copy()
    assert copy.open_circuits() == ("c2",)
    copy.breaker("c2").record_response()
    assert failover.open_circuits() == ("c2",)


def test_the_order_of_peers_is_the_same_in_every_version() -> None:
    view = view_of(*(f"c{number}" for number in range(1, 8)))
    assert Failover().order(view, "shop") == ("c4", "c6", "c7", "c5", "c3", "c2")


def test_the_deadline_ends_every_kind_of_attempt() -> None:
    plan = plan_for()
    plan.after_local(30, attempted=True)
    assert not plan.has_next(30, replayable=True, sent=False)
    assert plan.next(30) is None
    assert plan.follow(THREE_CLUSTERS, 30, 30) is None
    assert plan.has_next(29, replayable=True, sent=False)


@pytest.mark.parametrize(("attempted", "count"), [(False, 1), (True, 2)])
def test_attempts_are_counted(attempted: bool, count: int) -> None:
    plan = plan_for()
    plan.after_local(30, attempted=attempted)
    assert cluster_of(plan.attempt) == "c1"
    assert plan.next(0) is not None
    assert plan.attempt_count == count


@pytest.mark.parametrize("is_open", [False, True])
def test_a_request_for_one_peer_goes_nowhere_else(is_open: bool) -> None:
    failover = Failover()
    if is_open:
        open_circuit(failover.breaker("c3"))
    plan = plan_for(failover)
    assert cluster_of(plan.only_at("c3", 30, 0)) == "c3"
    plan.end(AttemptOutcome.REFUSED, 0, responded=False)
    assert plan.next(0) is None


def test_postponed_local_hosts_are_tried_once_after_the_peers() -> None:
    plan = plan_for(skipped={"c3"})
    plan.after_local(30, attempted=True)
    plan.postpone_local()
    plan.postpone_local()
    assert [cluster_of(plan.next(0)) for _ in range(3)] == ["c2", "c1", None]


def test_an_attempt_can_be_repeated_and_ends_only_once() -> None:
    plan = plan_for()
    assert not plan.end(AttemptOutcome.REFUSED, 0, responded=False)
    attempt = plan.to_owner("c2", 30, 0, local=False)
    assert attempt is not None
    opened = []
    for _ in range(5):
        opened.append(plan.end(AttemptOutcome.REFUSED, 0, responded=False))
        assert not plan.end(AttemptOutcome.REFUSED, 0, responded=False)
        again = plan.repeat(attempt, 0)
        assert (again.target, again.cluster) == (AttemptTarget.OWNER, "c2")
    assert opened == [False] * 4 + [True]


@pytest.mark.parametrize("options", [{"read": True}, {"read": False, "owned": False}])
def test_a_request_that_follows_a_421_goes_only_to_the_new_owner(options: dict[str, Any]) -> None:
    plan = plan_for(**options)
    plan.after_local(30, attempted=True)
    assert cluster_of(plan.follow(THREE_CLUSTERS, 30, 0, pinned="c3")) == plan.intended == "c3"
    expected = NextAction.NEXT if options["read"] else NextAction.END
    assert plan.next_action(AttemptOutcome.REFUSED) is expected
    assert plan.next(0) is None


def test_an_app_cannot_exceed_its_share_of_an_open_circuit() -> None:
    failover = Failover()
    open_circuit(failover.breaker("c2"))
    attempts = [plan_for(failover).only_at("c2", 30, 0) for _ in range(5)]
    assert list(map(cluster_of, attempts)) == ["c2"] * 4 + [None]
    assert plan_for(failover).follow(THREE_CLUSTERS, 30, 0) is None


def test_each_ended_request_frees_one_place_at_an_open_circuit() -> None:
    breaker = open_circuit(Breaker())
    generations = [breaker.begin(0, "a") for _ in range(4)]
    breaker.end(generations[0], 0, "a", None, False)
    assert breaker.admits_last_resort("a")
    breaker.begin(0, "a")
    assert not breaker.admits_last_resort("a")


def test_a_request_from_an_earlier_outage_does_not_count_in_a_later_one() -> None:
    breaker = open_circuit(Breaker())
    old = breaker.begin(0, "a")
    breaker.record_response()
    breaker.end(old, 0, "a", AttemptOutcome.REFUSED, False)
    open_circuit(breaker)


def test_an_open_circuit_is_no_alternative_until_its_probe_is_due() -> None:
    failover = Failover()
    first, second = failover.order(THREE_CLUSTERS, REMOTE_APP)
    open_circuit(failover.breaker(first))
    only_first, both = plan_for(failover, skipped={second}), plan_for(failover)
    for plan in (only_first, both):
        plan.after_local(30, attempted=True)
    assert not only_first.has_next(0, replayable=True, sent=False)
    assert only_first.has_next(1, replayable=True, sent=False)
    assert cluster_of(both.next(0)) == second


@pytest.mark.parametrize("step", ["to_owner", "repeat", "follow"])
def test_any_attempt_at_an_open_circuit_can_be_its_probe(step: str) -> None:
    failover = Failover()
    breaker, plan = open_circuit(failover.breaker("c2")), plan_for(failover)
    if step == "to_owner":
        plan.to_owner("c2", 30, 1, local=False)
    elif step == "repeat":
        plan.repeat(Attempt(AttemptTarget.OWNER, "c2"), 1)
    else:
        plan.follow(THREE_CLUSTERS, 30, 1)
    assert not breaker.admits(1)


def test_only_a_request_that_was_sent_needs_the_budget_of_its_app() -> None:
    failover = Failover()
    retries_allowed(failover.budget(REMOTE_APP), 0)
    plan = plan_for(failover)
    plan.after_local(30, attempted=True)
    assert plan.next(0) is not None
    assert plan.next(0, sent=True) is None


@pytest.mark.parametrize("seeks_hosts", [False, True])
def test_looking_for_hosts_needs_no_failover(seeks_hosts: bool) -> None:
    view = view_of("c1", "c2", failover=False)
    plan = RetryPlan(Failover(), view, "shop", read=True, seeks_hosts=seeks_hosts)
    plan.after_local(30, attempted=False)
    assert (plan.intended, cluster_of(plan.next(0))) == ("c1", "c2" if seeks_hosts else None)
