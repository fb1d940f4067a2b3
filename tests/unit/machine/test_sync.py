"""When a supervisor adopts a membership, stores its own, or stops."""

from dataclasses import fields, replace
from pathlib import Path

import pytest

from smartgw.client.client import ApiEndpoint, Unreachable
from smartgw.client.errors import CommandError
from smartgw.features.gateways import service
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import Cluster, Installation, Machine, MachineKeys, Ports
from smartgw.features.kinds import load_kinds
from smartgw.machine.supervisor.sync import MembershipSync, SyncDecision, evaluate
from smartgw.state.config_state import ConfigState, Draft, parse_bundle_value

INSTALLATION = Installation(id="one", domain="apps.test", nats_account="A", nats_system_account="S")
LOCAL = Machine(
    id="gw-1",
    cluster="east",
    address="10.0.0.1",
    public_address="10.0.0.1",
    ports=Ports(),
    keys=MachineKeys(**{field.name: "" for field in fields(MachineKeys)}),
    state="active",
    joined_at=1.0,
    version="1.0",
)
OTHER = replace(LOCAL, id="gw-2", joined_at=2.0)


def members(*machines: Machine, revision: int) -> Membership:
    clusters = (Cluster(id="east", keys=("key",)),)
    return Membership(
        installation=INSTALLATION, clusters=clusters, machines=machines, revision=revision
    )


SAVED = members(LOCAL, OTHER, revision=10)
FRESH = members(LOCAL, revision=0)
FOREIGN = replace(members(OTHER, revision=20), installation=replace(INSTALLATION, id="two"))


@pytest.mark.parametrize(
    ("saved", "seen", "live", "state_revision", "expected"),
    [
        (SAVED, members(LOCAL, revision=9), True, 11, SyncDecision.ADOPT),
        (SAVED, members(LOCAL, revision=9), False, 9, SyncDecision.IGNORE),
        (SAVED, members(LOCAL, revision=12), False, 12, SyncDecision.ADOPT),
        (SAVED, None, False, 0, SyncDecision.IGNORE),
        (SAVED, members(OTHER, revision=10), True, 11, SyncDecision.LEAVE),
        (SAVED, members(OTHER, revision=10), False, 11, SyncDecision.LEAVE),
        (SAVED, members(OTHER, revision=5), True, 9, SyncDecision.IGNORE),
        (
            SAVED,
            members(replace(LOCAL, state="removed"), revision=11),
            True,
            11,
            SyncDecision.LEAVE,
        ),
        (SAVED, members(replace(LOCAL, joined_at=3.0), revision=11), True, 11, SyncDecision.LEAVE),
        (FRESH, None, True, 0, SyncDecision.SEED),
        (FRESH, None, False, 0, SyncDecision.IGNORE),
        (FRESH, members(OTHER, revision=50), True, 50, SyncDecision.SEED),
        (FRESH, members(LOCAL, revision=3), True, 3, SyncDecision.ADOPT),
    ],
)
def test_verdict(
    saved: Membership,
    seen: Membership | None,
    live: bool,
    state_revision: int,
    expected: SyncDecision,
) -> None:
    assert evaluate(LOCAL, saved, seen, live=live, state_revision=state_revision) is expected


@pytest.mark.parametrize("seen", [None, FOREIGN])
@pytest.mark.parametrize(
    "saved", [SAVED, members(LOCAL, revision=3), members(LOCAL, OTHER, revision=0)]
)
def test_only_a_new_machine_fills_a_bucket(saved: Membership, seen: Membership | None) -> None:
    with pytest.raises(CommandError, match="smartgw backup restore"):
        evaluate(LOCAL, saved, seen, live=True, state_revision=99)


def test_the_first_records_replace_restored_machines_but_no_later_change() -> None:
    load_kinds()
    state, _ = ConfigState().with_change({"machines.gw-2": OTHER})
    state, _ = state.with_change(service.first_records(state, FRESH))
    stored = service.membership_of(state)
    assert stored is not None
    assert stored.machines == (LOCAL,)
    state, _ = state.with_change({"machines.gw-2": OTHER})
    assert service.first_records(state, FRESH) == {}


def test_a_record_of_a_newer_version_is_not_mistaken_for_a_removal() -> None:
    load_kinds()
    draft = Draft(ConfigState())
    draft.set_entry("machines.gw-1", parse_bundle_value("machines.gw-1", b'{"v":99}', 1, 0.0))
    state, _ = draft.build(1, "bucket")
    assert service.has_unreadable_records(state)
    assert not service.has_unreadable_records(ConfigState())


async def test_a_machine_stays_ready_during_a_poll(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sync = MembershipSync(MachineDirectory(tmp_path), LOCAL.id, SAVED)
    sync.live = True
    during = []

    def fail(*_: object) -> None:
        during.append(sync.live)
        raise Unreachable("connection refused")

    monkeypatch.setattr("smartgw.machine.supervisor.sync.send_api_request", fail)
    await sync.poll(ApiEndpoint("127.0.0.1:1"))
    assert (during, sync.live) == ([True], False)
