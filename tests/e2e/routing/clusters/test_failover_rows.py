"""Tests each row of the failover table, using three real gateways and real hosts
connected through fault-injecting wires.
"""

import contextlib
import itertools
import time
from collections.abc import Iterator, Sequence

import pytest

from smartgw.routing.clusters.failover import Failover
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw_hosts.ownership.clusters import parse
from tests.support.apps.upstreams import Connection, Script, Upstream, per_request
from tests.support.clients.raw_peer import list_text
from tests.support.clusters.faulty_networks import (
    RESPONSE_TIMEOUT,
    TIMEOUTS,
    FaultyFederation,
    request_count,
    respond_as,
)
from tests.support.gateways.gateway import Sidecar, wait_until

READS = ("GET", "HEAD", "OPTIONS")
WRITES = ("POST", "PUT", "PATCH", "DELETE", "PROPFIND")
# Tolerance for a late timeout. It is small enough to detect a request that waits for two deadlines.
TIMING_TOLERANCE = 0.5 * RESPONSE_TIMEOUT
# The expected status for each wire mode when the request needs a new peer connection.
STATUS_BY_WIRE_MODE = {
    "refuse": 502,
    "reset": 502,
    "die": 502,
    "drop": 504,
    "hang": 504,
    "mute": 504,
}


def covering_pairs(many: Sequence[object], few: Sequence[object]) -> list[tuple[object, object]]:
    """Return pairs in which every value appears at least once.

    The full product is unnecessary because failover only distinguishes reads from writes, and
    tests/unit/routing/clusters/test_failover.py combines both with every failure.
    """
    return list(zip(many, itertools.cycle(few), strict=False))


@pytest.fixture(scope="module")
def wired_clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FaultyFederation]:
    settings = {
        "timeouts": {"response_headers": RESPONSE_TIMEOUT},
        "upstream": TIMEOUTS,
        "rate_limits": {"requests": 1_000_000},
    }
    with FaultyFederation(tmp_path_factory.mktemp("rows"), settings=settings) as wired_clusters:
        yield wired_clusters


@pytest.fixture
def mesh(wired_clusters: FaultyFederation) -> Iterator[FaultyFederation]:
    yield wired_clusters
    wired_clusters.heal()


def peer_order(mesh: FaultyFederation, app: str) -> list[str]:
    """Return the peers of c1 in the order in which c1 tries them for the app."""
    clusters = parse(list_text(*(mesh.entry(cluster_id) for cluster_id in mesh.urls)))
    return list(Failover().order(ClusterView(Mode.FRESH, "c1", clusters), app))


def hang(connection: Connection) -> None:
    """Read a request and never respond."""
    connection.request()
    connection.wait_closed()


def reset(connection: Connection) -> None:
    """Read one request and reset the connection."""
    connection.request()
    connection.reset()


# ---- row 1: writes ----


@pytest.mark.parametrize(("method", "mode"), covering_pairs(WRITES, ("refuse", "reset", "drop")))
def test_write_does_not_fail_over_when_owner_is_unreachable(
    mesh: FaultyFederation, mode: str, method: str
) -> None:
    """The write fails with 502 or 504 and is reported as not sent."""
    app = mesh.app("c2")
    hosts = mesh.start_hosts(app)
    mesh.relays["c2"].set(mode)
    answer = mesh.request("c1", app, "/w", method, body=b"x" * 100)
    assert answer.status == STATUS_BY_WIRE_MODE[mode]
    assert answer.header("x-smartgw-request-sent") == "none"
    assert answer.header("x-failover-cluster") == ""
    assert [request_count(host, "/w") for host in hosts.values()] == [0, 0, 0]


@pytest.mark.parametrize(("mode", "status"), [("die", 502), ("mute", 504)])
def test_unanswered_write_does_not_fail_over(
    mesh: FaultyFederation, mode: str, status: int
) -> None:
    """The owner may have processed the write, so it is sent only once and the caller
    is informed.
    """
    app = mesh.app("c2")
    hosts = mesh.start_hosts(app)
    assert mesh.request("c1", app, "/warm", "POST").status == 200
    mesh.relays["c2"].set(mode)
    with mesh.finishes_before_timeout(TIMING_TOLERANCE):
        answer = mesh.request("c1", app, "/w", "POST", body=b"x" * 100)
    assert answer.status == status
    assert answer.header("x-smartgw-request-sent") == "full"
    assert [request_count(host, "/w") for host in hosts.values()] == [0, 1, 0]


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
def test_locally_failed_write_does_not_fail_over(
    mesh: FaultyFederation, method: str, script: Script | None, status: int, sent: str
) -> None:
    """If retries within the cluster do not help, the 502 or 504 is returned."""
    app = mesh.app("c1")
    host = mesh.host("c1", app, script or respond_as("c1"))
    others = mesh.start_hosts(app, "c2", "c3")
    if script is None:
        host.upstream.kill()
    answer = mesh.request("c1", app, "/w", method, body=b"x" * 100)
    assert (answer.status, answer.header("x-smartgw-request-sent")) == (status, sent)
    assert request_count(host, "/w") == (script is not None)
    assert [request_count(other, "/w") for other in others.values()] == [0, 0]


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
def test_write_that_fails_at_owners_host_does_not_fail_over(
    mesh: FaultyFederation, script: Script | None, status: int, sent: str, method: str
) -> None:
    """The owner's gateway reports how much was sent to the host."""
    app = mesh.app("c2")
    host = mesh.host("c2", app, script or respond_as("c2"))
    others = mesh.start_hosts(app, "c1", "c3")
    if script is None:
        host.upstream.kill()
    answer = mesh.request("c1", app, "/w", method, body=b"x" * 100)
    assert (answer.status, answer.header("x-smartgw-request-sent")) == (status, sent)
    assert answer.header("x-smartgw-answer") == ""
    assert request_count(host, "/w") == (script is not None)
    assert [request_count(other, "/w") for other in others.values()] == [0, 0]


# ---- row 2: reads that cannot be served locally ----


@pytest.mark.parametrize(
    ("failure_mode", "method"), covering_pairs(("left", "refused", "reset", "frozen"), READS)
)
def test_read_without_local_host_fails_over_to_peer(
    mesh: FaultyFederation, failure_mode: str, method: str
) -> None:
    """Peers are tried when local hosts are missing or unreachable."""
    app = mesh.app("c1")
    script = {"reset": reset, "frozen": hang}.get(failure_mode, respond_as("c1"))
    host = mesh.host("c1", app, script)
    mesh.start_hosts(app, "c2", "c3")
    if failure_mode == "refused":
        host.upstream.kill()
    elif failure_mode == "left":
        mesh.remove_host(host)
    elif failure_mode == "frozen":
        # Let the script handle challenges too.
        host.upstream.responder = None
    first = peer_order(mesh, app)[0]
    with mesh.finishes_before_timeout(0) if failure_mode == "frozen" else contextlib.nullcontext():
        answer = mesh.request("c1", app, "/r", method)
    assert (answer.status, answer.header("x-host-of")) == (200, first)
    assert answer.header("x-failover-cluster") == first


def test_read_fails_over_when_owners_app_has_stopped(mesh: FaultyFederation) -> None:
    """A sidecar whose app is down counts as an unreachable host."""
    app, owner = mesh.app("c2"), mesh.clusters["c2"]
    upstream = Upstream(respond_as("c2"))
    others = mesh.start_hosts(app, "c1")
    with Sidecar(owner, owner.new_host_id(), [app], upstream.port, raw=False) as sidecar:
        assert mesh.request("c1", app).header("x-host-of") == "c2"
        upstream.kill()
        gateway = mesh.gateways["c2"]
        for notified in (False, True):
            if notified:
                wait_until(
                    lambda: gateway.state(sidecar.host_id) == "unhealthy", description="the end"
                )
                assert gateway.reason(sidecar.host_id) == "app_unreachable"
                wait_until(lambda: mesh.request("c2", app, "/w", "POST").status == 503)
            for entry_cluster in ("c1", "c2"):
                answer = mesh.request(entry_cluster, app, "/r")
                assert (answer.status, answer.header("x-failover-cluster")) == (200, "c1")
                answer = mesh.request(entry_cluster, app, "/w", "POST", body=b"x")
                # Until the gateway is notified, the request may find either a host without an app
                # or no host.
                assert answer.status in ((503,) if notified else (502, 503))
                assert answer.header("x-smartgw-request-sent") == "none"
        upstream.listen()
        wait_until(
            lambda: mesh.request("c1", app).header("x-host-of") == "c2",
            description="the app's return",
        )
    assert request_count(others["c1"], "/w") == 0
    upstream.close()


# ---- row 3: the owner cannot be reached ----


@pytest.mark.parametrize(("mode", "method"), covering_pairs([*STATUS_BY_WIRE_MODE], READS))
def test_read_is_served_locally_when_owner_is_unreachable(
    mesh: FaultyFederation, mode: str, method: str
) -> None:
    """A read goes to the local instance first when the owner is unreachable."""
    app = mesh.app("c2")
    hosts = mesh.start_hosts(app)
    mesh.relays["c2"].set(mode)
    answer = mesh.request("c1", app, "/r", method)
    assert (answer.status, answer.header("x-host-of")) == (200, "c1")
    assert answer.header("x-failover-cluster") == "c1"
    assert request_count(hosts["c3"], "/r") == 0


@pytest.mark.parametrize("mode", ["die", "mute"])
def test_read_interrupted_at_owner_is_served_locally(mesh: FaultyFederation, mode: str) -> None:
    """A read is served locally if the peer connection breaks or stalls."""
    app = mesh.app("c2")
    mesh.start_hosts(app)
    assert mesh.request("c1", app, "/warm").header("x-host-of") == "c2"
    mesh.relays["c2"].set(mode)
    answer = mesh.request("c1", app, "/r")
    assert (answer.status, answer.header("x-host-of")) == (200, "c1")


def test_other_peers_serve_read_without_local_instance(mesh: FaultyFederation) -> None:
    """Without a local instance, a read is tried at the other peers."""
    app = mesh.app("c2")
    stopped_host = mesh.host("c1", app)
    mesh.start_hosts(app, "c3")
    mesh.remove_host(stopped_host)
    mesh.relays["c2"].set("refuse")
    answer = mesh.request("c1", app, "/r")
    assert (answer.status, answer.header("x-host-of")) == (200, "c3")
    assert answer.header("x-failover-cluster") == "c3"


@pytest.mark.parametrize("failure_mode", ["refused", "reset", "unknown"])
def test_an_owner_without_a_working_host_counts_as_unreachable(
    mesh: FaultyFederation, failure_mode: str
) -> None:
    """Gateway errors for a forwarded request do not count as responses from the app."""
    app = mesh.app("c2")
    mesh.start_hosts(app, "c1", "c3")
    if failure_mode != "unknown":
        host = mesh.host("c2", app, reset)
        if failure_mode == "refused":
            host.upstream.kill()
    answer = mesh.request("c1", app, "/r")
    assert (answer.status, answer.header("x-host-of")) == (200, "c1")
    assert answer.header("x-failover-cluster") == "c1"


@pytest.mark.parametrize("entry_cluster", ["c1", "c2"])
@pytest.mark.parametrize(("method", "accept"), [("GET", "application/json"), ("POST", "text/html")])
def test_error_names_owner_that_has_no_host(
    mesh: FaultyFederation, entry_cluster: str, method: str, accept: str
) -> None:
    """When the owner has no host for the app, every cluster's 503 names the owner."""
    app = mesh.app("c2")
    if method == "POST":
        mesh.start_hosts(app, "c1", "c3")
    answer = mesh.request(entry_cluster, app, "/r", method, fields=[f"Accept: {accept}"])
    assert answer.status == 503
    message = "cluster c2 owns this app and has no healthy host for it"
    assert (message in answer.body.decode()) == (accept != "text/html")
    assert answer.header("proxy-status").endswith(
        f'error=destination_unavailable; details="{message}"'
    )


def test_owner_with_open_circuit_is_not_reported_as_having_no_host(mesh: FaultyFederation) -> None:
    """The error repeats only what the owner reported, and an unreachable owner reports
    nothing.
    """
    app = mesh.app("c2")
    mesh.relays["c2"].set("refuse")
    for _ in range(8):
        answer = mesh.request("c1", app, "/r")
        assert b"owns this app" not in answer.body


# ---- row 4: peer responses ----


@pytest.mark.parametrize(
    ("status", "method"),
    covering_pairs(("204 No Content", "302 Found", "404 Not Found", "410 Gone"), ("GET", "POST")),
)
def test_owner_response_is_returned_unchanged(
    mesh: FaultyFederation, status: str, method: str
) -> None:
    """The owner's 2xx, 3xx and 4xx responses are returned unchanged."""
    app = mesh.app("c2")
    header = "Location: http://elsewhere.example/"
    mesh.host(
        "c2",
        app,
        per_request(
            lambda c, r: c.send(
                f"HTTP/1.1 {status}\r\n{header}\r\n".encode(),
                b"\r\n" if status.startswith("204") else b"Content-Length: 0\r\n\r\n",
            )
        ),
    )
    other = mesh.start_hosts(app, "c1")["c1"]
    answer = mesh.request("c1", app, "/r", method)
    assert answer.head.startswith(f"HTTP/1.1 {status}".encode())
    assert answer.header("location") == "http://elsewhere.example/"
    assert answer.header("x-failover-cluster") == ""
    assert request_count(other, "/r") == 0


@pytest.mark.parametrize("status", ["302 Found", "404 Not Found"])
def test_failover_peer_response_is_returned_unchanged(mesh: FaultyFederation, status: str) -> None:
    """A failover peer's response is returned unchanged."""
    app = mesh.app("c1")
    mesh.host("c1", app).upstream.kill()
    first, second = peer_order(mesh, app)
    mesh.host(first, app, respond_as(first, status))
    other = mesh.start_hosts(app, second)[second]
    answer = mesh.request("c1", app, "/r")
    assert answer.head.startswith(f"HTTP/1.1 {status}".encode())
    assert answer.header("x-failover-cluster") == first
    assert request_count(other, "/r") == 0


# ---- rows 5 and 6: 500 and above ----


@pytest.mark.parametrize("status", ["500 Oops", "503 Busy", "599 Odd"])
def test_a_failover_peer_that_answers_500_is_skipped(mesh: FaultyFederation, status: str) -> None:
    """When a failover peer returns 500, the next peer is tried."""
    app = mesh.app("c1")
    mesh.host("c1", app).upstream.kill()
    first, second = peer_order(mesh, app)
    bad = mesh.host(first, app, respond_as(first, status))
    mesh.start_hosts(app, second)
    answer = mesh.request("c1", app, "/r")
    assert (answer.status, answer.header("x-host-of")) == (200, second)
    assert answer.header("x-failover-cluster") == second
    assert request_count(bad, "/r") == 1


@pytest.mark.parametrize(
    ("status", "method"),
    covering_pairs(("500 Oops", "502 Bad", "503 Busy", "504 Late"), ("GET", "POST")),
)
def test_5xx_from_owners_app_is_returned(mesh: FaultyFederation, status: str, method: str) -> None:
    """A 5xx from the owner's app is returned to the client."""
    app = mesh.app("c2")
    mesh.host("c2", app, respond_as("c2", status))
    others = mesh.start_hosts(app, "c1", "c3")
    answer = mesh.request("c1", app, "/r", method)
    assert answer.head.startswith(f"HTTP/1.1 {status}".encode())
    assert (answer.body, answer.header("x-failover-cluster")) == (b"c2", "")
    assert [request_count(other, "/r") for other in others.values()] == [0, 0]


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_5xx_from_local_app_is_returned(mesh: FaultyFederation, method: str) -> None:
    """A local app's 5xx is returned, whether its cluster is owner or fallback."""
    app = mesh.app("c1")
    mesh.host("c1", app, respond_as("c1", "500 Oops"))
    other = mesh.start_hosts(app, "c2")["c2"]
    answer = mesh.request("c1", app, "/r", method)
    assert (answer.status, answer.body) == (500, b"c1")
    assert request_count(other, "/r") == 0
    remote_app = mesh.app("c2")
    mesh.host("c1", remote_app, respond_as("c1", "500 Oops"))
    other = mesh.start_hosts(remote_app, "c3")["c3"]
    answer = mesh.request("c1", remote_app, "/r")
    assert (answer.status, answer.header("x-failover-cluster")) == (500, "c1")
    assert request_count(other, "/r") == 0


# ---- rows 8 and 9: all attempts fail ----


@pytest.mark.parametrize(
    ("script", "status"),
    [(None, 502), (reset, 502), (hang, 504), ("left", 503)],
    ids=["refused", "reset", "hanging", "nothing"],
)
def test_first_failure_is_returned_when_all_attempts_fail(
    mesh: FaultyFederation, script: Script | str | None, status: int
) -> None:
    """503 if there is nothing to try, 502 if refused or reset, 504 on timeout."""
    app = mesh.app("c1")
    host = mesh.host("c1", app, script if callable(script) else respond_as("c1"))
    if script is None:
        host.upstream.kill()
    elif script == "left":
        mesh.remove_host(host)
    for peer in ("c2", "c3"):
        mesh.relays[peer].set("refuse")
    answer = mesh.request("c1", app, "/r")
    assert answer.status == status
    assert answer.header("x-failover-cluster") == ""


def test_first_failure_is_returned_when_all_peers_return_5xx(
    mesh: FaultyFederation,
) -> None:
    """A skipped response is not returned to the client."""
    app = mesh.app("c1")
    mesh.host("c1", app).upstream.kill()
    for peer in ("c2", "c3"):
        mesh.host(peer, app, respond_as(peer, "500 Oops"))
    answer = mesh.request("c1", app, "/r")
    assert (answer.status, answer.header("x-failover-cluster")) == (502, "")


def test_no_attempt_is_made_after_deadline(mesh: FaultyFederation) -> None:
    """There is one overall deadline. An app that never responds does not make its
    cluster unreachable, so the request is not duplicated elsewhere.
    """
    app = mesh.app("c2")
    hosts = {cluster_id: mesh.host(cluster_id, app, hang) for cluster_id in ("c1", "c2", "c3")}
    started = time.monotonic()
    with mesh.finishes_before_timeout(TIMING_TOLERANCE):
        answer = mesh.request("c1", app, "/r")
    assert answer.status == 504
    assert time.monotonic() - started > RESPONSE_TIMEOUT - 0.1
    assert [request_count(hosts[cluster_id], "/r") for cluster_id in hosts] == [0, 1, 0]
