"""Which machines may join or leave."""

from dataclasses import replace

import pytest

from smartgw.features.gateways import changes
from smartgw.features.gateways.local.keys import PrivateKeys
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import (
    Installation,
    Machine,
    MachineKeys,
    MachineState,
    Ports,
)
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.state.interface import ChangeRefused
from smartgw_hosts.protocol.identity import Identity

TOKEN = EnrollmentToken("t", digest="", apps=(), role="gateway", uses=1, expires=100)


def machine(name: str, state: MachineState = "active") -> Machine:
    return Machine(
        id=name,
        cluster="east",
        address="10.0.0.1",
        public_address="10.0.0.1",
        ports=Ports(),
        keys=MachineKeys(**dict.fromkeys(MachineKeys.__slots__, name)),
        state=state,
        joined_at=0,
        version="1",
    )


def members(*machines: Machine) -> Membership:
    installation = Installation(id="i", domain="test", nats_account="", nats_system_account="")
    return Membership(installation=installation, clusters=(), machines=machines)


def test_used_token_admits_only_the_same_keys_until_it_expires() -> None:
    joiner = machine("b")
    used = changes.with_machine(TOKEN, joiner)
    assert changes.with_machine(used, joiner) == used
    changes.check_token(used, joiner, now=99)
    with pytest.raises(ChangeRefused, match="has expired"):
        changes.check_token(used, joiner, now=100)
    for field in MachineKeys.__slots__:
        impostor = replace(joiner, keys=replace(joiner.keys, **{field: "other"}))
        with pytest.raises(ChangeRefused, match="already used by b"):
            changes.check_token(used, impostor, now=0)


def test_address_is_a_duplicate_only_if_a_port_is_too() -> None:
    membership = members(machine("a"))
    other_ports = Ports(http=1, https=2, peers=3, nats=4, nats_routes=5, redis=6, internal=7)
    changes.check_vacancy(membership, "b", "10.0.0.1", other_ports)
    changes.check_vacancy(membership, "b", "10.0.0.2", Ports())
    with pytest.raises(ChangeRefused, match='belongs to the machine "a"'):
        changes.check_vacancy(membership, "b", "10.0.0.1", replace(other_ports, nats=4222))


@pytest.mark.parametrize("state", ["joining", "leaving", "removed"])
def test_one_change_at_a_time(state: MachineState) -> None:
    membership = members(machine("a"), machine("b", state))
    changes.check_no_change(membership, besides="b")
    with pytest.raises(ChangeRefused, match=f'"b" is still {state}'):
        changes.check_vacancy(membership, "c", "10.0.0.3", Ports())
    with pytest.raises(ChangeRefused, match="last machine"):
        changes.check_not_last(membership, machine("a"))


def test_leaving_needs_every_other_machine() -> None:
    membership = members(machine("a"), machine("b"), machine("c"))
    changes.check_others_running(membership, machine("a"), running={"b", "c"})
    with pytest.raises(ChangeRefused, match="smartgw gateways remove c"):
        changes.check_others_running(membership, machine("a"), running={"a", "b"})


def test_record_that_would_break_the_other_machines_files_is_rejected() -> None:
    keys = PrivateKeys(Identity.from_seed(bytes(32))).public
    valid = replace(machine("a"), keys=keys)
    changes.check_record(valid)
    for address in ('fd00::1%"\n', "0.0.0.0", "169.254.169.254"):
        with pytest.raises(ValueError, match="address"):
            changes.check_record(replace(valid, address=address))
    invalid = [(field, "other") for field in MachineKeys.__slots__]
    invalid += [("ca", keys.ca.strip()), ("ca", keys.ca * 2), ("box", "A" * 43 + "=")]
    for field, value in invalid:
        with pytest.raises(ValueError, match="keys"):
            changes.check_record(replace(valid, keys=replace(keys, **{field: value})))


@pytest.mark.parametrize(
    ("state", "now", "expected"),
    [("joining", 59, True), ("joining", 60, False), ("active", 1, False), ("leaving", 900, True)],
)
def test_a_stuck_join_is_no_longer_a_transition(
    state: MachineState, now: float, expected: bool
) -> None:
    assert changes.is_in_transition(machine("a", state), now) is expected
