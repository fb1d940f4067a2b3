"""`init` notices that DNS may already be right for a machine behind NAT and a firewall."""

from types import SimpleNamespace
from typing import Any

import pytest

from smartgw.machine.cli.setup import unconfirmed_public_address


@pytest.mark.parametrize(
    ("address", "resolved", "expected"),
    [
        ("10.0.0.5", "8.8.8.8", "8.8.8.8"),
        ("10.0.0.5", "10.0.0.6", None),
        ("9.9.9.9", "8.8.8.8", None),
    ],
)
def test_only_a_private_machine_may_own_the_public_address_in_dns(
    address: str, resolved: str, expected: str | None
) -> None:
    machine: Any = SimpleNamespace(address=address, public_address=address)
    assert unconfirmed_public_address(machine, {resolved}) == expected
