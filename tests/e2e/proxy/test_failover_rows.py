"""Tests each row of the failover table in contract 5, using three real gateways and real hosts
connected through fault-injecting wires.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Iterator, Sequence

import pytest

from smartgw.routing.clusters.failover import Failover
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw_hosts.ownership.clusters import parse
from tests.support.faulty_networks import DEADLINE, TIMEOUTS, Wired, answering_as, arrived
from tests.support.gateway import Sidecar, wait_until
from tests.support.raw_peer import list_text
from tests.support.upstreams import Connection, Script, Upstream, each

READS = ("GET", "HEAD", "OPTIONS")
WRITES = ("POST", "PUT", "PATCH", "DELETE", "PROPFIND")
# Tolerance for a late timeout. It is small enough to detect a request that waits for two deadlines.
LATER = 0.5 * DEADLINE
# The expected status for each wire mode when the request needs a new peer connection.
AWAY = {"refuse": 502, "reset": 502, "die": 502, "drop": 504, "hang": 504, "mute": 504}


def each_once(many: Sequence[object], few: Sequence[object]) -> list[tuple[object, object]]:
    """Return pairs in which every value appears at least once.

    The full product is unnecessary because failover only distinguishes reads from writes, and
    tests/unit/routing/clusters/test_failover.py combines both with every failure.
    """
    return list(zip(many, itertools.cycle(few), strict=False))


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Wired]:
    settings = {
        "timeouts": {"response_headers": DEADLINE},
        "upstream": TIMEOUTS,
        "rate_limits": {"requests": 1_000_000},
    }
    with Wired(tmp_path_factory.mktemp("rows"), settings=settings) as made:
        yield made


@pytest.fixture
def three(made: Wired) -> Iterator[Wired]:
    yield made
    made.heal()


def order(three: Wired, app: str) -> list[str]:
    """Return the peers of c1 in the order in which c1 tries them for the app."""
    clusters = parse(list_text(*(three.entry(one) for one in three.urls)))
    return list(Failover().order(ClusterView(Mode.FRESH, "c1", clusters), app))


def hang(connection: Connection) -> None:
    """Read a request and never respond."""
    connection.request()
    connection.ended()


def reset(connection: Connection) -> None:
    """Read one request and reset the connection."""
    connection.request()
    connection.reset()


# ---- row 1: writes ----


@pytest.mark.parametrize(("method", "mode"), each_once(WRITES, ("refuse", "reset", "drop")))
def test_a_write_whose_owner_is_away_goes_nowhere_else(
    three: Wired, mode: str, method: str
) -> None:
    """5, row 1; 5.5: the write fails with 502 or 504 and is reported as not sent."""
    app = three.app("c2")
    hosts = three.hosts_of(app)
    three.wires["c2"].set(mode)
    answer = three.ask("c1", app, "/w", method, body=b"x" * 100)
    assert answer.status == AWAY[mode]
    assert answer.header("x-smartgw-request-sent") == "none"
    assert answer.header("x-failover-cluster") == ""
    assert [arrived(host, "/w") for host in hosts.values()] == [0, 0, 0]


@pytest.mark.parametrize(("mode", "status"), [("die", 502), ("mute", 504)])
def test_a_write_that_left_and_was_not_answered_goes_nowhere_else(
    three: Wired, mode: str, status: int
) -> None:
    """5, row 1; 5.5: the owner may have processed the write, so it is sent only once and the caller
    is informed.
    """
    app = three.app("c2")
    hosts = three.hosts_of(app)
    assert three.ask("c1", app, "/warm", "POST").status == 200
    three.wires["c2"].set(mode)
    with three.sooner(LATER):
        answer = three.ask("c1", app, "/w", "POST", body=b"x" * 100)
    assert answer.status == status
    assert answer.header("x-smartgw-request-sent") == "full"
    assert [arrived(host, "/w") for host in hosts.values()] == [0, 1, 0]


@pytest.mark.parametrize(
    ("method", "script", "status", "sent"),
    [
        ("POST", reset, 502, "full"),
        ("PUT", reset, 502, "full"),
        ("PATCH", None, 502, "none"),
        ("DELETE", None, 502, "none"),
        ("PROPFIND", hang, 504, "full"),
    ],
)
def test_a_write_that_failed_here_goes_nowhere_else(
    three: Wired, method: str, script: Script | None, status: int, sent: str
) -> None:
    """5, row 1: if the local retries of 3.7 do not help, the 502 or 504 is returned."""
    app = three.app("c1")
    host = three.host("c1", app, script or answering_as("c1"))
    others = three.hosts_of(app, "c2", "c3")
    if script is None:
        host.upstream.kill()
    answer = three.ask("c1", app, "/w", method, body=b"x" * 100)
    assert (answer.status, answer.header("x-smartgw-request-sent")) == (status, sent)
    assert arrived(host, "/w") == (script is not None)
    assert [arrived(other, "/w") for other in others.values()] == [0, 0]


@pytest.mark.parametrize(
    ("method", "script", "status", "sent"),
    [
        ("POST", reset, 502, "full"),
        ("PUT", None, 502, "none"),
        ("PATCH", reset, 502, "full"),
        ("DELETE", None, 502, "none"),
        ("PROPFIND", reset, 502, "full"),
    ],
)
def test_a_write_that_failed_at_the_owners_host_goes_nowhere_else(
    three: Wired, script: Script | None, status: int, sent: str, method: str
) -> None:
    """4.7, 5, row 1; 5.5: the owner's gateway reports how much was sent to the host."""
    app = three.app("c2")
    host = three.host("c2", app, script or answering_as("c2"))
    others = three.hosts_of(app, "c1", "c3")
    if script is None:
        host.upstream.kill()
    answer = three.ask("c1", app, "/w", method, body=b"x" * 100)
    assert (answer.status, answer.header("x-smartgw-request-sent")) == (status, sent)
    assert answer.header("x-smartgw-answer") == ""
    assert arrived(host, "/w") == (script is not None)
    assert [arrived(other, "/w") for other in others.values()] == [0, 0]


# ---- row 2: reads that cannot be served locally ----


@pytest.mark.parametrize(
    ("how", "method"), each_once(("left", "refused", "reset", "frozen"), READS)
)
def test_a_read_that_nobody_serves_here_goes_to_a_peer(three: Wired, how: str, method: str) -> None:
    """5, row 2; 5.4: peers are tried when local hosts are missing or unreachable."""
    app = three.app("c1")
    script = {"reset": reset, "frozen": hang}.get(how, answering_as("c1"))
    host = three.host("c1", app, script)
    three.hosts_of(app, "c2", "c3")
    if how == "refused":
        host.upstream.kill()
    elif how == "left":
        three.leaves(host)
    elif how == "frozen":
        # Let the script handle challenges too.
        host.upstream.responder = None
    first = order(three, app)[0]
    with three.sooner(0) if how == "frozen" else contextlib.nullcontext():
        answer = three.ask("c1", app, "/r", method)
    assert (answer.status, answer.header("x-host-of")) == (200, first)
    assert answer.header("x-failover-cluster") == first


def test_an_owner_whose_app_has_ended(three: Wired) -> None:
    """5, row 2; 3.7, P01c: a sidecar whose app is down counts as an unreachable host."""
    app, owner = three.app("c2"), three.clusters["c2"]
    upstream = Upstream(answering_as("c2"))
    others = three.hosts_of(app, "c1")
    with Sidecar(owner, owner.new_host_id(), [app], upstream.port, raw=False) as sidecar:
        assert three.ask("c1", app).header("x-host-of") == "c2"
        upstream.kill()
        gateway = three.gateways["c2"]
        for told in (False, True):
            if told:
                wait_until(
                    lambda: gateway.state(sidecar.host_id) == "unhealthy", description="the end"
                )
                assert gateway.reason(sidecar.host_id) == "app_unreachable"
                wait_until(lambda: three.ask("c2", app, "/w", "POST").status == 503)
            for at in ("c1", "c2"):
                answer = three.ask(at, app, "/r")
                assert (answer.status, answer.header("x-failover-cluster")) == (200, "c1")
                answer = three.ask(at, app, "/w", "POST", body=b"x")
                # Until the gateway is notified, the request may find either a host without an app
                # or no host.
                assert answer.status in ((503,) if told else (502, 503))
                assert answer.header("x-smartgw-request-sent") == "none"
        upstream.listen()
        wait_until(
            lambda: three.ask("c1", app).header("x-host-of") == "c2", description="the app's return"
        )
    assert arrived(others["c1"], "/w") == 0
    upstream.close()


# ---- row 3: the owner cannot be reached ----


@pytest.mark.parametrize(("mode", "method"), each_once([*AWAY], READS))
def test_a_read_whose_owner_is_away_is_served_here(three: Wired, mode: str, method: str) -> None:
    """5, row 3; 5.4: the local instance is tried first."""
    app = three.app("c2")
    hosts = three.hosts_of(app)
    three.wires["c2"].set(mode)
    answer = three.ask("c1", app, "/r", method)
    assert (answer.status, answer.header("x-host-of")) == (200, "c1")
    assert answer.header("x-failover-cluster") == "c1"
    assert arrived(hosts["c3"], "/r") == 0


@pytest.mark.parametrize("mode", ["die", "mute"])
def test_a_read_that_broke_off_at_the_owner_is_served_here(three: Wired, mode: str) -> None:
    """5, row 3: the peer connection breaks or stalls during the request."""
    app = three.app("c2")
    three.hosts_of(app)
    assert three.ask("c1", app, "/warm").header("x-host-of") == "c2"
    three.wires["c2"].set(mode)
    answer = three.ask("c1", app, "/r")
    assert (answer.status, answer.header("x-host-of")) == (200, "c1")


def test_without_an_instance_here_the_other_peers_serve(three: Wired) -> None:
    """5, row 3: the other peers are tried next."""
    app = three.app("c2")
    gone = three.host("c1", app)
    three.hosts_of(app, "c3")
    three.leaves(gone)
    three.wires["c2"].set("refuse")
    answer = three.ask("c1", app, "/r")
    assert (answer.status, answer.header("x-host-of")) == (200, "c3")
    assert answer.header("x-failover-cluster") == "c3"


@pytest.mark.parametrize("how", ["refused", "reset", "unknown"])
def test_an_owner_without_a_working_host_counts_as_unreachable(three: Wired, how: str) -> None:
    """4.7: gateway errors for a forwarded request do not count as responses from the app."""
    app = three.app("c2")
    three.hosts_of(app, "c1", "c3")
    if how != "unknown":
        host = three.host("c2", app, reset)
        if how == "refused":
            host.upstream.kill()
    answer = three.ask("c1", app, "/r")
    assert (answer.status, answer.header("x-host-of")) == (200, "c1")
    assert answer.header("x-failover-cluster") == "c1"


@pytest.mark.parametrize("at", ["c1", "c2"])
@pytest.mark.parametrize(("method", "accept"), [("GET", "application/json"), ("POST", "text/html")])
def test_an_owner_without_a_host_is_named(three: Wired, at: str, method: str, accept: str) -> None:
    """3.4: when the owner has no host for the app, every cluster's 503 names the owner."""
    app = three.app("c2")
    if method == "POST":
        three.hosts_of(app, "c1", "c3")
    answer = three.ask(at, app, "/r", method, fields=[f"Accept: {accept}"])
    assert answer.status == 503
    said = "cluster c2 owns this app and has no healthy host for it"
    assert said in answer.body.decode()
    assert answer.header("proxy-status").endswith(
        f'error=destination_unavailable; details="{said}"'
    )


def test_an_owner_that_is_set_aside_is_not_said_to_have_no_host(three: Wired) -> None:
    """3.4: the error repeats only what the owner reported, and an unreachable owner reports
    nothing.
    """
    app = three.app("c2")
    three.wires["c2"].set("refuse")
    for _ in range(8):
        answer = three.ask("c1", app, "/r")
        assert b"owns this app" not in answer.body


# ---- row 4: peer responses ----


@pytest.mark.parametrize(
    ("status", "method"),
    each_once(("204 No Content", "302 Found", "404 Not Found", "410 Gone"), ("GET", "POST")),
)
def test_what_the_owner_answers_is_returned_as_it_is(
    three: Wired, status: str, method: str
) -> None:
    """5, row 4: this covers 2xx, 3xx and 4xx. Redirects are not followed."""
    app = three.app("c2")
    field = "Location: http://elsewhere.example/"
    three.host(
        "c2",
        app,
        each(
            lambda c, r: c.send(
                f"HTTP/1.1 {status}\r\n{field}\r\n".encode(),
                b"\r\n" if status.startswith("204") else b"Content-Length: 0\r\n\r\n",
            )
        ),
    )
    other = three.hosts_of(app, "c1")["c1"]
    answer = three.ask("c1", app, "/r", method)
    assert answer.head.startswith(f"HTTP/1.1 {status}".encode())
    assert answer.header("location") == "http://elsewhere.example/"
    assert answer.header("x-failover-cluster") == ""
    assert arrived(other, "/r") == 0


@pytest.mark.parametrize("status", ["302 Found", "404 Not Found"])
def test_what_a_failover_peer_answers_is_returned_as_it_is(three: Wired, status: str) -> None:
    """5, row 4: the same applies to responses from any other peer."""
    app = three.app("c1")
    three.host("c1", app).upstream.kill()
    first, second = order(three, app)
    three.host(first, app, answering_as(first, status))
    other = three.hosts_of(app, second)[second]
    answer = three.ask("c1", app, "/r")
    assert answer.head.startswith(f"HTTP/1.1 {status}".encode())
    assert answer.header("x-failover-cluster") == first
    assert arrived(other, "/r") == 0


# ---- rows 5 and 6: 500 and above ----


@pytest.mark.parametrize("status", ["500 Oops", "503 Busy", "599 Odd"])
def test_a_failover_peer_that_answers_500_is_skipped(three: Wired, status: str) -> None:
    """5, row 5: the next peer is tried."""
    app = three.app("c1")
    three.host("c1", app).upstream.kill()
    first, second = order(three, app)
    bad = three.host(first, app, answering_as(first, status))
    three.hosts_of(app, second)
    answer = three.ask("c1", app, "/r")
    assert (answer.status, answer.header("x-host-of")) == (200, second)
    assert answer.header("x-failover-cluster") == second
    assert arrived(bad, "/r") == 1


@pytest.mark.parametrize(
    ("status", "method"),
    each_once(("500 Oops", "502 Bad", "503 Busy", "504 Late"), ("GET", "POST")),
)
def test_500_of_the_owners_app_is_its_answer(three: Wired, status: str, method: str) -> None:
    """5, row 6: the response comes from the app, so it is returned to the client."""
    app = three.app("c2")
    three.host("c2", app, answering_as("c2", status))
    others = three.hosts_of(app, "c1", "c3")
    answer = three.ask("c1", app, "/r", method)
    assert answer.head.startswith(f"HTTP/1.1 {status}".encode())
    assert (answer.body, answer.header("x-failover-cluster")) == (b"c2", "")
    assert [arrived(other, "/r") for other in others.values()] == [0, 0]


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_500_of_the_local_app_is_its_answer(three: Wired, method: str) -> None:
    """5, row 6: this holds both when the local cluster is the owner and when it is the fallback."""
    app = three.app("c1")
    three.host("c1", app, answering_as("c1", "500 Oops"))
    other = three.hosts_of(app, "c2")["c2"]
    answer = three.ask("c1", app, "/r", method)
    assert (answer.status, answer.body) == (500, b"c1")
    assert arrived(other, "/r") == 0
    theirs = three.app("c2")
    three.host("c1", theirs, answering_as("c1", "500 Oops"))
    other = three.hosts_of(theirs, "c3")["c3"]
    answer = three.ask("c1", theirs, "/r")
    assert (answer.status, answer.header("x-failover-cluster")) == (500, "c1")
    assert arrived(other, "/r") == 0


# ---- rows 8 and 9: all attempts fail ----


@pytest.mark.parametrize(
    ("script", "status"),
    [(None, 502), (reset, 502), (hang, 504), ("left", 503)],
    ids=["refused", "reset", "hanging", "nothing"],
)
def test_when_nobody_is_left_the_first_failure_is_the_answer(
    three: Wired, script: Script | str | None, status: int
) -> None:
    """5, row 8: 503 if there is nothing to try, 502 if refused or reset, 504 on timeout."""
    app = three.app("c1")
    host = three.host("c1", app, script if callable(script) else answering_as("c1"))
    if script is None:
        host.upstream.kill()
    elif script == "left":
        three.leaves(host)
    for peer in ("c2", "c3"):
        three.wires[peer].set("refuse")
    answer = three.ask("c1", app, "/r")
    assert answer.status == status
    assert answer.header("x-failover-cluster") == ""


def test_when_every_failover_peer_answers_500_the_first_failure_is_the_answer(
    three: Wired,
) -> None:
    """5, row 8: a skipped response is not returned to the client."""
    app = three.app("c1")
    three.host("c1", app).upstream.kill()
    for peer in ("c2", "c3"):
        three.host(peer, app, answering_as(peer, "500 Oops"))
    answer = three.ask("c1", app, "/r")
    assert (answer.status, answer.header("x-failover-cluster")) == (502, "")


def test_past_the_deadline_nobody_is_asked(three: Wired) -> None:
    """5, row 9; 5.1: there is one overall deadline. An app that never responds does not make its
    cluster unreachable, so the request is not duplicated elsewhere.
    """
    app = three.app("c2")
    hosts = {one: three.host(one, app, hang) for one in ("c1", "c2", "c3")}
    begun = time.monotonic()
    with three.sooner(LATER):
        answer = three.ask("c1", app, "/r")
    assert answer.status == 504
    assert time.monotonic() - begun > DEADLINE - 0.1
    assert [arrived(hosts[one], "/r") for one in hosts] == [0, 1, 0]
