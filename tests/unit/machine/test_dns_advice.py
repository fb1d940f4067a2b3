"""Commands give advice only about the DNS records that have to change."""

from types import SimpleNamespace
from typing import Any

import pytest

from smartgw.machine.cli.set_address import dns_steps
from smartgw.machine.cli.setup import dns_removal_lines

OLD, NEW, IPV6 = "192.0.2.1", "192.0.2.2", "2001:db8::1"


def machine(*addresses: str, name: str = "gw-1") -> Any:
    return SimpleNamespace(id=name, public_address=addresses[0], public_addresses=addresses)


@pytest.mark.parametrize(
    ("before", "after", "instruction"),
    [
        ((OLD, IPV6), (NEW, IPV6), f"Replace {OLD} in"),
        ((OLD,), (OLD, IPV6), "Add the new address"),
        ((OLD, IPV6), (OLD,), f"Delete {IPV6} from"),
    ],
)
def test_an_unchanged_address_is_not_mentioned(
    before: tuple[str, ...], after: tuple[str, ...], instruction: str
) -> None:
    text = " ".join(dns_steps("apps.test", machine(*before), machine(*after)))
    assert instruction in text
    assert {ip for ip in (OLD, NEW, IPV6) if ip in text} == set(before) ^ set(after)
    assert not list(dns_steps("apps.localhost", machine(*before), machine(*after)))


@pytest.mark.parametrize(
    ("domain", "remaining", "expected"),
    [("apps.test", NEW, [OLD]), ("apps.test", OLD, []), ("apps.localhost", NEW, [])],
)
def test_only_a_record_that_is_no_longer_needed_is_deleted(
    domain: str, remaining: str, expected: list[str]
) -> None:
    removed = [machine(OLD, name="gw-2"), machine(OLD, name="gw-3")]
    membership: Any = SimpleNamespace(
        installation=SimpleNamespace(domain=domain), active=[machine(remaining), *removed]
    )
    assert [line.split()[-1] for line in dns_removal_lines(membership, removed)] == expected
