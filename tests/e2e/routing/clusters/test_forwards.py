"""Forwarding between clusters: cases that the failover table does not cover."""

import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from smartgw.routing.clusters.failover import Failover
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw_hosts.ownership.clusters import directory_hash, parse
from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    accept_websocket,
    per_request,
)
from tests.support.clients.raw_peer import Forwarder, list_text, write_list
from tests.support.clusters import federation
from tests.support.clusters.faulty_networks import (
    RESPONSE_TIMEOUT,
    TIMEOUTS,
    FaultyFederation,
    request_count,
    respond_as,
)
from tests.support.gateways.gateway import wait_for_log_entries, wait_until
from tests.support.gateways.policy_gateway import PolicyGateway
from tests.support.processes.servers import WAIT_TIMEOUT

# Tolerance for a late timeout. It is small enough to detect a request that waits for two deadlines.
TIMING_TOLERANCE = 0.5 * RESPONSE_TIMEOUT
GATEWAY_HOSTNAME = "gateway.example"
SETTINGS: dict[str, Any] = {
    "hostnames": [GATEWAY_HOSTNAME],
    "timeouts": {"response_headers": RESPONSE_TIMEOUT},
    "upstream": TIMEOUTS,
    "rate_limits": {"requests": 1_000_000},
}
DISABLED_APPS = {"app-suspended": {"state": "suspended"}, "app-retired": {"state": "retired"}}


@pytest.fixture(scope="module")
def wired_clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FaultyFederation]:
    folder = tmp_path_factory.mktemp("forwards")
    log = {
        member: {"log": {"access": str(folder / f"{member}.log")}} for member in ("c1", "c2", "c3")
    }
    with FaultyFederation(folder, settings={**SETTINGS, **log}) as wired_clusters:
        yield wired_clusters


@pytest.fixture
def mesh(wired_clusters: FaultyFederation) -> Iterator[FaultyFederation]:
    yield wired_clusters
    wired_clusters.update_directory()
    wired_clusters.heal()


def peers_of(mesh: FaultyFederation, app: str) -> list[str]:
    """Return the peers of c1 in the order in which c1 tries them for the app."""
    clusters = parse(list_text(*(mesh.entry(member) for member in mesh.urls)))
    return list(Failover().order(ClusterView(Mode.FRESH, "c1", clusters), app))


def log_entry(mesh: FaultyFederation, cluster: str, target: str) -> dict[str, Any]:
    """Return the cluster's access log entry for a request target."""
    return wait_for_log_entries(mesh.folder / f"{cluster}.log", uri=target)[-1]


# ---- 3.4: disabled apps ----


@pytest.fixture(scope="module")
def mesh_with_disabled_apps(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FaultyFederation]:
    """Three clusters, of which only c2 has two apps disabled."""

    def gateway(cluster: Any, changes: Any) -> PolicyGateway:
        return PolicyGateway(cluster, DISABLED_APPS if cluster.cluster_id == "c2" else {}, changes)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(federation, "Gateway", gateway)
        wired_clusters = FaultyFederation(
            tmp_path_factory.mktemp("policed"), ("c1", "c2"), settings=SETTINGS
        )
    with wired_clusters:
        yield wired_clusters


@pytest.mark.parametrize("method", ["GET", "POST"])
@pytest.mark.parametrize("state", ["suspended", "retired"])
def test_disabled_app_gets_503_without_failover(
    mesh_with_disabled_apps: FaultyFederation, state: str, method: str
) -> None:
    """Both direct and forwarded requests get a 503 with the reason,
    without failover.
    """
    app = f"app-{state}"
    local_host = mesh_with_disabled_apps.start_hosts(app, "c1")["c1"]
    remote_host = mesh_with_disabled_apps.start_hosts(app, "c2")["c2"]
    owner = parse(
        list_text(
            *(mesh_with_disabled_apps.entry(member) for member in mesh_with_disabled_apps.urls)
        )
    ).owner(app)
    for entry_cluster in ("c2", "c1") if owner == "c2" else ("c2",):
        answer = mesh_with_disabled_apps.request(entry_cluster, app, "/off", method)
        assert answer.status == 503
        assert f'"reason": "app_{state}"'.encode() in answer.body
        assert answer.header("x-failover-cluster") == answer.header("x-smartgw-answer") == ""
    assert request_count(local_host, "/off") == request_count(remote_host, "/off") == 0


@pytest.mark.parametrize("state", ["suspended", "retired"])
def test_disabled_app_is_distinguished_from_failure(
    mesh_with_disabled_apps: FaultyFederation, state: str
) -> None:
    """Suspended and retired apps each have their own tag."""
    app = f"app-{state}"
    mesh_with_disabled_apps.start_hosts(app, "c2")
    with Forwarder(mesh_with_disabled_apps.gateways["c2"].public, "c1", "c2").open() as peer:
        value = peer.token_header(peer.next_token(app), mesh_with_disabled_apps.hostname(app))
        peer.send(value, mesh_with_disabled_apps.hostname(app))
        answer_header = peer.client.read_response().header("x-smartgw-answer")
    assert answer_header.startswith(f"failed=app_{state}; sent=none")


# ---- 4.2, 4.4: no remote owner ----


def test_directory_can_disable_affinity(mesh: FaultyFederation) -> None:
    """Without affinity, each cluster serves its own requests and uses peers only
    for failover.
    """
    app = mesh.app("c2")
    mesh.start_hosts(app)
    write_list(mesh.file, *(mesh.entry(member) for member in mesh.urls), affinity=False)
    wait_until(
        lambda: mesh.request("c1", app).header("x-host-of") == "c1", description="affinity off"
    )
    assert mesh.request("c1", app).header("x-failover-cluster") == ""
    mesh.host("c1", mesh.app("c1"))


def test_directory_can_disable_failover(mesh: FaultyFederation) -> None:
    """Without failover, the first failure is returned."""
    app = mesh.app("c2")
    mesh.start_hosts(app)
    write_list(mesh.file, *(mesh.entry(member) for member in mesh.urls), failover=False)
    wait_until(
        lambda: not mesh.active_cluster_list(mesh.gateways["c1"])["failover"],
        description="failover off",
    )
    mesh.relays["c2"].set("refuse")
    assert mesh.request("c1", app).status == 502


def test_empty_directory_serves_reads_locally_and_writes_at_the_last_owner(
    mesh: FaultyFederation,
) -> None:
    app = mesh.app("c2")
    mesh.start_hosts(app)
    write_list(mesh.file)

    def is_served_here() -> bool:
        # Another gateway may load the directory first. In that case c1's forward fails and c1 falls
        # back to its local instance.
        answer = mesh.request("c1", app)
        return (answer.header("x-host-of"), answer.header("x-failover-cluster")) == ("c1", "")

    wait_until(is_served_here, description="no owner")
    answer = mesh.request("c1", app, "/w", "POST")
    assert (answer.status, answer.header("x-smartgw-request-sent")) == (503, "none")
    answer = mesh.request("c2", app, "/w", "POST")
    assert (answer.status, answer.header("x-host-of")) == (200, "c2")


def test_unlisted_cluster_cannot_serve_writes(mesh: FaultyFederation) -> None:
    """An unlisted cluster serves reads, but owns no apps and cannot forward."""
    app = mesh.app("c1")
    hosts = mesh.start_hosts(app)
    assert mesh.request("c3", app).status == 200  # opens a peer connection
    mesh.update_directory("c3")
    answer = mesh.request("c3", app, "/r")
    assert (answer.status, answer.header("x-failover-cluster")) == (200, "c3")
    answer = mesh.request("c3", app, "/w", "POST")
    assert (answer.status, answer.header("x-smartgw-request-sent")) == (502, "none")
    assert [request_count(host, "/w") for host in hosts.values()] == [0, 0, 0]


def test_gateway_hostnames_are_never_forwarded(mesh: FaultyFederation) -> None:
    """Each gateway answers requests for its own hostnames, in every cluster."""
    answer = mesh.gateways["c1"].request("127.0.0.1", "/api/v3/discovery/clusters")
    assert answer.header("x-failover-cluster") == ""
    assert mesh.gateways["c1"].request("nobody.example").status == 404


# ---- 4.6, 5.3: clusters with different directories ----


@pytest.fixture(scope="module")
def mesh_with_directory_mismatch(
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[FaultyFederation]:
    """Clusters in which c2 uses a separate directory that does not list c2."""
    folder = tmp_path_factory.mktemp("views")
    other = folder / "other.json"
    write_list(other)
    settings = {**SETTINGS, "c2": {"peers": {"file": str(other)}}}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(FaultyFederation, "update_directory", lambda _: None)
        patch.setattr(FaultyFederation, "start_hosts", lambda *_: {})
        wired_clusters = FaultyFederation(folder, settings=settings)
    with wired_clusters:
        wired_clusters.write()
        write_list(other, wired_clusters.entry("c1"), wired_clusters.entry("c3"))
        for member, clusters in {"c1": 3, "c2": 2, "c3": 3}.items():
            wait_until(
                lambda member=member, clusters=clusters: (  # type: ignore[misc]
                    len(
                        wired_clusters.active_cluster_list(wired_clusters.gateways[member])[
                            "clusters"
                        ]
                    )
                    == clusters
                ),
                description="the lists applied",
            )
        yield wired_clusters


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_forward_takes_one_hop_despite_directory_mismatch(
    mesh_with_directory_mismatch: FaultyFederation, method: str
) -> None:
    """The receiver serves the request despite a directory mismatch, and both sides
    count it.
    """
    app = mesh_with_directory_mismatch.app("c2")
    hosts = mesh_with_directory_mismatch.start_hosts(app)
    name = "smartgw_directory_mismatches_total"
    before = [mesh_with_directory_mismatch.metric(member, name) for member in ("c1", "c2")]
    answer = mesh_with_directory_mismatch.request("c1", app, "/hop", method)
    assert (answer.status, answer.header("x-host-of")) == (200, "c2")
    assert answer.header("x-smartgw-answer") == answer.header("x-failover-cluster") == ""
    assert [request_count(host, "/hop") for host in hosts.values()] == [0, 1, 0]
    assert hosts["c2"].upstream.requests[-1].header_values("via") == [b"1.1 c1", b"1.1 c2"]
    after = [mesh_with_directory_mismatch.metric(member, name) for member in ("c1", "c2")]
    assert [b - a for a, b in zip(before, after, strict=True)] == [1, 1]


def test_unservable_forward_is_rejected_not_forwarded_again(
    mesh_with_directory_mismatch: FaultyFederation,
) -> None:
    """A request with a forward token is served locally or rejected, never forwarded again."""
    app = mesh_with_directory_mismatch.app("c2")
    hosts = mesh_with_directory_mismatch.start_hosts(app, "c1", "c3")
    mesh_with_directory_mismatch.host("c2", app).upstream.kill()
    answer = mesh_with_directory_mismatch.request("c1", app, "/hop")
    assert answer.header("x-host-of") == "c1"
    assert [request_count(host, "/hop") for host in hosts.values()] == [1, 0]


# ---- 4.5: loops ----


def test_a_gateway_that_finds_itself_in_via_answers_508(mesh: FaultyFederation) -> None:
    """Via contains the cluster id. Other ids and similar strings do not trigger loop
    detection.
    """
    app = mesh.app("c1")
    host = mesh.start_hosts(app, "c1")["c1"]
    for via in ("1.1 c1", "1.0 other, 1.1 c1", "HTTP/1.1 c1 (comment)", "1.1 a,1.1 c1,1.1 b"):
        answer = mesh.request("c1", app, "/loop", fields=[f"Via: {via}"])
        assert answer.status == 508
        assert b"loop_detected" in answer.body
    for via in ("1.1 c2", "1.1 c11", "1.1 xc1", "c1", "1.1 C1", ""):
        assert mesh.request("c1", app, "/no-loop", fields=[f"Via: {via}"]).status == 200
    assert request_count(host, "/loop") == 0


def test_loop_through_host_is_detected(mesh: FaultyFederation) -> None:
    """A loop through a host ends at the first gateway that finds itself in Via."""
    app = mesh.app("c1")

    def send_back_to_gateway(connection: Connection, request: Request) -> None:
        fields = [f"Via: {via.decode()}" for via in request.header_values("via")]
        looped_response = mesh.request("c1", app, "/again", fields=fields)
        connection.reply(str(looped_response.status).encode())

    host = mesh.host("c1", app, per_request(send_back_to_gateway))
    assert mesh.request("c1", app, "/once").body == b"508"
    assert request_count(host, "/again") == 0


# ---- 4.7: hostnames that the receiving cluster does not know ----


def test_forward_with_unknown_hostname_is_routed_by_app_id(mesh: FaultyFederation) -> None:
    """If the receiver does not know the hostname, it routes by the app id in the forward
    token.
    """
    app = mesh.app("c2")
    host = mesh.start_hosts(app, "c2")["c2"]
    with Forwarder(mesh.gateways["c2"].public, "c1", "c2").open() as peer:
        for hostname in ("shop.example", mesh.hostname(app)):
            peer.send(
                peer.token_header(peer.next_token(app), hostname, "/by-app"), hostname, "/by-app"
            )
            assert peer.client.read_response().status == 200
        assert host.upstream.requests[-2].header("host") == "shop.example"
        peer.send(peer.token_header(peer.next_token("nobody's"), "shop.example"), "shop.example")
        answer = peer.client.read_response()
    # It must not be a 404, which could be mistaken for the app's response.
    assert answer.status == 503
    assert answer.header("x-smartgw-answer").startswith("failed=no_upstream; sent=none")


def test_forward_is_never_routed_to_the_gateway_itself(mesh: FaultyFederation) -> None:
    """The app is served even if its hostname is one of the receiving gateway's
    own hostnames.
    """
    app = mesh.app("c2")
    host = mesh.start_hosts(app, "c2")["c2"]
    assert mesh.gateways["c2"].request(GATEWAY_HOSTNAME, "/healthz").status == 200
    with Forwarder(mesh.gateways["c2"].public, "c1", "c2").open() as peer:
        peer.send(
            peer.token_header(peer.next_token(app), GATEWAY_HOSTNAME, "/mine"),
            GATEWAY_HOSTNAME,
            "/mine",
        )
        assert peer.client.read_response().header("x-host-of") == "c2"
    assert request_count(host, "/mine") == 1


def test_app_unknown_to_its_owner_is_served_locally(mesh: FaultyFederation) -> None:
    """An owner that does not know the app is treated as unreachable."""
    app = next(f"late-{n}" for n in range(99) if owner_of(mesh, f"late-{n}") == "c2")
    mesh.start_hosts(app, "c1")
    answer = mesh.request("c1", app, "/r")
    assert (answer.status, answer.header("x-failover-cluster")) == (200, "c1")
    assert mesh.request("c1", app, "/r", "POST").status == 503


def test_reads_that_reached_no_host_do_not_use_retry_budget(mesh: FaultyFederation) -> None:
    """The retry budget only limits duplicated work, so any number of reads that never reached
    a host can fail over.
    """
    app = mesh.app("c2")
    mesh.start_hosts(app, "c1")
    answers = [mesh.request("c1", app, f"/{number}") for number in range(300)]
    assert {(answer.status, answer.header("x-failover-cluster")) for answer in answers} == {
        (200, "c1")
    }


def owner_of(mesh: FaultyFederation, app: str) -> str | None:
    return parse(list_text(*(mesh.entry(member) for member in mesh.urls))).owner(app)


# ---- 4.8: 421 responses from a host's ownership guard ----


def ownership_guard(name: str, owner: str, ids: tuple[str, ...]) -> Any:
    """Simulate an ownership guard with a different directory, which answers every write
    with 421.
    """

    def behavior(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        if request.method in ("GET", "HEAD", "OPTIONS"):
            connection.reply(name.encode(), "200 OK", f"X-Host-Of: {name}")
        else:
            owner_header = f"X-Smartgw-Owner: {owner}; directory={directory_hash(ids)}"
            connection.reply(b"{}", "421 Misdirected Request", owner_header)

    return per_request(behavior)


def test_guard_421_redirects_request_to_owner(mesh: FaultyFederation) -> None:
    """The gateway refreshes its directory and resends the full request to the owner, once."""
    # c1 owns the app when c3 is not listed, and another cluster owns it when all three are.
    app = mesh.app("c2")
    while parse(list_text(mesh.entry("c1"), mesh.entry("c2"))).owner(app) != "c1":
        app = mesh.app("c2")
    rejecting_host = mesh.host("c1", app, ownership_guard("c1", "c2", ("c1", "c2", "c3")))
    owner = mesh.start_hosts(app, "c2")["c2"]
    mesh.update_directory("c3")
    assert mesh.request("c1", app, "/r").header("x-host-of") == "c1"
    threading.Timer(0.2, mesh.write).start()
    answer = mesh.request("c1", app, "/w", "POST", body=b"x" * 60_000)
    assert (answer.status, answer.header("x-host-of")) == (200, "c2")
    assert answer.header("x-failover-cluster") == answer.header("x-smartgw-owner") == ""
    assert [request_count(rejecting_host, "/w"), request_count(owner, "/w")] == [1, 1]
    assert owner.upstream.requests[-1].body == b"x" * 60_000


def test_421_is_followed_when_second_cluster_joins(mesh: FaultyFederation) -> None:
    """The host learns about a newly joined second cluster before its gateway does."""
    app = mesh.app("c2")
    rejecting_host = mesh.host("c1", app, ownership_guard("c1", "c2", ("c1", "c2", "c3")))
    owner = mesh.start_hosts(app, "c2")["c2"]
    mesh.update_directory("c2", "c3")
    threading.Timer(0.2, mesh.write).start()
    answer = mesh.request("c1", app, "/w", "POST", body=b"x")
    assert (answer.status, answer.header("x-host-of")) == (200, "c2")
    assert [request_count(rejecting_host, "/w"), request_count(owner, "/w")] == [1, 1]


def test_no_failover_while_waiting_for_newer_directory(mesh: FaultyFederation) -> None:
    """An attempt timeout that expires during the refresh does not trigger failover."""
    app = mesh.app("c1")

    def respond_after_delay(connection: Connection, request: Request) -> None:
        time.sleep(RESPONSE_TIMEOUT * 0.35)
        connection.reply(
            b"{}", "421 Misdirected Request", f"X-Smartgw-Owner: c2; directory={'0' * 16}"
        )

    mesh.host("c1", app, per_request(respond_after_delay))
    others = mesh.start_hosts(app, "c2", "c3")
    assert mesh.request("c1", app, "/r").status in (503, 504)
    assert [request_count(other, "/r") for other in others.values()] == [0, 0]


def test_a_421_is_followed_within_the_same_deadline(mesh: FaultyFederation) -> None:
    """The owner gets only the time that remains of the original deadline."""
    app = mesh.app("c2")
    while parse(list_text(mesh.entry("c1"), mesh.entry("c2"))).owner(app) != "c1":
        app = mesh.app("c2")

    def respond_after_delay(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        time.sleep(RESPONSE_TIMEOUT * 0.7)
        owner_header = f"X-Smartgw-Owner: c2; directory={directory_hash(('c1', 'c2', 'c3'))}"
        connection.reply(b"{}", "421 Misdirected Request", owner_header)

    def never_respond(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        connection.wait_closed()
        raise EOFError

    mesh.host("c1", app, per_request(respond_after_delay))
    owner = mesh.host("c2", app, per_request(never_respond))
    mesh.update_directory("c3")
    threading.Timer(0.2, mesh.write).start()
    with mesh.finishes_before_timeout(TIMING_TOLERANCE):
        answer = mesh.request("c1", app, "/w", "POST", body=b"x")
    assert answer.status == 504
    assert request_count(owner, "/w") == 1


def test_421_becomes_503_when_owner_is_unchanged(mesh: FaultyFederation) -> None:
    """If the directory still lists this cluster as owner, the result is 503
    without failover.
    """
    app = mesh.app("c1")
    rejecting_host = mesh.host("c1", app, ownership_guard("c1", "c2", ("c2",)))
    other = mesh.start_hosts(app, "c2")["c2"]
    answer = mesh.request("c1", app, "/w", "POST", body=b"x")
    assert answer.status == 503
    assert b"owner_mismatch" in answer.body
    assert answer.header("x-smartgw-owner") == ""
    assert [request_count(rejecting_host, "/w"), request_count(other, "/w")] == [1, 0]


def test_421_becomes_503_when_body_is_not_replayable(mesh: FaultyFederation) -> None:
    """The gateway waits for a newer directory only if the entire body is still buffered."""
    app = mesh.app("c1")
    host = mesh.host("c1", app, ownership_guard("c1", "c2", ("c2",)))
    with ThreadPoolExecutor(1) as thread:
        future = thread.submit(mesh.request, "c1", app, "/small", "POST", body=b"x")
        wait_until(lambda: request_count(host, "/small"))
        answer = mesh.request("c1", app, "/w", "POST", body=b"x" * 200_000)
        assert not future.done()
    assert answer.status == future.result().status == 503


def test_421_for_forwarded_request_becomes_503(mesh: FaultyFederation) -> None:
    """The 421 does not cause a second hop."""
    app = mesh.app("c2")
    rejecting_host = mesh.host("c2", app, ownership_guard("c2", "c3", ("c3",)))
    others = mesh.start_hosts(app, "c1", "c3")
    answer = mesh.request("c1", app, "/w", "POST", body=b"x")
    assert answer.status == 503
    assert b"owner_mismatch" in answer.body
    assert [request_count(host, "/w") for host in (rejecting_host, *others.values())] == [1, 0, 0]


@pytest.mark.parametrize("header", ["X-Other: 1", "X-Smartgw-Owner: unknown"])
def test_421_from_app_is_passed_through(mesh: FaultyFederation, header: str) -> None:
    """Only a 421 with a valid owner header is attributed to the guard."""
    app = mesh.app("c1")
    mesh.host("c1", app, respond_as("c1", "421 Misdirected Request", header))
    answer = mesh.request("c1", app, "/w", "POST")
    assert (answer.status, answer.body) == (421, b"c1")


# ---- 5.4: spoofed gateway headers ----


def test_cluster_headers_cannot_be_spoofed(mesh: FaultyFederation) -> None:
    """Gateway headers set by an app or a client are removed."""
    app = mesh.app("c2")
    spoofed_headers = (
        "X-Failover-Cluster: evil",
        "X-Smartgw-Answer: failed=no_upstream; sent=none",
    )
    host = mesh.host("c2", app, respond_as("c2", "200 OK", *spoofed_headers))
    answer = mesh.request("c1", app, "/r", fields=spoofed_headers)
    assert (answer.status, answer.header("x-host-of")) == (200, "c2")
    assert answer.header("x-failover-cluster") == answer.header("x-smartgw-answer") == ""
    request = host.upstream.requests[-1]
    assert request.header("x-failover-cluster") == request.header("x-smartgw-answer") == ""


# ---- 5.6: which requests can be retried ----


@pytest.mark.parametrize("framing", ["length", "chunked"])
def test_read_with_buffered_body_fails_over_intact(mesh: FaultyFederation, framing: str) -> None:
    """A body of up to 64 KiB is still fully buffered."""
    app = mesh.app("c1")
    body = bytes(range(256)) * 250

    def broken(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        connection.reset()
        raise EOFError

    local_host = mesh.host("c1", app, per_request(broken))
    first = peers_of(mesh, app)[0]
    remote_host = mesh.start_hosts(app, first)[first]
    hostname = mesh.hostname(app)
    with mesh.gateways["c1"].downstream() as client:
        if framing == "length":
            head = f"GET /b HTTP/1.1\r\nHost: {hostname}\r\nContent-Length: {len(body)}\r\n\r\n"
            client.send(head.encode(), body)
        else:
            head = f"GET /b HTTP/1.1\r\nHost: {hostname}\r\nTransfer-Encoding: chunked\r\n"
            client.send(head.encode(), b"Trailer: X-T\r\n\r\n")
            for start in range(0, len(body), 1_000):
                part = body[start : start + 1_000]
                client.send(b"%x\r\n%b\r\n" % (len(part), part))
            client.send(b"0\r\nX-T: 1\r\n\r\n")
        answer = client.read_response()
    assert (answer.status, answer.header("x-failover-cluster")) == (200, first)
    assert request_count(local_host, "/b") == 1
    assert remote_host.upstream.requests[-1].body == body
    if framing == "chunked":
        assert remote_host.upstream.requests[-1].trailers == [(b"X-T", b"1")]


def test_read_with_unbuffered_body_is_not_retried(mesh: FaultyFederation) -> None:
    """With a body over 64 KiB, the first failure is returned."""
    app = mesh.app("c1")

    def broken(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        connection.reset()
        raise EOFError

    mesh.host("c1", app, per_request(broken))
    others = mesh.start_hosts(app, "c2", "c3")
    assert mesh.request("c1", app, "/b", body=b"x" * 100_000).status == 502
    assert [request_count(other, "/b") for other in others.values()] == [0, 0]


@pytest.mark.parametrize("outcome", ["hang", "reset"])
def test_read_with_incomplete_body_is_not_retried(mesh: FaultyFederation, outcome: str) -> None:
    """R22 through peers: a timeout or host failure in the middle of a chunked GET body results in
    504 or 502, without a second attempt.
    """
    app = mesh.app("c1")

    def script(connection: Connection, request: Request) -> None:
        connection.chunk()
        if outcome == "hang":
            connection.wait_closed()
        connection.reset()
        raise EOFError

    mesh.host("c1", app, per_request(script))
    others = mesh.start_hosts(app, "c2", "c3")
    hostname = mesh.hostname(app)
    started = time.monotonic()
    with mesh.finishes_before_timeout(TIMING_TOLERANCE), mesh.gateways["c1"].downstream() as client:
        head = f"GET /b HTTP/1.1\r\nHost: {hostname}\r\nTransfer-Encoding: chunked\r\n\r\n"
        client.send(head.encode(), b"5\r\nhello\r\n")
        answer = client.read_response()
    assert answer.status == (504 if outcome == "hang" else 502)
    if outcome == "hang":
        # No failover was possible, so the attempt was given the full deadline.
        assert time.monotonic() - started > RESPONSE_TIMEOUT - 0.1
    assert [request_count(other, "/b") for other in others.values()] == [0, 0]


def test_no_retry_after_interim_response(mesh: FaultyFederation) -> None:
    """Nothing is retried after the first response byte."""
    app = mesh.app("c1")
    started = threading.Event()

    def hints(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 102 Processing\r\nLink: </a.css>\r\n\r\n")
        assert started.wait(WAIT_TIMEOUT)
        connection.reset()
        raise EOFError

    mesh.host("c1", app, per_request(hints))
    others = mesh.start_hosts(app, "c2", "c3")
    answer = mesh.request("c1", app, "/r", response_started=started)
    assert (answer.status, [member.status for member in answer.interim]) == (502, [102])
    assert [request_count(other, "/r") for other in others.values()] == [0, 0]


def test_no_retry_after_response_has_started(mesh: FaultyFederation) -> None:
    """The client sees the truncated response."""
    app = mesh.app("c2")
    started = threading.Event()

    def truncate_response(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nhalf")
        assert started.wait(WAIT_TIMEOUT)
        connection.reset()
        raise EOFError

    mesh.host("c2", app, per_request(truncate_response))
    others = mesh.start_hosts(app, "c1", "c3")
    answer = mesh.request("c1", app, "/r", response_started=started)
    assert (answer.status, answer.complete) == (200, False)
    assert [request_count(other, "/r") for other in others.values()] == [0, 0]


def test_websocket_does_not_fail_over(mesh: FaultyFederation) -> None:
    """An upgrade can carry writes, so only the owner may get it."""
    app = mesh.app("c2")

    def upgraded(connection: Connection) -> None:
        accept_websocket(connection, connection.head(), extra=b"\x81\x02hi")
        time.sleep(0.2)

    local_host = mesh.host("c1", app, upgraded)
    remote_host = mesh.host("c2", app, upgraded)
    mesh.relays["c2"].set("refuse")
    with mesh.gateways["c1"].downstream() as client:
        client.send(HANDSHAKE.format(hostname=mesh.hostname(app)).encode())
        answer = client.read_response()
        assert (answer.status, answer.header("x-failover-cluster")) == (502, "")
    assert [request_count(local_host, "/ws"), request_count(remote_host, "/ws")] == [0, 0]


# ---- R23, R60: timing as seen by the client ----


@pytest.mark.parametrize("mode", ["mute", "hang"])
def test_write_deadline_runs_from_last_body_byte(mesh: FaultyFederation, mode: str) -> None:
    """The deadline runs from the last body bytes received, and failures do not restart it."""
    app = mesh.app("c2")
    mesh.start_hosts(app)
    mesh.request("c1", app, "/warm", "POST")
    mesh.relays["c2"].set(mode)
    with mesh.gateways["c1"].downstream() as client:
        head = f"POST /w HTTP/1.1\r\nHost: {mesh.hostname(app)}\r\nContent-Length: 6\r\n\r\n"
        client.send(head.encode(), b"abc")
        time.sleep(0.3)
        with mesh.finishes_before_timeout(TIMING_TOLERANCE):
            client.send(b"def")
            assert client.read_response().status == 504


def test_drained_host_gets_no_requests_that_started_earlier(mesh: FaultyFederation) -> None:
    """A read that falls back to the local instance after waiting for the owner uses the
    current routing table, not the table from when the request arrived.
    """
    app = mesh.app("c2")
    host = mesh.host("c1", app)
    mesh.relays["c2"].set("hang")
    with mesh.gateways["c1"].downstream() as client:
        client.send(f"GET /r HTTP/1.1\r\nHost: {mesh.hostname(app)}\r\n\r\n".encode())
        wait_until(lambda: mesh.metric("c1", "smartgw_requests_in_flight") == 1)
        drained = mesh.gateways["c1"].internal("/api/v3/drain", "POST", {"host": host.host_id})
        assert drained[0] == 200
        mesh.relays["c2"].set("reset")
        assert client.read_response().status in (502, 503)
    assert request_count(host, "/r") == 0


def test_hosts_whose_syn_is_dropped_leave_time_for_peers(mesh: FaultyFederation) -> None:
    """R23 through peers: with three unresponsive hosts, the request still meets the deadline."""
    from tests.support.apps.upstreams import blackhole

    app = mesh.app("c1")
    sockets = [sock for _ in range(3) for sock in blackhole(mesh.host("c1", app).upstream)]
    first = peers_of(mesh, app)[0]
    mesh.start_hosts(app, first)
    with mesh.finishes_before_timeout(0):
        answer = mesh.request("c1", app, "/r")
    assert (answer.status, answer.header("x-failover-cluster")) == (200, first)
    for sock in sockets:
        sock.close()


def test_expired_deadline_is_504_regardless_of_earlier_failures(mesh: FaultyFederation) -> None:
    """An expired deadline results in 504, even if the first failure had another status."""

    def never_respond(connection: Connection, request: Request) -> None:
        connection.wait_closed()

    app = mesh.app("c1")
    mesh.host("c1", app).upstream.kill()
    for peer in ("c2", "c3"):
        mesh.host(peer, app, per_request(never_respond))
    answers: list[tuple[float, float, int]] = []

    def send() -> None:
        started = time.monotonic()
        status = mesh.request("c1", app, "/late").status
        answers.append((started, time.monotonic(), status))

    threads = [threading.Thread(target=send) for _ in range(8)]
    for thread in threads:
        thread.start()
        time.sleep(0.0137)
    for thread in threads:
        thread.join()
    # A request that starts after others have already timed out fails immediately.
    first_timeout_at = min(ended for _, ended, _ in answers) - RESPONSE_TIMEOUT / 2
    statuses = [status for started, _, status in answers if started < first_timeout_at]
    assert statuses
    assert set(statuses) == {504}


def test_unresponsive_peer_opens_circuit_breaker(mesh: FaultyFederation) -> None:
    """R60: attempts are bounded, the circuit breaker opens, and requests do not pile up."""
    app = mesh.app("c2")
    mesh.start_hosts(app)
    mesh.relays["c2"].set("hang")

    def send(target: str, method: str, count: int) -> Counter[tuple[int, int]]:
        """Send `count` concurrent requests and count them by status and number of attempts."""
        with ThreadPoolExecutor(count) as threads:
            futures = [
                threads.submit(mesh.request, "c1", app, target, method) for _ in range(count)
            ]
        assert all(member.result().status for member in futures)
        lines = wait_for_log_entries(mesh.folder / "c1.log", count, uri=target)
        assert len(lines) == count
        return Counter((line["status"], line["attempts"]) for line in lines)

    assert send("/first", "GET", 20).keys() <= {(200, 2), (200, 1)}
    assert mesh.metric("c1", "smartgw_peer_circuit_opens_total") >= 1
    # While the circuit is open, one request at a time probes the peer and the others do not wait.
    assert send("/second", "GET", 20)[200, 1] >= 15
    # Writes also fail fast, except for a few that try the peer because they cannot fail over.
    assert send("/write", "POST", 40)[502, 0] >= 25
    wait_until(
        lambda: mesh.metric("c1", "smartgw_requests_in_flight") == 0, description="nothing pending"
    )


def test_client_disconnect_cancels_forwarded_request(mesh: FaultyFederation) -> None:
    """The request is also canceled at the peer, and this does not open the peer's circuit."""
    app = mesh.app("c2")
    ended = threading.Event()

    def wait(connection: Connection, request: Request) -> None:
        if connection.wait_closed():
            ended.set()
        raise EOFError

    mesh.host("c2", app, per_request(wait))
    mesh.start_hosts(app, "c1")
    with mesh.gateways["c1"].downstream() as client:
        client.send(f"GET /gone HTTP/1.1\r\nHost: {mesh.hostname(app)}\r\n\r\n".encode())
        time.sleep(0.3)
    assert ended.wait(WAIT_TIMEOUT)


def test_access_log_shows_serving_cluster(mesh: FaultyFederation) -> None:
    """The log shows which cluster responded, why it was chosen, the number of attempts and
    the forwarding cluster.
    """
    app = mesh.app("c2")
    mesh.start_hosts(app)
    mesh.request("c1", app, "/log/owner")
    line = log_entry(mesh, "c1", "/log/owner")
    assert (line["cluster"], line["forward_reason"], line["attempts"]) == ("c2", "affinity", 1)
    assert (line["host_id"], line["from_cluster"]) == (None, None)
    line = log_entry(mesh, "c2", "/log/owner")
    assert (line["cluster"], line["forward_reason"], line["from_cluster"]) == ("c2", None, "c1")
    assert line["client_ip"] == "127.0.0.1"
    assert line["host_id"] is not None
    mesh.relays["c2"].set("refuse")
    mesh.request("c1", app, "/log/local")
    line = log_entry(mesh, "c1", "/log/local")
    assert (line["cluster"], line["forward_reason"], line["attempts"]) == ("c1", None, 2)
    mesh.request("c1", app, "/log/write", "POST")
    line = log_entry(mesh, "c1", "/log/write")
    assert (line["cluster"], line["reason"]) == (None, "peer_unreachable")


def test_forwarded_response_has_serving_clusters_rate_limit(mesh: FaultyFederation) -> None:
    """Both clusters charge a forwarded request to the original caller, and the response
    has only the serving cluster's rate limit headers.
    """
    app = mesh.app("c2")
    mesh.start_hosts(app)
    remaining = [
        int(mesh.request(entry_cluster, app).header("x-ratelimit-remaining"))
        for entry_cluster in ("c2", "c1", "c2")
    ]
    assert remaining == [999_999, 999_998, 999_997]
    assert len(mesh.request("c1", app).header_values("ratelimit")) == 1
