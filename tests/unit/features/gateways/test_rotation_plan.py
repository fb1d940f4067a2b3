"""Tests the phases of key rotations."""

from dataclasses import replace
from typing import Any

import pytest

from smartgw.features.gateways.local.keys import PrivateKeys
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import Cluster, Installation, Machine, Ports, Rotation
from smartgw.features.gateways.rotation import plan
from smartgw.features.kinds import load_kinds
from smartgw.state.config_state import StateChange
from smartgw.state.interface import ChangeRefused
from smartgw.state.kinds import key_of
from smartgw_hosts.protocol.identity import Identity


def keys_of(name: str) -> PrivateKeys:
    return PrivateKeys(Identity.from_seed(name.encode().ljust(32)))


def machine(name: str, cluster: str) -> Machine:
    return Machine(
        id=name,
        cluster=cluster,
        address="127.0.0.1",
        public_address="127.0.0.1",
        ports=Ports(),
        keys=keys_of(name).public,
        state="active",
        joined_at=0,
        version="1",
    )


class Records:
    """The records of two machines in east and one in west."""

    def __init__(self) -> None:
        load_kinds()
        self._records: dict[str, Any] = {}
        self.put(Cluster(id="east", keys=("old-east",)), Cluster(id="west", keys=("old-west",)))
        self.put(machine("a", "east"), machine("b", "east"), machine("c", "west"))

    def __getitem__(self, key: str) -> Any:
        return self._records[key]

    @property
    def membership(self) -> Membership:
        def of(model: type) -> tuple[Any, ...]:
            return tuple(record for record in self._records.values() if isinstance(record, model))

        return Membership(
            installation=Installation(id="i", domain="d", nats_account="", nats_system_account=""),
            clusters=of(Cluster),
            machines=of(Machine),
            rotations=of(Rotation),
        )

    def put(self, *records: Any) -> None:
        self.apply({key_of(record): record for record in records})

    def apply(self, change: StateChange) -> None:
        """Apply a change, and then every transition that it allows."""
        while change:
            self._records.update(change)
            change = plan.advance(self.membership, now=1.0)

    def report(self, names: str, obstacle: str | None = None) -> None:
        lines = "\n".join(plan.progress_line(entry, obstacle) for entry in self.membership.rotating)
        for name in names:
            self.put(replace(self[f"machines.{name}"], progress=((plan.STEP, lines),)))

    def remove(self, name: str) -> None:
        change = plan.after_removal(self.membership, self[f"machines.{name}"])
        self.apply({**change, f"machines.{name}": None})


def holders(rotation: Rotation) -> str:
    return "".join(name for name in "abcd" if keys_of(name).public.box in dict(rotation.sealed))


def test_each_phase_waits_for_every_machine_of_every_cluster() -> None:
    records = Records()
    records.apply(plan.request(records.membership, ["cluster-key"], force=False))
    east = records["rotations.cluster-key-east"]
    assert holders(east) == "ab"
    assert holders(records["rotations.cluster-key-west"]) == "c"

    both = ("old-east", east.new_key)
    for phase, listed in (("add", both), ("switch", both), ("drop", (east.new_key,))):
        records.report("ab")
        east = records["rotations.cluster-key-east"]
        assert (east.phase, records["clusters.east"].keys) == (phase, listed)
        (obstacle,) = plan.obstacles(records.membership, east)
        # Every healthy machine is in this state for a moment, so removing it is bad advice.
        assert obstacle == "c: has not completed this phase yet"
        records.report("c")
    assert not records.membership.rotating


def test_repeating_the_request_changes_nothing() -> None:
    records = Records()
    records.apply(plan.request(records.membership, ["encryption-key"], force=False))
    before = records.membership
    records.apply(plan.request(before, ["encryption-key"], force=False))
    assert records.membership == before


def test_removal_rotates_only_what_the_machine_held() -> None:
    records = Records()
    records.remove("b")
    rotations = {entry.id: holders(entry) for entry in records.membership.rotating}
    assert rotations == {"encryption-key": "ac", "cluster-key-east": "a"}


@pytest.mark.parametrize("completed_phases", [0, 1, 2])
def test_key_that_a_removed_machine_received_is_replaced_again(completed_phases: int) -> None:
    records = Records()
    records.apply(plan.request(records.membership, ["encryption-key"], force=False))
    known = records["rotations.encryption-key"].new_key
    for _ in range(completed_phases):
        records.report("abc")

    records.remove("b")
    for _ in range(6):
        records.report("ac")

    assert not records.membership.rotating
    assert records["rotations.encryption-key"].new_key != known


def test_machine_can_join_before_the_switch_but_not_during_it() -> None:
    records = Records()
    records.apply(plan.request(records.membership, ["encryption-key"], force=False))
    plan.check_not_switching(records.membership)
    records.put(replace(machine("d", "west"), state="joining"))
    records.report("abc")
    records.put(machine("d", "west"))
    assert holders(records["rotations.encryption-key"]) == "abcd"

    records.report("d")  # the other machines' reports were about the previous key
    assert records["rotations.encryption-key"].phase == "add"
    records.report("abc")
    with pytest.raises(ChangeRefused, match="switching to new keys"):
        plan.check_not_switching(records.membership)


def test_new_secrets_are_sealed_only_to_new_machine_keys() -> None:
    records = Records()
    records.apply(plan.request(records.membership, ["encryption-key", "machine-keys"], force=False))
    for name in "abc":
        records.put(replace(records[f"machines.{name}"], other_keys=keys_of(f"new {name}").public))
    for _ in range(3):
        assert records["rotations.encryption-key"].phase == "requested"
        records.report("abc")

    assert records["machines.a"].trusted_keys == (keys_of("new a").public,)
    sealed = dict(records["rotations.encryption-key"].sealed)[keys_of("new a").public.box]
    assert keys_of("new a").unseal(sealed).startswith(b"smartgw-seed:")
    with pytest.raises(ValueError, match="not encrypted for this machine"):
        keys_of("a").unseal(sealed)
