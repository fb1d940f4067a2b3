"""Tests which faults a schedule combines with a restore."""

import pytest

from tests.chaos.schedule import generate
from tests.chaos.topology import HOSTS


@pytest.mark.extended
def test_no_host_is_replaced_during_a_restore() -> None:
    wiped = {
        fault.machine
        for *faults, operation in generate(seed=7, episodes=3000)
        for fault in faults
        if operation.kind == "restore" and fault.kind == "wipe-machine"
    }
    assert wiped
    assert wiped.isdisjoint(HOSTS)
