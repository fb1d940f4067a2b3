"""Which cluster owns each app after a removal, and which hosts need a new invitation."""

from dataclasses import replace
from pathlib import Path

import pytest

from smartgw.client.errors import CommandError
from smartgw.features.apps.records import App
from smartgw.features.gateways import locked_out
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.nats_health import NatsHealth
from smartgw.features.gateways.nats_plan import server_name
from smartgw.features.gateways.records import Cluster
from smartgw.features.gateways.takeover import TakeoverPlan
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.machine.cli.survivor import Survivor, has_replicas
from smartgw.machine.supervisor.nats.journal import Journal
from smartgw.state.interface import ChangeRefused
from smartgw.state.kinds import decode, encode, key_of
from smartgw_hosts.ownership.clusters import owner
from tests.support.gateways.gateway import identity_of
from tests.unit.features.gateways.test_changes import machine, members
from tests.unit.features.gateways.test_nats_users import state_of

NAMES = ("east-1", "east-2", "north-1", "west-1")
MEMBERSHIP = members(*(replace(machine(name), cluster=name[:-2]) for name in NAMES))
EAST = {"east-1", "east-2"}
APPS = [App(f"app-{number}") for number in range(60)]


@pytest.mark.parametrize("rejoining", [set(), {"north-1"}])
def test_only_the_lost_clusters_apps_change_owner(rejoining: set[str]) -> None:
    plan = TakeoverPlan.of(MEMBERSHIP, dead=EAST, rejoining=rejoining, to="west")
    for app in APPS:
        before = owner(app.app_id, ("east", "north", "west"))
        placed = plan.placed(app)
        if before == "east":
            assert (placed.owner, placed.owner_epoch) == ("west", 2)
        else:
            assert (placed.owner or owner(app.app_id, plan.after)) == before
            assert placed.owner_epoch == (0 if placed.owner is None else 1)
        assert not plan.changes(placed)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (("east", None), ("west", None)),
        (("east", "north"), ("north", None)),
        (("east", "east"), ("west", None)),
        (("north", "east"), ("north", None)),
        (("any", "east"), ("any", None)),
        (("north", "west"), ("north", "west")),
        (("any", None), ("any", None)),
    ],
)
def test_pins_and_moves(before: tuple[str, str | None], after: tuple[str, str | None]) -> None:
    plan = TakeoverPlan.of(MEMBERSHIP, dead=EAST, rejoining=set(), to="west")
    placed = plan.placed(App("shop", owner=before[0], moving_to=before[1], owner_epoch=3))
    assert (placed.owner, placed.moving_to) == after
    remaining_steps = 2 if before[1] is None else 1
    assert placed.owner_epoch == (3 if before == after else 3 + remaining_steps)


def test_a_target_is_needed_only_if_there_is_a_choice() -> None:
    shop = App("shop", owner="east")
    partial = TakeoverPlan.of(MEMBERSHIP, dead={"east-1"}, rejoining=set(), to=None)
    assert not any(map(partial.changes, [shop, *APPS]))
    only_west = TakeoverPlan.of(MEMBERSHIP, dead={*EAST, "north-1"}, rejoining=set(), to=None)
    assert only_west.next_owner(shop) == "west"
    with pytest.raises(ChangeRefused, match="--to north or --to west"):
        TakeoverPlan.of(MEMBERSHIP, dead=EAST, rejoining=set(), to=None).placed(shop)
    with pytest.raises(ChangeRefused, match="remaining clusters are: north, west"):
        TakeoverPlan.of(MEMBERSHIP, dead=EAST, rejoining=set(), to="east")


@pytest.mark.parametrize(
    ("up", "dead", "message"),
    [
        (["east-2", "north-1"], NAMES[:2], '"east-2" still responds'),
        ([], NAMES[:2], '"north-1" does not respond either'),
        (["north-1"], NAMES[:2], 'no complete replica.*on "north-1"'),
        ([], NAMES[:3], "no complete replica.*from a backup"),
    ],
)
def test_a_machine_refuses_to_continue_alone(
    up: list[str],
    dead: tuple[str, ...],
    message: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    directory = MachineDirectory(tmp_path)
    directory.create()
    NatsHealth.path(directory).write_text(NatsHealth(servers=4, replicas=(NAMES[:3],)).to_json())
    monkeypatch.setattr(Survivor, "_is_up", lambda _, other: other.id in up)
    with pytest.raises(CommandError, match=message):
        Survivor(directory, MEMBERSHIP, MEMBERSHIP.machines[-1]).check(dead, force=False)


@pytest.mark.parametrize("report", [None, "{", NatsHealth(servers=4).to_json()])
def test_an_empty_report_does_not_prove_a_replica(report: str | None, tmp_path: Path) -> None:
    directory = MachineDirectory(tmp_path)
    directory.create()
    if report is not None:
        NatsHealth.path(directory).write_text(report)
    west = MEMBERSHIP.machines[-1]
    journal = Journal(directory.nats_stores, server_name(west), alone=True)
    for name in ("KV_smartgw-certs", "KV_smartgw"):
        with pytest.raises(CommandError, match="no complete replica"):
            Survivor(directory, MEMBERSHIP, west).check(NAMES[:3], force=True)
        (journal.store(journal.layout) / "jetstream/account/streams" / name).mkdir(parents=True)
    assert has_replicas(directory, west)


def token(host_id: str, cluster: str = "east") -> EnrollmentToken:
    hosts = ((host_id, identity_of("host").public_key),)
    return EnrollmentToken(host_id, "0" * 64, ("shop",), 1, 100, cluster=cluster, hosts=hosts)


def test_locked_out_hosts_are_grouped_by_the_invitation_that_they_need() -> None:
    state = state_of(
        token("a"),
        token("b"),
        token("standby", "west"),
        replace(token("local"), local_to="east-1"),
        replace(token("ci-1"), apps=("ci-*",), prefix="ci-"),
    )
    cluster = locked_out.with_locked_out(state, Cluster(id="east", keys=()))
    found = [finding.facts for finding in locked_out.findings(state, cluster)]
    assert {facts["hosts"]: facts["command"] for facts in found} == {
        "a, b": "smartgw invite host --app shop --cluster east",
        "ci-1": "smartgw invite host --app 'ci-*' --cluster east --prefix ci-",
    }


def test_the_locked_out_hosts_always_fit_in_their_record() -> None:
    state = state_of(*(token(f"h{number:063}") for number in range(2 * locked_out.MAX_HOSTS)))
    cluster = locked_out.with_locked_out(state, Cluster(id="east", keys=()))
    assert len(cluster.locked_out) == locked_out.MAX_HOSTS
    assert decode(key_of(cluster), encode(cluster)) == cluster
