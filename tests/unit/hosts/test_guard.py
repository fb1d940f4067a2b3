"""Tests the host's write guard: ownership checks and identifying a request's app."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.routing.clusters.placement import guard_epoch
from smartgw_hosts.ownership.clusters import ClusterList, owner, parse
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.protocol.placement import Notice, Placement, parse_notice
from smartgw_hosts.write_guard import (
    LIST_GRACE_SECONDS,
    Accept,
    Guard,
    NotOwner,
    app_for_request,
    app_line,
    is_write,
)

IDS = ("c1", "c2", "c3")
LOCAL_APP, REMOTE_APP = (
    next(app for app in (f"app-{n}" for n in range(100)) if (owner(app, IDS) == "c1") == is_local)
    for is_local in (True, False)
)


def cluster_list(*ids: str, affinity: bool = True, gone: tuple[str, ...] = ()) -> ClusterList:
    """Build a list of the given clusters, marking those in `gone` as gone."""
    clusters = [
        {
            "id": name,
            "gateways": [f"http://10.0.0.{n}:80"],
            "keys": [Identity.from_seed(name.encode().ljust(32)).public_key.text],
            "state": "gone" if name in gone else "active",
        }
        for n, name in enumerate(ids, 1)
    ]
    return parse(json.dumps({"affinity": affinity, "clusters": clusters}).encode())


def make_guard(clusters: ClusterList | None = None, age: float = 0.0) -> Guard:
    """Return a guard for a host in c1 that received its list at second 100."""
    guard = Guard("c1")
    if clusters is not None:
        guard.update(clusters, 100.0, age)
    return guard


def test_owner_accepts_the_write() -> None:
    """Owner accepts the write."""
    guard = make_guard(cluster_list(*IDS))
    assert guard.check(LOCAL_APP, 100.0) is Accept.SURE
    assert guard.owner_of(LOCAL_APP, 100.0) == "c1"


def test_a_write_for_another_cluster() -> None:
    """A non-owner returns 421 with the owner and directory, marked as an SDK response."""
    clusters = cluster_list(*IDS)
    guard = make_guard(clusters)
    refused = guard.check(REMOTE_APP, 100.0)
    assert isinstance(refused, NotOwner)
    assert (refused.owner, refused.directory_hash) == (
        owner(REMOTE_APP, IDS),
        clusters.directory_hash,
    )
    assert refused.header == (
        b"x-smartgw-owner",
        f"{refused.owner}; directory={refused.directory_hash}".encode(),
    )
    error = json.loads(refused.body)["error"]
    assert (error["status"], error["reason"]) == (421, "not_owner")
    assert (error["owner"], error["directory_hash"]) == (refused.owner, refused.directory_hash)
    assert guard.counters == {"refused": 1, "unsure": 0}


@given(st.text(min_size=1, max_size=30), st.integers(1, 7), st.integers(0, 6))
def test_any_app(app: str, count: int, index: int) -> None:
    """A host rejects exactly the apps that the formula assigns to another cluster."""
    ids = [f"c{n}" for n in range(count)]
    own_cluster = ids[index % count]
    guard = Guard(own_cluster)
    guard.update(cluster_list(*ids), 0.0)
    decision = guard.check(app, 0.0)
    assert (decision is Accept.SURE) == (owner(app, ids) == own_cluster)


def test_without_a_list() -> None:
    """A host without a list accepts the write and flags it."""
    guard = make_guard()
    assert guard.check(REMOTE_APP, 100.0) is Accept.UNSURE
    assert guard.owner_of(REMOTE_APP, 100.0) is None
    assert guard.counters == {"refused": 0, "unsure": 1}


def test_without_affinity() -> None:
    """Where the directory switches affinity off, every cluster may write."""
    assert make_guard(cluster_list(*IDS, affinity=False)).check(REMOTE_APP, 100.0) is Accept.SURE


def test_an_empty_list() -> None:
    """With no active clusters in the list, the owner is immediately unknown."""
    for clusters in (ClusterList(()), cluster_list("c2", gone=("c2",))):
        guard = make_guard(cluster_list(*IDS))
        guard.update(clusters, 101.0)
        assert guard.check(REMOTE_APP, 101.0) is Accept.UNSURE


def test_a_cluster_that_is_gone_or_not_listed() -> None:
    """Hosts in a cluster that is gone or unlisted own no apps."""
    for clusters in (cluster_list("c1", "c2", gone=("c1",)), cluster_list("c2")):
        decision = make_guard(clusters).check(LOCAL_APP, 100.0)
        assert isinstance(decision, NotOwner)
        assert decision.owner == "c2"


def test_grace() -> None:
    """If no gateway is reachable, the last list is used for 30 s; then writes are flagged."""
    guard = make_guard(cluster_list(*IDS))
    assert isinstance(guard.check(REMOTE_APP, 1e6), NotOwner)
    guard.start_grace_period()
    assert isinstance(guard.check(REMOTE_APP, 100.0 + LIST_GRACE_SECONDS - 0.1), NotOwner)
    assert guard.check(REMOTE_APP, 100.0 + LIST_GRACE_SECONDS) is Accept.UNSURE
    assert guard.owner_of(REMOTE_APP, 100.0 + LIST_GRACE_SECONDS) is None
    guard.update(cluster_list(*IDS), 200.0)
    assert isinstance(guard.check(REMOTE_APP, 200.0), NotOwner)


def test_grace_counts_from_the_origin() -> None:
    """The grace period is shared with the gateway rather than restarted."""
    guard = make_guard(cluster_list(*IDS), age=20.0)
    guard.start_grace_period()
    assert isinstance(guard.check(REMOTE_APP, 109.9), NotOwner)
    assert guard.check(REMOTE_APP, 110.0) is Accept.UNSURE


def test_host_follows_the_gateways_fallback() -> None:
    """Hosts accept writes once the gateway serves locally."""
    guard = make_guard(cluster_list(*IDS))
    guard.clear()
    assert guard.check(REMOTE_APP, 100.0) is Accept.UNSURE


def test_the_only_cluster() -> None:
    """Without a directory there are no other clusters, and nothing is flagged."""
    guard = make_guard(cluster_list(*IDS))
    guard.set_standalone()
    assert guard.check(REMOTE_APP, 100.0) is Accept.SURE
    assert guard.owner_of(REMOTE_APP, 100.0) == "c1"
    guard.update(cluster_list(*IDS), 101.0)
    assert isinstance(guard.check(REMOTE_APP, 101.0), NotOwner)
    guard.set_standalone()
    guard.clear()
    assert guard.check(REMOTE_APP, 102.0) is Accept.UNSURE


def test_invalid_app_id_has_no_owner() -> None:
    """Invalid app ID has no owner."""
    with pytest.raises(ValueError, match="app id"):
        make_guard(cluster_list(*IDS)).owner_of("", 100.0)
    assert make_guard(cluster_list(*IDS)).check(None, 100.0) is Accept.UNSURE


@pytest.mark.parametrize("method", ["POST", "PUT", "PATCH", "DELETE", "MKCOL", "get", "TRACE"])
def test_writes(method: str) -> None:
    """Every method but GET, HEAD and OPTIONS is a write."""
    assert is_write(method)
    assert not any(map(is_write, ("GET", "HEAD", "OPTIONS")))


# ---- identifying the app ----


HOST = (b"host", b"Shop.smart-app.example:8080")


@pytest.mark.parametrize(
    ("headers", "apps", "app"),
    [
        ([HOST], ["shop", "blog"], "shop"),
        ([HOST], ["blog"], "blog"),
        ([HOST], ["blog", "wiki"], None),
        ([HOST], ["shop.smart-app.example", "blog"], None),
        ([], ["blog", "wiki"], None),
        ([HOST, (b"X-Smartgw-App", b"blog")], ["shop", "blog"], "blog"),
        ([HOST, (b"x-smartgw-app", b"A%20b%C3%A4")], ["shop", "A bä"], "A bä"),
        ([HOST, (b"x-smartgw-app", b"blog"), (b"x-smartgw-app", b"shop")], ["shop", "blog"], None),
        ([HOST, (b"x-smartgw-app", b"")], ["shop", "blog"], None),
        ([HOST, (b"x-smartgw-app", b"%ff")], ["shop", "blog"], None),
        ([HOST, (b"x-smartgw-app", b"a%0Ab")], ["shop", "blog"], None),
        ([(b"host", b"shop\xe4.example")], ["shop", "blog"], None),
    ],
)
def test_app_of_a_request(
    headers: list[tuple[bytes, bytes]], apps: list[str], app: str | None
) -> None:
    """The app comes from the gateway's header, the only local app or the hostname."""
    assert app_for_request(headers, apps) == app


@given(st.text(st.characters(exclude_categories=("Cc", "Cs")), min_size=1, max_size=60))
def test_any_app_id_can_be_named(app: str) -> None:
    """Any app ID can be sent to the host in a single header."""
    name, _, value = app_line(app).partition(b": ")
    assert value.decode().isprintable()
    assert b" " not in value
    assert app_for_request([(name, value)], ["other"]) == app


@pytest.mark.parametrize(
    ("known", "routed_by", "accepted"),
    [
        (None, Placement("c1", 0), True),
        (None, Placement("any", 0), True),
        (None, Placement(None, 2), False),
        (Placement("c1", 2), None, True),
        (Placement("c1", 4), Placement("c1", 2), False),
        (Placement("any", 4), Placement("c1", 2), False),
        (Placement("c2", 2), None, False),
        (Placement("c2", 2), Placement("c1", 0), False),
        (Placement("c1", 1, moving=True), Placement("c1", 0), False),
        (Placement("c1", 1, moving=True), None, False),
        (Placement("c2", 1, moving=True), Placement("c1", 2), True),
    ],
)
def test_placements_override_the_formula(
    known: Placement | None, routed_by: Placement | None, accepted: bool
) -> None:
    """The newer placement applies, and a write with an older epoch is rejected."""
    guard = make_guard(cluster_list(*IDS))
    guard.learn(Notice(1, {} if known is None else {REMOTE_APP: known}), 100.0)
    assert (guard.check(REMOTE_APP, 100.0, routed_by) is Accept.SURE) == accepted


def test_an_older_notice_does_not_lift_the_fence() -> None:
    """A gateway that was cut off cannot undo a move, but a deletion does."""
    guard = make_guard(cluster_list(*IDS))
    guard.learn(Notice(9, {LOCAL_APP: Placement("c2", 2)}), 100.0)
    guard.learn(Notice(7, {}), 100.0)
    assert isinstance(guard.check(LOCAL_APP, 100.0), NotOwner)
    assert guard.owner_of(LOCAL_APP, 100.0) == "c2"
    guard.learn(Notice(10, {}), 100.0)
    assert guard.check(LOCAL_APP, 100.0) is Accept.SURE


@pytest.mark.parametrize(
    ("confirmed_age", "replaced"), [(None, False), (901, False), (897, False), (890, True)]
)
def test_only_a_later_confirmation_overrides_a_generation(
    confirmed_age: int | None, replaced: bool
) -> None:
    """A forged generation is corrected, but never by a gateway that has been cut off since."""
    guard = make_guard(cluster_list(*IDS))
    guard.learn(Notice(1 << 60, {LOCAL_APP: Placement("c2", 2)}), 100.0)
    notice = parse_notice(Notice(7, {}, confirmed_age).text(100))
    assert notice is not None
    guard.learn(notice, 1000.0)
    assert (guard.check(LOCAL_APP, 1000.0) is Accept.SURE) == replaced


@given(
    st.dictionaries(
        st.text(min_size=1),
        st.builds(Placement, st.sampled_from((None, *IDS)), st.integers(0, 1 << 32), st.booleans()),
    ),
    st.integers(20, 200),
)
def test_a_notice_round_trips(placements: dict[str, Placement], max_bytes: int) -> None:
    """No app ID can forge an entry, and a truncated notice keeps its first entries."""
    notice = Notice(3, placements)
    assert parse_notice(notice.text(1 << 20)) == notice
    text = notice.text(max_bytes)
    truncated = parse_notice(text)
    assert truncated is not None
    assert len(text.encode("ascii")) <= max_bytes
    assert [*truncated.placements.items()] == [*placements.items()][: len(truncated.placements)]


def test_a_gateway_reads_the_epoch_only_from_a_placement() -> None:
    """A directory's hash may consist of digits, and is still not an ownership epoch."""
    by_placement = NotOwner("c2", "pinned", epoch=3)
    by_directory = NotOwner("c2", "hashed", directory_hash="1" * 16)
    assert guard_epoch(by_placement.header[1]) == 3
    assert guard_epoch(by_directory.header[1]) == 0
    assert guard_epoch(b"c2") is None
