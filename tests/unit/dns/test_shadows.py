"""Tests reporting names that shadow a wildcard but have no address."""

import pytest

from smartgw_dns.zones.lint import shadows
from tests.support.dns.zones import wire, zone


@pytest.mark.parametrize(
    ("records", "hidden"),
    [
        ("* A 192.0.2.1\nshop TXT x\n", [("shop", ("TXT",))]),
        # RFC 4592 2.2.2: a name below is enough.
        ("* A 192.0.2.1\n_acme.shop TXT x\n", [("shop", ())]),
        ("* A 192.0.2.1\nshop A 192.0.2.2\nblog CNAME shop\nshop TXT x\n", []),
        ("* 20 GATEWAYS all\nblog 20 GATEWAYS owner\nshop TXT x\n", [("shop", ("TXT",))]),
        # Without a wildcard nothing is hidden.
        ("shop TXT x\n", []),
    ],
)
def test_names_that_shadow_a_wildcard(
    records: str, hidden: list[tuple[str, tuple[str, ...]]]
) -> None:
    """A TXT record at an app's hostname stops the wildcard from matching."""
    found = shadows(zone(records), wire("z."))
    assert [shadow for shadow in found if shadow is not None] == hidden
