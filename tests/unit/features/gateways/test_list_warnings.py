"""The warnings below the table of `smartgw gateways`."""

import pytest

from smartgw.features.gateways.cli import _warnings


@pytest.mark.parametrize(
    ("degraded", "expected"),
    [(False, []), (True, ["gw-1 is falling behind: it has not applied the latest changes"])],
)
def test_a_pending_change_is_worth_a_warning_only_once_it_is_late(degraded, expected):
    config = {"status": "pending", "degraded": degraded, "refused": []}
    assert list(_warnings({"gateway": "gw-1", "config": config})) == expected
