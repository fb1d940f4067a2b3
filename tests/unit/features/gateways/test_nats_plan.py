"""The decisions that change the NATS cluster, and what `status` says about redundancy."""

from dataclasses import replace
from itertools import combinations, product
from pathlib import Path
from typing import Any

import pytest

from smartgw.control.health.history import root_causes
from smartgw.control.health.problems import outage_key
from smartgw.features.apps.moves.problems import MOVE_UNFINISHED
from smartgw.features.gateways import redundancy
from smartgw.features.gateways.local.nats_health import NatsHealth
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.nats_plan import (
    IDLE,
    Action,
    Adopt,
    Evict,
    Group,
    Grow,
    Layout,
    Observation,
    Relocate,
    Scale,
    Shrink,
    StepDown,
    Stream,
    decide,
    is_settled,
    membership_settled,
    peer_id,
    replica_count,
)
from smartgw.features.gateways.records import Installation, Machine, MachineKeys, Ports
from smartgw.machine.supervisor.nats.journal import Journal
from smartgw.state.problems import NATS_DOWN
from smartgw.telemetry.problem import Finding, Subject, SubjectKind
from tests.support.problems.samples import STATE

STANDALONE = Layout(generation=1, committed=True)
FORMING = Layout(generation=2, partner="b-1")
CLUSTERED = replace(FORMING, committed=True)
STATES: dict[str, Any] = {"": "active", "+": "joining", "-": "leaving", "!": "removed"}


def members(text: str, **progress: str) -> Membership:
    """Parse machines such as `a b+ c- d!`. Uppercase IDs are in `west`, and digits in `north`."""
    keys = MachineKeys(**dict.fromkeys(MachineKeys.__slots__, ""))
    machines = tuple(
        Machine(
            id=word[0],
            cluster="west" if word[0].isupper() else "north" if word[0].isdigit() else "east",
            address="10.0.0.1",
            public_address="10.0.0.1",
            ports=Ports(),
            keys=keys,
            state=STATES[word[1:]],
            joined_at=1,
            version="1",
            progress=(("nats", progress.get(word[0], "")),),
        )
        for word in text.split()
    )
    installation = Installation(id="i", domain="test", nats_account="", nats_system_account="")
    return Membership(installation=installation, clusters=(), machines=machines)


def peers(ids: str) -> frozenset[str]:
    return frozenset(peer_id(f"{machine}-1") for machine in ids)


def running(servers: str, *, replicas: str = "", down: str = "", behind: str = "") -> Observation:
    """Return a cluster that the first server leads, with one stream on `replicas`."""

    def group(ids: str) -> Group:
        online = peers(ids) - peers(down)
        leader = peer_id(f"{ids[0]}-1")
        return Group(
            leader=leader, members=peers(ids), online=online, current=online - peers(behind)
        )

    replicas = replicas or servers
    stream = Stream(name="KV", replicas=len(replicas), group=group(replicas))
    return Observation(cluster=group(servers), streams=(stream,), cluster_size=len(servers))


def leaderless(size: int, seconds: float = 60.0, **fields: Any) -> Observation:
    return Observation(cluster_size=size, leaderless_seconds=seconds, **fields)


def next_action(machines: str, local: str, layout: Layout, seen: Observation) -> Action | None:
    membership = members(machines)
    record = membership.machine(local)
    assert record is not None
    return decide(membership, record, layout, seen)


def test_a_standalone_server_grows_only_once_the_joiner_is_waiting() -> None:
    grow = Grow(members("b+").machines[0])
    assert next_action("a b+", "a", STANDALONE, Observation()) is None
    assert next_action("a b+", "a", STANDALONE, Observation(layouts={"b": FORMING})) is None
    assert next_action("a b+", "a", STANDALONE, Observation(layouts={"b": IDLE})) == grow


@pytest.mark.parametrize(
    ("machines", "local", "own", "offer", "expected"),
    [
        ("a b+", "b", IDLE, STANDALONE, None),
        ("a b+", "b", IDLE, FORMING, Adopt(FORMING)),
        ("a b+", "b", FORMING, CLUSTERED, Adopt(CLUSTERED)),
        ("a b+", "b", FORMING, STANDALONE, Adopt(IDLE)),
        ("a b+ c+", "c", IDLE, FORMING, None),
        ("a b c+", "c", IDLE, CLUSTERED, Adopt(CLUSTERED)),
        ("a b", "b", CLUSTERED, STANDALONE, None),
        ("a b", "b", CLUSTERED, Layout(generation=3), None),
        ("a b-", "b", CLUSTERED, Layout(generation=3, committed=True), Adopt(IDLE)),
        ("b a+", "b", STANDALONE, Layout(generation=9, committed=True), None),
    ],
)
def test_a_machine_gives_up_its_store_only_for_a_newer_complete_one(
    machines: str, local: str, own: Layout, offer: Layout, expected: Action | None
) -> None:
    assert next_action(machines, local, own, Observation(layouts={"a": offer})) == expected


@pytest.mark.parametrize(
    ("machines", "seen", "expected"),
    [
        ("a b", leaderless(2), None),
        ("a b!", leaderless(2, 0.0), Shrink()),
        ("a b c!", leaderless(3), None),
        ("a b! c!", leaderless(3), Shrink()),
        ("a b+", leaderless(2), Shrink()),
        ("a b+", leaderless(2, 5.0), None),
        ("a b+", leaderless(2, refused_by=frozenset("b")), None),
        ("a b+ c+", leaderless(3), None),
        ("a+ b", leaderless(2), None),
        ("a b-", running("ab"), Shrink()),
        ("a b-", running("ba", behind="a"), None),
        ("a b-", running("ab", replicas="b"), Scale(("KV",), 2)),
        ("a- b", running("ab"), None),
        ("a b c+", running("ab"), None),
        ("a b c+", running("abc", replicas="ab"), Scale(("KV",), 3)),
        ("a b c+", running("bac", replicas="ab"), None),
        ("a b c d", running("abcd", replicas="abc"), None),
        ("a b c!", running("abc", down="c"), Evict(peer_id("c-1"))),
        ("a b c-", running("abc"), Evict(peer_id("c-1"))),
        ("a b c-", running("abc", behind="b"), None),
        ("a b c-", running("abc", down="b"), None),
        ("a- b c", running("abc"), StepDown()),
    ],
)
def test_changes_to_a_cluster(machines: str, seen: Observation, expected: Action | None) -> None:
    assert next_action(machines, "a", CLUSTERED, seen) == expected


@pytest.mark.parametrize(
    ("machines", "seen", "expected"),
    [
        ("a b c D", running("abcD", replicas="abc"), "cD"),
        ("a b c D", running("abcD", replicas="abD"), None),
        ("a b c D E F", running("abcDEF", replicas="abcDE"), None),
        ("a b c D E F G", running("abcDEFG", replicas="abcDE"), "cF"),
        ("a b c D E F 1 2", running("abcDEF12", replicas="abcDE"), "c1"),
        ("a b c D E F 1 2", running("abcDEF12", replicas="abDE1"), None),
        # The target must be healthy, and so must every replica.
        ("a b c D E F 1 2", running("abcDEF12", replicas="abcDE", down="1"), "c2"),
        ("a b c D", running("abcD", replicas="abc", down="D"), None),
        ("a b c D", running("abcD", replicas="abc", behind="D"), None),
        ("a b c D", running("abcD", replicas="abc", down="b"), None),
        ("a b c D", running("abcD", replicas="abc", behind="b"), None),
        ("a b c D+", running("abcD", replicas="abc"), None),
    ],
)
def test_replicas_are_spread_over_the_clusters(
    machines: str, seen: Observation, expected: str | None
) -> None:
    move = expected and Relocate("KV", f"{expected[0]}-1", f"{expected[1]}-1")
    assert next_action(machines, "a", CLUSTERED, seen) == move


@pytest.mark.parametrize("machines", ["a b c D", "a b c- D"])
def test_nothing_else_changes_while_a_replica_moves(machines: str) -> None:
    seen = running("abcD", replicas="abc")
    assert seen.streams is not None
    assert next_action(machines, "a", CLUSTERED, seen) is not None
    moving = replace(seen.streams[0], name="OTHER", changing=True)
    seen = replace(seen, streams=(*seen.streams, moving))
    assert next_action(machines, "a", CLUSTERED, seen) is None


@pytest.mark.parametrize(
    ("changing", "down", "settled"), [(False, "", True), (True, "", False), (True, "b", True)]
)
def test_a_join_waits_for_a_change_of_replicas_that_can_finish(
    changing: bool, down: str, settled: bool
) -> None:
    seen = running("abc", down=down)
    assert seen.streams is not None
    seen = replace(seen, streams=(replace(seen.streams[0], changing=changing),))
    assert is_settled(members("a b c+"), CLUSTERED, seen) is settled


@pytest.mark.parametrize(("silent", "settled"), [("c", False), ("b", True)])
def test_a_join_waits_only_for_its_own_silent_replica(silent: str, settled: bool) -> None:
    seen = replace(running("abc"), streams=running("abc", down=silent).streams)
    assert is_settled(members("a b c+"), CLUSTERED, seen) is settled


def test_any_placement_ends_up_surviving_the_loss_of_a_minority_cluster() -> None:
    for east, west, north in product((1, 2, 3), (2, 3, 4), (0, 1, 3)):
        clusters = ("abc"[:east], "DEFG"[:west], "123"[:north])
        servers = "".join(clusters)
        membership = members(" ".join(servers))
        local = membership.machines[0]
        for start in combinations(servers, replica_count(len(servers))):
            replicas = "".join(start)
            for _ in range(len(start)):
                seen = running(servers, replicas=replicas)
                if not isinstance(move := decide(membership, local, CLUSTERED, seen), Relocate):
                    break
                replicas = replicas.replace(move.source[0], move.target[0])
            assert move is None
            health = NatsHealth.observed(membership, local, CLUSTERED, seen)
            for lost in clusters:
                assert (health.tolerance(lost) >= 0) == (2 * len(lost) < len(servers)), replicas


def test_only_reports_about_the_current_change_settle_it() -> None:
    assert membership_settled(members("a b+", a="a b", b="a b"))
    assert not membership_settled(members("a b+", a="a b"))
    assert membership_settled(members("a b c-", a="-c a b"))
    assert not membership_settled(members("a b c-", a="a b", c="-c a b"))


def test_the_journal_keeps_the_complete_store_until_a_move_is_committed(tmp_path: Path) -> None:
    journal = Journal(tmp_path, "a-1", alone=True)
    journal.store(STANDALONE).mkdir()
    abandoned = Layout(generation=journal.begin_move())
    journal.store(abandoned).mkdir()

    journal = Journal(tmp_path, "a-1", alone=False)
    assert journal.layout == STANDALONE
    moved = Layout(generation=journal.begin_move(), partner="b-1", committed=True)
    journal.store(moved).mkdir()
    journal.switch(moved)
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        "journal.json",
        "store-1",
        "store-3",
    ]
    assert Journal(tmp_path, "a-1", alone=False).layout == moved
    assert Journal(tmp_path, "a-2", alone=False).layout == IDLE


@pytest.mark.parametrize(
    ("machines", "down", "expected"),
    [
        ("a", "", "Neither traffic nor changes survive the loss of a machine."),
        ("a b", "", "If a machine fails, traffic continues but changes are rejected."),
        ("a b c", "", "Traffic and changes survive the loss of one machine."),
        ("a b c", "c", "If another machine fails, traffic continues but changes are rejected."),
        ("a b c d", "d", "If another machine fails, traffic continues but changes are rejected."),
        ("a b c d e", "", "Traffic and changes survive the loss of two machines."),
        (
            "a b c D E",
            "",
            "Traffic and changes survive the loss of one machine. "
            "Losing cluster east blocks changes.",
        ),
        (
            "a b C",
            "",
            "Changes survive the loss of one machine. Clusters without a spare gateway: west. "
            "Losing cluster east blocks changes.",
        ),
        (
            "a b C",
            "C",
            "Changes need every running machine. Clusters without a spare gateway: west.",
        ),
    ],
)
def test_redundancy(machines: str, down: str, expected: str) -> None:
    membership = members(machines)
    health = NatsHealth(servers=len(membership.machines), down=tuple(down))
    assert redundancy.summary(membership, health) == expected
    problems = [finding.facts for finding in redundancy.findings(membership, health)]
    assert [facts["machine"] for facts in problems] == list(down)
    assert all(facts["redundancy"] == expected for facts in problems)


@pytest.mark.parametrize(
    ("replicas", "down", "expected"),
    [
        ("abcDE", "", "two machines. Losing cluster east blocks changes."),
        ("abDE1", "", "two machines. Changes also survive the loss of any one cluster."),
        ("abDE1", "cF", "one machine. Losing cluster north blocks changes."),
        ("abDE1", "1", "one machine. Losing cluster east or west blocks changes."),
        ("abDE1", "DEF", "Changes need every running machine."),
    ],
)
def test_redundancy_depends_on_the_replicas(replicas: str, down: str, expected: str) -> None:
    membership = members("a b c D E F 1 2 3")
    seen = running("abcDEF123", replicas=replicas, down=down)
    health = NatsHealth.observed(membership, membership.machines[0], CLUSTERED, seen)
    assert expected in redundancy.summary(membership, health)


def problem_ids(membership: Membership, health: NatsHealth) -> list[str]:
    gateway = Subject(SubjectKind.GATEWAY, "east/a")
    return [problem.id for problem in root_causes(redundancy.findings(membership, health), gateway)]


@pytest.mark.parametrize(
    ("down", "expected"), [("bcd", "changes_blocked"), ("bcg", "machine_down")]
)
def test_a_majority_of_the_machines_is_no_quorum_without_replicas(down: str, expected: str) -> None:
    membership = members("a b c d e f g")
    seen = replace(running("abcdefg", down=down), streams=None)
    known = (tuple("abcde"),)
    health = NatsHealth.observed(membership, membership.machines[0], CLUSTERED, seen, known)
    assert set(problem_ids(membership, health)) == {expected}


@pytest.mark.parametrize(
    ("machines", "seen", "expected"),
    [
        ("a b", leaderless(2, 0.5), []),
        ("a b", leaderless(2, 3.0), ["changes_blocked"]),
        ("a b c", leaderless(3, 3.0, layouts={"b": CLUSTERED}), ["machine_down"]),
        ("a b", leaderless(2, layouts={"b": CLUSTERED}), ["changes_blocked"]),
        ("a b", leaderless(2, refused_by=frozenset("b")), ["machine_excluded"]),
    ],
)
def test_problems_without_a_leader(machines: str, seen: Observation, expected: list[str]) -> None:
    membership = members(machines)
    health = NatsHealth.observed(membership, membership.machines[0], CLUSTERED, seen)
    assert problem_ids(membership, health) == expected


def test_the_summary_admits_that_a_bucket_has_lost_its_majority() -> None:
    health = NatsHealth(servers=5, replicas=(("a", "b", "c"),), down=("b", "c"))
    assert redundancy.summary(members("a b c d e"), health).startswith("Changes are rejected")


def test_a_lost_quorum_explains_why_the_state_is_unavailable() -> None:
    membership = members("a b")
    local = membership.machines[0]
    health = NatsHealth.observed(membership, local, CLUSTERED, leaderless(2, 3.0))
    findings = [STATE, *redundancy.findings(membership, health)]
    problems = root_causes(findings, Subject(SubjectKind.GATEWAY, f"{local.cluster}/a"))
    assert [problem.message for problem in problems] == [
        "Changes are blocked: too few machines are connected (no response from b)."
    ]


@pytest.mark.parametrize(
    ("machines", "down", "quorum", "reporting", "arguments"),
    [
        pytest.param("a B", "B", False, "", "B", id="two sites"),
        pytest.param("a B C D", "BCD", False, "", "B C D", id="the larger site"),
        pytest.param("a b C D E", "CDE", False, "", "C D E", id="several survivors"),
        pytest.param("a B C D 1", "BCD", False, "", "B C D --to north", id="two clusters remain"),
        pytest.param("a B", "B", False, "B", "", id="perhaps a restart"),
        pytest.param("a b C", "C", False, "", "", id="a slow election"),
        pytest.param("a B", "", False, "", "", id="blocked routes"),
        pytest.param("a b c d E F G", "EFG", False, "", "", id="most replicas, but few machines"),
        pytest.param("a b C D 1", "CD", True, "", "C D --to east", id="a region, with a quorum"),
        pytest.param("a b C D 1", "C", True, "", "C", id="one machine of a region"),
    ],
)
def test_the_suggested_removal(
    machines: str, down: str, quorum: bool, reporting: str, arguments: str
) -> None:
    membership = members(machines)
    health = NatsHealth(servers=len(membership.machines), down=tuple(down), quorum=quorum)
    findings = redundancy.findings(membership, health, set(reporting))
    problems = root_causes(findings, Subject(SubjectKind.GATEWAY, "east/a"))
    assert {item.next.partition("smartgw gateways remove ")[2] for item in problems} == {arguments}


@pytest.mark.parametrize(("target", "advised"), [("north", "north"), (None, "east")])
def test_the_removal_moves_apps_to_their_standbys(target: str | None, advised: str) -> None:
    health = NatsHealth(servers=3, down=("B",))
    (finding,) = redundancy.findings(members("a B 1"), health, targets={"west": target})
    assert finding.facts["command"] == f"smartgw gateways remove B --to {advised}"
    assert finding.cause == outage_key("west")


def test_all_survivors_take_over_on_the_machine_with_the_standbys() -> None:
    health = NatsHealth(servers=5, down=("B", "C", "D"), quorum=False)
    lost = redundancy.lost_quorum(members("a B C D 1"), health, (), {"west": "north"})
    assert lost is not None
    assert "1: smartgw gateways remove B C D --to north" in lost.next


def test_an_election_does_not_bring_a_machine_back() -> None:
    membership = members("a b c")
    seen = leaderless(3, 0.5, layouts={"b": CLUSTERED})
    health = NatsHealth.observed(membership, membership.machines[0], CLUSTERED, seen, (), "bc")
    assert health.down == ("c",)


@pytest.mark.parametrize("has_quorum", [True, False])
def test_a_change_is_suggested_only_with_a_quorum(has_quorum: bool) -> None:
    finding = Finding(MOVE_UNFINISHED, {"app": "shop", "target": "west", "finish": ""})
    gateway = Subject(SubjectKind.GATEWAY, "east/a")
    (problem,) = root_causes([finding], gateway, has_quorum=has_quorum)
    assert ("smartgw apps move" in problem.next) == has_quorum


def test_a_move_explains_why_nats_refuses_the_gateway() -> None:
    refused = Finding(
        NATS_DOWN,
        {"why": "Authorization Violation", "addresses": "10.0.0.1:4222", "hosts": 1},
        Subject(SubjectKind.NATS, "10.0.0.1:4222"),
    )
    for health, expected in (
        (NatsHealth(moving=True), "changes_blocked"),
        (NatsHealth(), "nats_down"),
    ):
        findings = [refused, *redundancy.findings(members("a b+"), health)]
        problems = root_causes(findings, Subject(SubjectKind.GATEWAY, "east/a"))
        assert [problem.id for problem in problems] == [expected]


def test_the_first_machine_continues_alone_if_a_joiner_stalls_a_bucket() -> None:
    stalled = replace(running("ab"), streams=None, stalled_seconds=60)
    assert next_action("a b+", "a", CLUSTERED, stalled) == Shrink()
    assert next_action("a b+", "a", CLUSTERED, replace(stalled, stalled_seconds=59)) is None
    assert next_action("a b+", "b", CLUSTERED, stalled) is None
    assert next_action("a b", "a", CLUSTERED, stalled) is None
