"""Forwarding between clusters: cases that the failover table does not cover (contract 4.2 to 4.8
and 5).
"""

from __future__ import annotations

import json
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from smartgw.routing.clusters.failover import Failover
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw_hosts.ownership.clusters import epoch, parse
from tests.support import federation
from tests.support.faulty_networks import DEADLINE, TIMEOUTS, Wired, answering_as, arrived
from tests.support.gateway import wait_until
from tests.support.policy_gateway import PolicyGateway
from tests.support.raw_peer import Forwarder, list_text, write_list
from tests.support.servers import PATIENCE
from tests.support.upstreams import HANDSHAKE, Connection, Request, accept, each

# Tolerance for a late timeout. It is small enough to detect a request that waits for two deadlines.
LATER = 0.5 * DEADLINE
OWN = "gateway.example"
SETTINGS: dict[str, Any] = {
    "hostnames": [OWN],
    "timeouts": {"response_headers": DEADLINE},
    "upstream": TIMEOUTS,
    "rate_limits": {"requests": 1_000_000},
}
OFF = {"app-suspended": {"state": "suspended"}, "app-retired": {"state": "retired"}}


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Wired]:
    folder = tmp_path_factory.mktemp("forwards")
    log = {one: {"log": {"access": str(folder / f"{one}.log")}} for one in ("c1", "c2", "c3")}
    with Wired(folder, settings={**SETTINGS, **log}) as made:
        yield made


@pytest.fixture
def three(made: Wired) -> Iterator[Wired]:
    yield made
    made.follow()
    made.heal()


def peers_of(three: Wired, app: str) -> list[str]:
    """Return the peers of c1 in the order in which c1 tries them for the app."""
    clusters = parse(list_text(*(three.entry(one) for one in three.urls)))
    return list(Failover().order(ClusterView(Mode.FRESH, "c1", clusters), app))


def logged(three: Wired, cluster: str, target: str) -> dict[str, Any]:
    """Return the cluster's access log entry for a request target."""
    file = three.folder / f"{cluster}.log"
    wait_until(lambda: f'"uri":"{target}"' in file.read_text(), description=f"{target} logged")
    lines = [json.loads(line) for line in file.read_text().splitlines()]
    return next(line for line in reversed(lines) if line["uri"] == target)


# ---- 3.4: disabled apps ----


@pytest.fixture(scope="module")
def policed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Wired]:
    """Three clusters, of which only c2 has two apps disabled."""

    def gateway(cluster: Any, changes: Any) -> PolicyGateway:
        return PolicyGateway(cluster, OFF if cluster.cluster_id == "c2" else {}, changes)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(federation, "Gateway", gateway)
        made = Wired(tmp_path_factory.mktemp("policed"), ("c1", "c2"), settings=SETTINGS)
    with made:
        yield made


@pytest.mark.parametrize("method", ["GET", "POST"])
@pytest.mark.parametrize("state", ["suspended", "retired"])
def test_an_app_that_is_switched_off_is_asked_of_nobody(
    policed: Wired, state: str, method: str
) -> None:
    """3.4, 4.7, 5: both direct and forwarded requests get a 503 with the reason,
    without failover.
    """
    app = f"app-{state}"
    here = policed.hosts_of(app, "c1")["c1"]
    there = policed.hosts_of(app, "c2")["c2"]
    owner = parse(list_text(*(policed.entry(one) for one in policed.urls))).owner(app)
    for at in ("c2", "c1") if owner == "c2" else ("c2",):
        answer = policed.ask(at, app, "/off", method)
        assert answer.status == 503
        assert f'"reason": "app_{state}"'.encode() in answer.body
        assert answer.header("x-failover-cluster") == answer.header("x-smartgw-answer") == ""
    assert arrived(here, "/off") == arrived(there, "/off") == 0


@pytest.mark.parametrize("state", ["suspended", "retired"])
def test_switched_off_is_told_apart_from_failed(policed: Wired, state: str) -> None:
    """4.7: suspended and retired apps each have their own tag."""
    app = f"app-{state}"
    policed.hosts_of(app, "c2")
    with Forwarder(policed.gateways["c2"].public, "c1", "c2").open() as peer:
        value = peer.sealed(peer.mark(app), policed.hostname(app))
        peer.send(value, policed.hostname(app))
        told = peer.client.read_response().header("x-smartgw-answer")
    assert told.startswith(f"failed=app_{state}; sent=none")


# ---- 4.2, 4.4: no remote owner ----


def test_affinity_is_the_directorys_to_switch(three: Wired) -> None:
    """4.2: without affinity, each cluster serves its own requests and uses peers only
    for failover.
    """
    app = three.app("c2")
    three.hosts_of(app)
    write_list(three.file, *(three.entry(one) for one in three.urls), affinity=False)
    wait_until(lambda: three.ask("c1", app).header("x-host-of") == "c1", description="affinity off")
    assert three.ask("c1", app).header("x-failover-cluster") == ""
    three.host("c1", three.app("c1"))


def test_failover_is_the_directorys_to_switch(three: Wired) -> None:
    """4.2: without failover, the first failure is returned."""
    app = three.app("c2")
    three.hosts_of(app)
    write_list(three.file, *(three.entry(one) for one in three.urls), failover=False)
    wait_until(
        lambda: not three.followed(three.gateways["c1"])["failover"], description="failover off"
    )
    three.wires["c2"].set("refuse")
    assert three.ask("c1", app).status == 502


def test_without_clusters_every_app_is_served_here(three: Wired) -> None:
    """4.4: with a valid but empty directory, the owner is unknown and the local instance
    is used.
    """
    app = three.app("c2")
    three.hosts_of(app)
    write_list(three.file)

    def is_served_here() -> bool:
        # Another gateway may load the directory first. In that case c1's forward fails and c1 falls
        # back to its local instance.
        answer = three.ask("c1", app)
        return (answer.header("x-host-of"), answer.header("x-failover-cluster")) == ("c1", "")

    wait_until(is_served_here, description="no owner")
    answer = three.ask("c1", app, "/w", "POST")
    assert (answer.status, answer.header("x-host-of")) == (200, "c1")


def test_a_cluster_that_is_not_listed_writes_nothing(three: Wired) -> None:
    """4.1, 4.5: it owns no apps and peers reject its forwards, but it serves reads from
    its hosts.
    """
    app = three.app("c1")
    hosts = three.hosts_of(app)
    assert three.ask("c3", app).status == 200  # opens a peer connection
    three.follow("c3")
    answer = three.ask("c3", app, "/r")
    assert (answer.status, answer.header("x-failover-cluster")) == (200, "c3")
    answer = three.ask("c3", app, "/w", "POST")
    assert (answer.status, answer.header("x-smartgw-request-sent")) == (502, "none")
    assert [arrived(host, "/w") for host in hosts.values()] == [0, 0, 0]


def test_the_gateways_own_hostnames_are_forwarded_nowhere(three: Wired) -> None:
    """3.1: each gateway answers requests for its own hostnames, in every cluster."""
    answer = three.gateways["c1"].request("127.0.0.1", "/api/v3/discovery/clusters")
    assert answer.header("x-failover-cluster") == ""
    assert three.gateways["c1"].request("nobody.example").status == 404


# ---- 4.6, 5.3: clusters with different directories ----


@pytest.fixture(scope="module")
def disagreeing(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Wired]:
    """Clusters in which c2 uses a separate directory that does not list c2."""
    folder = tmp_path_factory.mktemp("views")
    other = folder / "other.json"
    write_list(other)
    settings = {**SETTINGS, "c2": {"peers": {"file": str(other)}}}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Wired, "follow", lambda _: None)
        patch.setattr(Wired, "hosts_of", lambda *_: {})
        made = Wired(folder, settings=settings)
    with made:
        made.write()
        write_list(other, made.entry("c1"), made.entry("c3"))
        for one, clusters in {"c1": 3, "c2": 2, "c3": 3}.items():
            wait_until(
                lambda one=one, clusters=clusters: (  # type: ignore[misc]
                    len(made.followed(made.gateways[one])["clusters"]) == clusters
                ),
                description="the lists in force",
            )
        yield made


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_a_forward_goes_one_hop_whatever_its_receiver_thinks(
    disagreeing: Wired, method: str
) -> None:
    """4.6, 5.3: the receiver serves the request despite an epoch mismatch, and both sides
    count it.
    """
    app = disagreeing.app("c2")
    hosts = disagreeing.hosts_of(app)
    name = "smartgw_directory_epoch_mismatches_total"
    before = [disagreeing.metric(one, name) for one in ("c1", "c2")]
    answer = disagreeing.ask("c1", app, "/hop", method)
    assert (answer.status, answer.header("x-host-of")) == (200, "c2")
    assert answer.header("x-smartgw-answer") == answer.header("x-failover-cluster") == ""
    assert [arrived(host, "/hop") for host in hosts.values()] == [0, 1, 0]
    assert hosts["c2"].upstream.requests[-1].all("via") == [b"1.1 c1", b"1.1 c2"]
    after = [disagreeing.metric(one, name) for one in ("c1", "c2")]
    assert [b - a for a, b in zip(before, after, strict=True)] == [1, 1]


def test_a_forward_that_cannot_be_served_is_refused_and_not_sent_on(disagreeing: Wired) -> None:
    """5.3: a request with a forward token is served locally or rejected, never forwarded again."""
    app = disagreeing.app("c2")
    hosts = disagreeing.hosts_of(app, "c1", "c3")
    disagreeing.host("c2", app).upstream.kill()
    answer = disagreeing.ask("c1", app, "/hop")
    assert answer.header("x-host-of") == "c1"
    assert [arrived(host, "/hop") for host in hosts.values()] == [1, 0]


# ---- 4.5: loops ----


def test_a_gateway_that_finds_itself_in_via_answers_508(three: Wired) -> None:
    """4.5: Via contains the cluster id. Other ids and similar strings do not trigger loop
    detection.
    """
    app = three.app("c1")
    host = three.hosts_of(app, "c1")["c1"]
    for via in ("1.1 c1", "1.0 other, 1.1 c1", "HTTP/1.1 c1 (comment)", "1.1 a,1.1 c1,1.1 b"):
        answer = three.ask("c1", app, "/loop", fields=[f"Via: {via}"])
        assert answer.status == 508
        assert b"loop_detected" in answer.body
    for via in ("1.1 c2", "1.1 c11", "1.1 xc1", "c1", "1.1 C1", ""):
        assert three.ask("c1", app, "/no-loop", fields=[f"Via: {via}"]).status == 200
    assert arrived(host, "/loop") == 0


def test_a_host_that_sends_requests_back_makes_no_loop(three: Wired) -> None:
    """4.5: a loop through a host ends at the first gateway that finds itself in Via."""
    app = three.app("c1")

    def back(connection: Connection, request: Request) -> None:
        fields = [f"Via: {via.decode()}" for via in request.all("via")]
        again = three.ask("c1", app, "/again", fields=fields)
        connection.reply(str(again.status).encode())

    host = three.host("c1", app, each(back))
    assert three.ask("c1", app, "/once").body == b"508"
    assert arrived(host, "/again") == 0


# ---- 4.7: hostnames that the receiving cluster does not know ----


def test_a_forwards_hostname_is_resolved_by_its_app(three: Wired) -> None:
    """4.7: if the receiver does not know the hostname, it routes by the app id in the forward
    token.
    """
    app = three.app("c2")
    host = three.hosts_of(app, "c2")["c2"]
    with Forwarder(three.gateways["c2"].public, "c1", "c2").open() as peer:
        for hostname in ("shop.example", three.hostname(app)):
            peer.send(peer.sealed(peer.mark(app), hostname, "/by-app"), hostname, "/by-app")
            assert peer.client.read_response().status == 200
        assert host.upstream.requests[-2].one("host") == "shop.example"
        peer.send(peer.sealed(peer.mark("nobody's"), "shop.example"), "shop.example")
        answer = peer.client.read_response()
    # It must not be a 404, which could be mistaken for the app's response.
    assert answer.status == 503
    assert answer.header("x-smartgw-answer").startswith("failed=no_upstream; sent=none")


def test_a_forward_is_never_for_the_gateway_itself(three: Wired) -> None:
    """4.7: the app is served even if its hostname is one of the receiving gateway's
    own hostnames.
    """
    app = three.app("c2")
    host = three.hosts_of(app, "c2")["c2"]
    assert three.gateways["c2"].request(OWN, "/healthz").status == 200
    with Forwarder(three.gateways["c2"].public, "c1", "c2").open() as peer:
        peer.send(peer.sealed(peer.mark(app), OWN, "/mine"), OWN, "/mine")
        assert peer.client.read_response().header("x-host-of") == "c2"
    assert arrived(host, "/mine") == 1


def test_an_app_that_its_owner_does_not_know_is_served_here(three: Wired) -> None:
    """4.7: the sender treats this failure like an unreachable owner."""
    app = next(f"late-{n}" for n in range(99) if owner_of(three, f"late-{n}") == "c2")
    three.hosts_of(app, "c1")
    answer = three.ask("c1", app, "/r")
    assert (answer.status, answer.header("x-failover-cluster")) == (200, "c1")
    assert three.ask("c1", app, "/r", "POST").status == 503


def test_reads_that_no_host_of_the_owner_had_are_no_retries(three: Wired) -> None:
    """5.2: the retry budget only limits duplicated work, so any number of reads that never reached
    a host can fail over.
    """
    app = three.app("c2")
    three.hosts_of(app, "c1")
    answers = [three.ask("c1", app, f"/{number}") for number in range(300)]
    assert {(answer.status, answer.header("x-failover-cluster")) for answer in answers} == {
        (200, "c1")
    }


def owner_of(three: Wired, app: str) -> str | None:
    return parse(list_text(*(three.entry(one) for one in three.urls))).owner(app)


# ---- 4.8: 421 responses from a host's ownership guard ----


def guarding(name: str, owner: str, ids: tuple[str, ...]) -> Any:
    """Simulate an ownership guard with a different directory, which answers every write
    with 421.
    """

    def behavior(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        if request.method in ("GET", "HEAD", "OPTIONS"):
            connection.reply(name.encode(), "200 OK", f"X-Host-Of: {name}")
        else:
            marked = f"X-Smartgw-Owner: {owner}; epoch={epoch(ids)}"
            connection.reply(b"{}", "421 Misdirected Request", marked)

    return each(behavior)


def test_a_421_of_a_guard_is_followed_to_the_owner(three: Wired) -> None:
    """4.8: the gateway refreshes its directory and resends the full request to the owner, once."""
    # c1 owns the app when c3 is not listed, and another cluster owns it when all three are.
    app = three.app("c2")
    while parse(list_text(three.entry("c1"), three.entry("c2"))).owner(app) != "c1":
        app = three.app("c2")
    refusing = three.host("c1", app, guarding("c1", "c2", ("c1", "c2", "c3")))
    owner = three.hosts_of(app, "c2")["c2"]
    three.follow("c3")
    assert three.ask("c1", app, "/r").header("x-host-of") == "c1"
    threading.Timer(0.2, three.write).start()
    answer = three.ask("c1", app, "/w", "POST", body=b"x" * 60_000)
    assert (answer.status, answer.header("x-host-of")) == (200, "c2")
    assert answer.header("x-failover-cluster") == answer.header("x-smartgw-owner") == ""
    assert [arrived(refusing, "/w"), arrived(owner, "/w")] == [1, 1]
    assert owner.upstream.requests[-1].body == b"x" * 60_000


def test_a_421_is_followed_by_a_cluster_that_was_alone(three: Wired) -> None:
    """4.8: the host learns about a newly joined second cluster before its gateway does."""
    app = three.app("c2")
    refusing = three.host("c1", app, guarding("c1", "c2", ("c1", "c2", "c3")))
    owner = three.hosts_of(app, "c2")["c2"]
    three.follow("c2", "c3")
    threading.Timer(0.2, three.write).start()
    answer = three.ask("c1", app, "/w", "POST", body=b"x")
    assert (answer.status, answer.header("x-host-of")) == (200, "c2")
    assert [arrived(refusing, "/w"), arrived(owner, "/w")] == [1, 1]


def test_nobody_else_is_asked_while_a_newer_list_is_awaited(three: Wired) -> None:
    """4.8, 5.1: an attempt timeout that expires during the refresh does not trigger failover."""
    app = three.app("c1")

    def late(connection: Connection, request: Request) -> None:
        time.sleep(DEADLINE * 0.35)
        connection.reply(b"{}", "421 Misdirected Request", f"X-Smartgw-Owner: c2; epoch={'0' * 16}")

    three.host("c1", app, each(late))
    others = three.hosts_of(app, "c2", "c3")
    assert three.ask("c1", app, "/r").status in (503, 504)
    assert [arrived(other, "/r") for other in others.values()] == [0, 0]


def test_a_421_is_followed_within_the_same_deadline(three: Wired) -> None:
    """4.8, 5.1: the owner gets only the time that remains of the original deadline."""
    app = three.app("c2")
    while parse(list_text(three.entry("c1"), three.entry("c2"))).owner(app) != "c1":
        app = three.app("c2")

    def late(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        time.sleep(DEADLINE * 0.7)
        marked = f"X-Smartgw-Owner: c2; epoch={epoch(('c1', 'c2', 'c3'))}"
        connection.reply(b"{}", "421 Misdirected Request", marked)

    def silent(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        connection.ended()
        raise EOFError

    three.host("c1", app, each(late))
    owner = three.host("c2", app, each(silent))
    three.follow("c3")
    threading.Timer(0.2, three.write).start()
    with three.sooner(LATER):
        answer = three.ask("c1", app, "/w", "POST", body=b"x")
    assert answer.status == 504
    assert arrived(owner, "/w") == 1


def test_a_421_that_nothing_follows_from_is_503(three: Wired) -> None:
    """4.8: if the directory still lists this cluster as owner, the result is 503
    without failover.
    """
    app = three.app("c1")
    refusing = three.host("c1", app, guarding("c1", "c2", ("c2",)))
    other = three.hosts_of(app, "c2")["c2"]
    answer = three.ask("c1", app, "/w", "POST", body=b"x")
    assert answer.status == 503
    assert b"owner_mismatch" in answer.body
    assert answer.header("x-smartgw-owner") == ""
    assert [arrived(refusing, "/w"), arrived(other, "/w")] == [1, 0]


def test_a_421_for_a_body_that_is_gone_is_503(three: Wired) -> None:
    """4.8: the gateway waits for a newer directory only if the entire body is still buffered."""
    app = three.app("c1")
    host = three.host("c1", app, guarding("c1", "c2", ("c2",)))
    with ThreadPoolExecutor(1) as thread:
        waiting = thread.submit(three.ask, "c1", app, "/small", "POST", body=b"x")
        wait_until(lambda: arrived(host, "/small"))
        answer = three.ask("c1", app, "/w", "POST", body=b"x" * 200_000)
        assert not waiting.done()
    assert answer.status == waiting.result().status == 503


def test_a_forward_that_meets_421_is_503(three: Wired) -> None:
    """4.8: the 421 does not cause a second hop."""
    app = three.app("c2")
    refusing = three.host("c2", app, guarding("c2", "c3", ("c3",)))
    others = three.hosts_of(app, "c1", "c3")
    answer = three.ask("c1", app, "/w", "POST", body=b"x")
    assert answer.status == 503
    assert b"owner_mismatch" in answer.body
    assert [arrived(host, "/w") for host in (refusing, *others.values())] == [1, 0, 0]


@pytest.mark.parametrize("field", ["X-Other: 1", "X-Smartgw-Owner: unknown"])
def test_an_apps_own_421_is_its_answer(three: Wired, field: str) -> None:
    """4.8: only a 421 with a valid owner header is attributed to the guard."""
    app = three.app("c1")
    three.host("c1", app, answering_as("c1", "421 Misdirected Request", field))
    answer = three.ask("c1", app, "/w", "POST")
    assert (answer.status, answer.body) == (421, b"c1")


# ---- 5.4: spoofed gateway headers ----


def test_nobody_else_names_the_cluster(three: Wired) -> None:
    """5.4, 3.5: gateway headers set by an app or a client are removed."""
    app = three.app("c2")
    ours = ("X-Failover-Cluster: evil", "X-Smartgw-Answer: failed=no_upstream; sent=none")
    host = three.host("c2", app, answering_as("c2", "200 OK", *ours))
    answer = three.ask("c1", app, "/r", fields=ours)
    assert (answer.status, answer.header("x-host-of")) == (200, "c2")
    assert answer.header("x-failover-cluster") == answer.header("x-smartgw-answer") == ""
    request = host.upstream.requests[-1]
    assert request.one("x-failover-cluster") == request.one("x-smartgw-answer") == ""


# ---- 5.6: which requests can be retried ----


@pytest.mark.parametrize("framing", ["length", "chunked"])
def test_a_read_with_a_body_in_memory_fails_over_whole(three: Wired, framing: str) -> None:
    """5.6: a body of up to 64 KiB is still fully buffered."""
    app = three.app("c1")
    body = bytes(range(256)) * 250

    def broken(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        connection.reset()
        raise EOFError

    here = three.host("c1", app, each(broken))
    first = peers_of(three, app)[0]
    there = three.hosts_of(app, first)[first]
    hostname = three.hostname(app)
    with three.gateways["c1"].downstream() as client:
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
    assert arrived(here, "/b") == 1
    assert there.upstream.requests[-1].body == body
    if framing == "chunked":
        assert there.upstream.requests[-1].trailers == [(b"X-T", b"1")]


def test_a_read_whose_body_was_let_go_is_not_sent_again(three: Wired) -> None:
    """5.6: with a body over 64 KiB, the first failure is returned."""
    app = three.app("c1")

    def broken(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        connection.reset()
        raise EOFError

    three.host("c1", app, each(broken))
    others = three.hosts_of(app, "c2", "c3")
    assert three.ask("c1", app, "/b", body=b"x" * 100_000).status == 502
    assert [arrived(other, "/b") for other in others.values()] == [0, 0]


@pytest.mark.parametrize("then", ["hang", "reset"])
def test_a_read_in_the_middle_of_its_body_is_not_sent_again(three: Wired, then: str) -> None:
    """R22 through peers: a timeout or host failure in the middle of a chunked GET body results in
    504 or 502, without a second attempt.
    """
    app = three.app("c1")

    def script(connection: Connection, request: Request) -> None:
        connection.chunk()
        if then == "hang":
            connection.ended()
        connection.reset()
        raise EOFError

    three.host("c1", app, each(script))
    others = three.hosts_of(app, "c2", "c3")
    hostname = three.hostname(app)
    begun = time.monotonic()
    with three.sooner(LATER), three.gateways["c1"].downstream() as client:
        head = f"GET /b HTTP/1.1\r\nHost: {hostname}\r\nTransfer-Encoding: chunked\r\n\r\n"
        client.send(head.encode(), b"5\r\nhello\r\n")
        answer = client.read_response()
    assert answer.status == (504 if then == "hang" else 502)
    if then == "hang":
        # No failover was possible, so the attempt was given the full deadline.
        assert time.monotonic() - begun > DEADLINE - 0.1
    assert [arrived(other, "/b") for other in others.values()] == [0, 0]


def test_nothing_is_sent_again_after_an_interim_answer(three: Wired) -> None:
    """5.6: nothing is retried after the first response byte."""
    app = three.app("c1")
    begun = threading.Event()

    def hints(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 102 Processing\r\nLink: </a.css>\r\n\r\n")
        assert begun.wait(PATIENCE)
        connection.reset()
        raise EOFError

    three.host("c1", app, each(hints))
    others = three.hosts_of(app, "c2", "c3")
    answer = three.ask("c1", app, "/r", response_started=begun)
    assert (answer.status, [one.status for one in answer.interim]) == (502, [102])
    assert [arrived(other, "/r") for other in others.values()] == [0, 0]


def test_an_answer_that_has_begun_is_not_asked_for_again(three: Wired) -> None:
    """5.6: the client sees the truncated response."""
    app = three.app("c2")
    begun = threading.Event()

    def cut(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nhalf")
        assert begun.wait(PATIENCE)
        connection.reset()
        raise EOFError

    three.host("c2", app, each(cut))
    others = three.hosts_of(app, "c1", "c3")
    answer = three.ask("c1", app, "/r", response_started=begun)
    assert (answer.status, answer.complete) == (200, False)
    assert [arrived(other, "/r") for other in others.values()] == [0, 0]


def test_a_websocket_fails_over_until_it_is_one(three: Wired) -> None:
    """5.6: an upgrade is retried like any other GET before the 101, but never after it."""
    app = three.app("c2")

    def upgraded(connection: Connection) -> None:
        accept(connection, connection.head(), extra=b"\x81\x02hi")
        time.sleep(0.2)

    here = three.host("c1", app, upgraded)
    there = three.host("c2", app, upgraded)
    three.wires["c2"].set("refuse")
    with three.gateways["c1"].downstream() as client:
        client.send(HANDSHAKE.format(hostname=three.hostname(app)).encode())
        answer = client.read_response()
        assert (answer.status, answer.header("x-failover-cluster")) == (101, "c1")
        assert client.read_exactly(4) == b"\x81\x02hi"
        assert client.closed()
    assert [arrived(here, "/ws"), arrived(there, "/ws")] == [1, 0]


# ---- R23, R60: timing as seen by the client ----


@pytest.mark.parametrize("mode", ["mute", "hang"])
def test_a_write_ends_at_its_deadline_whenever_its_body_came(three: Wired, mode: str) -> None:
    """5.1: the deadline runs from the last body bytes received, and failures do not restart it."""
    app = three.app("c2")
    three.hosts_of(app)
    three.ask("c1", app, "/warm", "POST")
    three.wires["c2"].set(mode)
    with three.gateways["c1"].downstream() as client:
        head = f"POST /w HTTP/1.1\r\nHost: {three.hostname(app)}\r\nContent-Length: 6\r\n\r\n"
        client.send(head.encode(), b"abc")
        time.sleep(0.3)
        with three.sooner(LATER):
            client.send(b"def")
            assert client.read_response().status == 504


def test_a_host_that_is_out_of_choice_gets_nothing_from_before(three: Wired) -> None:
    """1.4, 11.1: a read that falls back to the local instance after waiting for the owner uses the
    current routing table, not the table from when the request arrived.
    """
    app = three.app("c2")
    host = three.host("c1", app)
    three.wires["c2"].set("hang")
    with three.gateways["c1"].downstream() as client:
        client.send(f"GET /r HTTP/1.1\r\nHost: {three.hostname(app)}\r\n\r\n".encode())
        wait_until(lambda: three.metric("c1", "smartgw_requests_in_flight") == 1)
        drained = three.gateways["c1"].internal("/api/v3/drain", "POST", {"host": host.host_id})
        assert drained[0] == 200
        three.wires["c2"].set("reset")
        assert client.read_response().status in (502, 503)
    assert arrived(host, "/r") == 0


def test_hosts_whose_syn_is_dropped_leave_time_for_peers(three: Wired) -> None:
    """R23 through peers: with three unresponsive hosts, the request still meets the deadline."""
    from tests.support.upstreams import blackhole

    app = three.app("c1")
    sockets = [sock for _ in range(3) for sock in blackhole(three.host("c1", app).upstream)]
    first = peers_of(three, app)[0]
    three.hosts_of(app, first)
    with three.sooner(0):
        answer = three.ask("c1", app, "/r")
    assert (answer.status, answer.header("x-failover-cluster")) == (200, first)
    for sock in sockets:
        sock.close()


def test_past_the_deadline_it_is_504_whatever_failed_before(three: Wired) -> None:
    """5: an expired deadline results in 504, even if the first failure had another status."""

    def silent(connection: Connection, request: Request) -> None:
        connection.ended()

    app = three.app("c1")
    three.host("c1", app).upstream.kill()
    for peer in ("c2", "c3"):
        three.host(peer, app, each(silent))
    answers: list[tuple[float, float, int]] = []

    def ask() -> None:
        begun = time.monotonic()
        status = three.ask("c1", app, "/late").status
        answers.append((begun, time.monotonic(), status))

    threads = [threading.Thread(target=ask) for _ in range(8)]
    for thread in threads:
        thread.start()
        time.sleep(0.0137)
    for thread in threads:
        thread.join()
    # A request that starts after others have already timed out fails immediately.
    known = min(ended for _, ended, _ in answers) - DEADLINE / 2
    statuses = [status for begun, _, status in answers if begun < known]
    assert statuses
    assert set(statuses) == {504}


def test_a_peer_that_accepts_and_says_nothing_is_set_aside(three: Wired) -> None:
    """R60: attempts are bounded, the circuit breaker opens, and requests do not pile up."""
    app = three.app("c2")
    three.hosts_of(app)
    three.wires["c2"].set("hang")

    def ask(target: str, method: str, count: int) -> Counter[tuple[int, int]]:
        """Send `count` concurrent requests and count them by status and number of attempts."""
        with ThreadPoolExecutor(count) as threads:
            asked = [threads.submit(three.ask, "c1", app, target, method) for _ in range(count)]
        assert all(one.result().status for one in asked)
        file = three.folder / "c1.log"
        wait_until(lambda: file.read_text().count(f'"uri":"{target}"') == count)
        lines = [json.loads(line) for line in file.read_text().splitlines() if target in line]
        return Counter((line["status"], line["attempts"]) for line in lines)

    assert ask("/first", "GET", 20).keys() <= {(200, 2), (200, 1)}
    assert three.metric("c1", "smartgw_peer_circuit_opens_total") >= 1
    # While the circuit is open, one request at a time probes the peer and the others do not wait.
    assert ask("/second", "GET", 20)[200, 1] >= 15
    # Writes also fail fast, except for a few that try the peer because they cannot fail over.
    assert ask("/write", "POST", 40)[502, 0] >= 25
    wait_until(
        lambda: three.metric("c1", "smartgw_requests_in_flight") == 0, description="nothing pending"
    )


def test_a_client_that_leaves_takes_its_request_from_wherever_it_is(three: Wired) -> None:
    """3.6: the request is also canceled at the peer, and this does not open the peer's circuit."""
    app = three.app("c2")
    ended = threading.Event()

    def wait(connection: Connection, request: Request) -> None:
        if connection.ended():
            ended.set()
        raise EOFError

    three.host("c2", app, each(wait))
    three.hosts_of(app, "c1")
    with three.gateways["c1"].downstream() as client:
        client.send(f"GET /gone HTTP/1.1\r\nHost: {three.hostname(app)}\r\n\r\n".encode())
        time.sleep(0.3)
    assert ended.wait(PATIENCE)


def test_the_log_says_who_answered(three: Wired) -> None:
    """11.3: the log shows which cluster responded, why it was chosen, the number of attempts and
    the forwarding cluster.
    """
    app = three.app("c2")
    three.hosts_of(app)
    three.ask("c1", app, "/log/owner")
    line = logged(three, "c1", "/log/owner")
    assert (line["cluster"], line["forward_reason"], line["attempts"]) == ("c2", "affinity", 1)
    assert (line["host_id"], line["from_cluster"]) == (None, None)
    line = logged(three, "c2", "/log/owner")
    assert (line["cluster"], line["forward_reason"], line["from_cluster"]) == ("c2", None, "c1")
    assert line["client_ip"] == "127.0.0.1"
    assert line["host_id"] is not None
    three.wires["c2"].set("refuse")
    three.ask("c1", app, "/log/local")
    line = logged(three, "c1", "/log/local")
    assert (line["cluster"], line["forward_reason"], line["attempts"]) == ("c1", None, 2)
    three.ask("c1", app, "/log/write", "POST")
    line = logged(three, "c1", "/log/write")
    assert (line["cluster"], line["reason"]) == (None, "peer_unreachable")


def test_forwarded_answers_carry_the_serving_clusters_numbers(three: Wired) -> None:
    """6.2, 6.5: both clusters charge a forwarded request to the original caller, and the response
    has only the serving cluster's rate limit headers.
    """
    app = three.app("c2")
    three.hosts_of(app)
    left = [int(three.ask(at, app).header("x-ratelimit-remaining")) for at in ("c2", "c1", "c2")]
    assert left == [999_999, 999_998, 999_997]
    assert len(three.ask("c1", app).header_values("ratelimit")) == 1
