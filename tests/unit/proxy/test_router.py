"""Tests retries and failover as scripts of events, which `Script.events` defines."""

from dataclasses import replace
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.errors import Reason
from smartgw.proxy.chooser import MAX_HOSTS_TRIED
from smartgw.routing.clusters.retries import MAX_RESETS, MAX_TUNNEL_FAILURES
from tests.support.in_process.scripted_router import TIMEOUT, Scenario, Script, view_owned_by

READ = Scenario(b"GET")
WRITE = Scenario(b"POST")
UPLOAD = Scenario(b"POST", uploading=True)
REMOTE_WRITE = Scenario(b"POST", owner="c2")
CUT_OFF_READ = Scenario(b"GET", hosts=0, siblings=2)
CUT_OFF_WRITE = Scenario(b"POST", hosts=0, siblings=2)
OWNERLESS_WRITE = Scenario(b"POST", owner="any", hosts=0)
RESTART_READ = Scenario(b"GET", hosts=1, restart_timeout=10)
RESTART_WRITE = Scenario(b"POST", hosts=1, restart_timeout=10)


@pytest.mark.parametrize(
    ("scenario", "events", "destinations", "result"),
    [
        # A read moves on after any failure, until the client has received something.
        (READ, "refuse refuse send 200", "host host peer", 200),
        (READ, "send stuck send 200", "host host", 200),
        (WRITE, "send stuck 200", "host", 200),
        (READ, "send silent send 200", "host host", 200),
        (READ, "send reset send 200", "host host", 200),
        (replace(READ, hosts=3), "send reset send reset send 200", "host host peer", 200),
        (replace(READ, sticky=True), "send reset send 200", "host peer", 200),
        (READ, "send reset refuse send 500 send 200", "host host peer peer", 200),
        (READ, "send reset refuse refuse refuse", "host host peer peer", Reason.UPSTREAM_RESET),
        (READ, "send 500", "host", 500),
        (READ, "send 103 reset", "host", Reason.UPSTREAM_RESET),
        (replace(READ, owner="c2"), "refuse send 200", "peer host", 200),
        (replace(READ, owner="c2"), "refuse refuse refuse send 200", "peer host host peer", 200),
        (replace(READ, tunneled=True), "send reset send 200", "host host", 200),
        # A read that has waited for long tries the peers before the remaining local hosts.
        (READ, "wait_15s refuse refuse refuse send 200", "host peer peer host", 200),
        # No attempt goes to a host that has been revoked in the meantime.
        (replace(READ, hosts=1, tunneled=True), "send revoke send 200", "host peer", 200),
        # A write moves on only if no app has processed it.
        (WRITE, "send unprocessed send app_refused send 200", "host host host", 200),
        (WRITE, "send reset", "host", Reason.UPSTREAM_RESET),
        (WRITE, "send silent 200", "host", 200),
        (replace(WRITE, tunneled=True), "send reset", "host", Reason.UPSTREAM_RESET),
        (replace(WRITE, hosts=6), "refuse " * 4, "host " * 4, Reason.UPSTREAM_REFUSED),
        (replace(WRITE, sticky=True), "refuse refuse", "host host", Reason.UPSTREAM_REFUSED),
        (UPLOAD, "send unprocessed send body_end 200", "host host", 200),
        (UPLOAD, "send large_body body_end unprocessed", "host", Reason.UPSTREAM_RESET),
        (OWNERLESS_WRITE, "send app_refused send 200", "peer peer", 200),
        (OWNERLESS_WRITE, "send refused_but_ran", "peer", Reason.NO_UPSTREAM),
        # Only the owner gets a write.
        (WRITE, "send 421 poll new_owner poll send 200", "host peer", 200),
        (REMOTE_WRITE, "refuse", "peer", Reason.PEER_UNREACHABLE),
        (REMOTE_WRITE, "send no_host send no_host", "peer peer", Reason.NO_UPSTREAM),
        (replace(WRITE, owner="c9"), "", "", Reason.OWNER_UNLISTED),
        # A forwarded request stays in this cluster.
        (replace(READ, forwarded=True), "send reset " * 2, "host host", Reason.UPSTREAM_RESET),
        (replace(WRITE, forwarded=True), "send new_owner 421", "host", Reason.OWNER_MISMATCH),
        (replace(REMOTE_WRITE, forwarded=True), "", "", Reason.OWNER_MISMATCH),
        # Siblings come after the local hosts and before other clusters.
        (CUT_OFF_READ, "send no_host send reset send 200", "sibling sibling peer", 200),
        (CUT_OFF_READ, "send silent send 500", "sibling sibling", 500),
        (CUT_OFF_READ, "refuse send 200", "sibling peer", 200),
        (
            replace(CUT_OFF_READ, hosts=1, tunneled=True),
            "send silent send 200",
            "host sibling",
            200,
        ),
        (replace(CUT_OFF_READ, forwarded=True), "", "", Reason.NO_UPSTREAM),
        (CUT_OFF_WRITE, "send no_host send 200", "sibling sibling", 200),
        (CUT_OFF_WRITE, "send no_host send reset", "sibling sibling", Reason.PEER_RESET),
        (CUT_OFF_WRITE, "refuse", "sibling", Reason.NO_UPSTREAM),
        (replace(CUT_OFF_WRITE, hosts=1), "send app_refused", "host", Reason.UPSTREAM_REFUSED),
        # A request waits for a restarting host, but only after it has tried everything else.
        (RESTART_WRITE, "refuse poll send app_refused poll send 200", "host host host", 200),
        (RESTART_WRITE, "refuse wait_15s poll refuse", "host host", Reason.UPSTREAM_REFUSED),
        (RESTART_WRITE, "send app_reset", "host", Reason.UPSTREAM_RESET),
        (RESTART_READ, "refuse send 200", "host peer", 200),
        (
            replace(RESTART_READ, owner="c2"),
            "refuse refuse refuse poll send 200",
            "peer host peer host",
            200,
        ),
        (RESTART_READ, "send reset refuse refuse poll send 200", "host peer peer host", 200),
        (
            RESTART_READ,
            "send reset refuse refuse poll send reset refuse refuse",
            "host peer peer " * 2,
            Reason.UPSTREAM_RESET,
        ),
        (replace(RESTART_WRITE, forwarded=True), "refuse", "host", Reason.UPSTREAM_REFUSED),
        (REMOTE_WRITE, "send restarting send no_host send 200", "peer " * 3, 200),
        (REMOTE_WRITE, "send restarting " * 3, "peer " * 3, Reason.NO_UPSTREAM),
        (REMOTE_WRITE, "send reset_restarting", "peer", Reason.UPSTREAM_RESET),
        # One deadline covers all attempts.
        (WRITE, "wait_15s wait_15s refuse", "host", Reason.UPSTREAM_TIMEOUT),
        (
            READ,
            "refuse send wait_15s reset send wait_15s reset",
            "host host peer",
            Reason.PEER_TIMEOUT,
        ),
    ],
)
def test_script(scenario: Scenario, events: str, destinations: str, result: int | Reason) -> None:
    script = Script(scenario)
    script.play(events)
    assert [attempt.destination for attempt in script.attempts] == destinations.split()
    assert script.result == result


@pytest.mark.parametrize(("status", "outages"), [("200", []), ("500", ["shop"])])
def test_only_a_served_request_ends_an_outage(status: str, outages: list[str]) -> None:
    script = Script(RESTART_WRITE)
    script.play(f"refuse poll send {status}")
    assert list(script.targets.waiter.restarts.outages) == outages


@pytest.mark.parametrize(
    ("scenario", "event"), [(WRITE, "unprocessed"), (CUT_OFF_WRITE, "no_host")]
)
def test_write_is_not_retried_once_a_move_has_begun(scenario: Scenario, event: str) -> None:
    script = Script(scenario)
    script.play("send")
    script.targets.fence.pause({"shop": 1}, [script.exchange], ())
    script.play(event)
    assert (len(script.attempts), script.result) == (1, Reason.APP_MOVING)


def test_forwarded_write_waits_for_the_end_of_a_move() -> None:
    """The new owner accepts a write from a peer that applied the move a moment earlier."""
    script = Script(replace(REMOTE_WRITE, forwarded=True, sender_epoch=2))
    script.targets.fence.pause({"shop": 1}, (), ())
    script.play("poll")
    assert not script.attempts
    script.publish("c1", epoch=2)
    script.targets.fence.resume("shop", moved=True)
    script.now += 0.05
    script.play("poll send 200")
    assert script.result == 200


@pytest.mark.examples(1_000)
@given(
    scenario=st.builds(
        Scenario,
        method=st.sampled_from([b"POST", b"GET"]),
        owner=st.sampled_from(["any", "c1", "c2", None]),
        hosts=st.integers(0, 5),
        tunneled=st.booleans(),
        siblings=st.integers(0, 2),
        sticky=st.booleans(),
        forwarded=st.booleans(),
        uploading=st.booleans(),
        restart_timeout=st.sampled_from([0, 20]),
    ),
    choices=st.binary(min_size=30, max_size=30),
)
def test_guarantees_hold_under_random_failures(scenario: Scenario, choices: bytes) -> None:
    script = Script(scenario)
    played = []
    for choice in choices:
        if names := list(script.events()):
            played.append(names[choice % len(names)])
            script.play(played[-1])
    assert_guarantees(script, played + refuse_until_done(script))


@pytest.mark.parametrize("length", [2, pytest.param(3, marks=pytest.mark.extended)])
@pytest.mark.parametrize("owner", ["any", "c1", "c2", None])
def test_guarantees_hold_for_every_short_script(owner: str | None, length: int) -> None:
    """Random scripts rarely reach the failures that need one particular scenario."""

    def explore(scenario: Scenario, played: list[str]) -> None:
        script = Script(scenario)
        script.play(" ".join(played))
        assert_guarantees(script, played)
        if len(played) < length:
            for name in script.events():
                explore(scenario, [*played, name])

    for hosts, tunneled, forwarded in product((0, 2), (False, True), (False, True)):
        explore(Scenario(b"POST", owner, hosts, tunneled=tunneled, forwarded=forwarded), [])
    explore(replace(CUT_OFF_WRITE, owner=owner), [])


@pytest.mark.parametrize("length", [1, pytest.param(2, marks=pytest.mark.extended)])
@pytest.mark.parametrize("owner", ["any", "c1", "c2", None])
def test_read_tries_everything_after_every_short_script(owner: str | None, length: int) -> None:
    def explore(scenario: Scenario, played: list[str], depth: int) -> None:
        script = Script(scenario)
        script.play(" ".join(played))
        names = list(script.events())
        assert_guarantees(script, played + refuse_until_done(script))
        for name in names if depth else ():
            explore(scenario, [*played, name], depth if name == "send" else depth - 1)

    for hosts, tunneled, forwarded in product((0, 2), (False, True), (False, True)):
        explore(Scenario(b"GET", owner, hosts, tunneled=tunneled, forwarded=forwarded), [], length)
    explore(replace(CUT_OFF_READ, owner=owner, hosts=1, tunneled=True), [], length)


def refuse_until_done(script: Script) -> list[str]:
    """Fail every remaining attempt, and return the events that this took."""
    played: list[str] = []
    while events := script.events():
        played.append(next(name for name in ("refuse", "reset", "poll") if name in events))
        script.play(played[-1])
    return played


def untried_destinations(script: Script) -> set[str]:
    """Return the hosts and clusters that a read could still have gone to."""
    scenario = script.scenario
    tried = {attempt.name for attempt in script.attempts}
    untried = set() if scenario.forwarded else {"c2", "c3"} - tried
    hosts_tried = {attempt.name for attempt in script.attempts if attempt.destination == "host"}
    history = script.exchange.track_attempts()
    at_limit = (
        len(hosts_tried) >= MAX_HOSTS_TRIED
        or history.tunnel_failures >= MAX_TUNNEL_FAILURES
        or history.resets >= (1 if scenario.sticky else MAX_RESETS)
    )
    if not at_limit:
        untried |= set(script.enrolled) - tried
    return untried


def assert_guarantees(script: Script, played: list[str]) -> None:
    scenario = script.scenario
    if scenario.method == b"POST":
        for attempt in script.attempts[:-1]:
            assert not attempt.may_have_run, f"a write was sent twice: {played}"
    for attempt in script.attempts:
        assert attempt.started < TIMEOUT, f"an attempt started after the deadline: {played}"
        if scenario.forwarded:
            assert attempt.destination == "host", f"a request was forwarded twice: {played}"
    # A request cannot be sent again during its upload or after an interim response, and a host
    # rejects only writes with 421.
    may_fail = scenario.uploading or {"103", "421"} & set(played) or script.now >= TIMEOUT
    if scenario.method == b"GET" and isinstance(script.result, Reason) and not may_fail:
        untried = untried_destinations(script)
        assert not untried, f"a read failed without trying {untried}: {scenario}, {played}"


@pytest.mark.parametrize("owner", ["c1", "c2"])
def test_a_waiting_write_goes_to_the_current_owner(owner: str) -> None:
    script = Script(Scenario(b"POST", owner=None, hosts=1, restart_timeout=10), view_owned_by("c1"))
    script.play("refuse")
    script.targets.view = view_owned_by(owner)
    script.play("poll")
    assert script.attempts[1].destination == ("host" if owner == "c1" else "peer")


@pytest.mark.extended
def test_a_crowd_of_waiting_requests_slows_only_its_own_tenants_polls() -> None:
    script = Script(RESTART_WRITE)

    def poll_delay(tenant: str) -> float:
        script.add_request(tenant)
        script.play("refuse")
        return script.last_delay

    delays = [poll_delay("busy") for _ in range(2_500)]
    assert (delays[0], delays[-1], poll_delay("quiet")) == (0.05, 1.0, 0.05)


def test_a_retry_is_not_forwarded_once_the_app_has_another_tenant() -> None:
    script = Script(REMOTE_WRITE)
    script.play("send")
    script.publish("c2", tenant="next")
    script.play("no_host")
    assert (script.result, len(script.attempts)) == (Reason.NO_UPSTREAM, 1)


def test_a_read_that_is_stuck_twice_leaves_a_peer_that_answers_handshakes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    responds = "tests.support.in_process.scripted_router.ScriptedPool.has_other_endpoint"
    monkeypatch.setattr(responds, lambda _, since: True)
    script = Script(replace(READ, owner="c2"))
    script.play("send stuck send stuck send 200")
    assert [attempt.destination for attempt in script.attempts] == ["peer", "peer", "host"]
