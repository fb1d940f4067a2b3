"""Verifies the case files of `tests.support.cases.bundles` without a gateway."""

import json
from typing import Any

import pytest

from smartgw.features.kinds import load_kinds
from smartgw.features.remote.verify import BundleRecipient, VerifiedBundle
from smartgw.state.disk.bundle import BUNDLE, HighestSeen, SnapshotRefused
from smartgw_hosts.protocol.identity import PublicKey
from tests.support.paths import DATA_DIR

FOLDER = DATA_DIR / "bundles"
MANIFEST = json.loads((FOLDER / "bundles.json").read_text())


def rejection_reason(data: bytes, case: dict[str, Any]) -> str | None:
    load_kinds()
    recipient = BundleRecipient(case["cluster"], case["gateway"], [PublicKey.parse(case["key"])])
    seen = HighestSeen(case.get("seen", 0), case.get("seen_version"))
    try:
        VerifiedBundle().apply(data, recipient, seen)
    except SnapshotRefused as error:
        return error.fault
    return None


@pytest.mark.parametrize("case", MANIFEST["bundles"], ids=lambda case: case["file"])
def test_first_failed_check_is_the_reason(case: dict[str, Any]) -> None:
    """The checks run in the documented order."""
    assert rejection_reason((FOLDER / case["file"]).read_bytes(), MANIFEST | case) == case["reason"]


def test_a_declared_length_above_the_limit_is_oversize() -> None:
    data = (FOLDER / "good.bundle").read_bytes()
    oversize = data.replace(b" %b " % data.split()[3], b" %d " % (BUNDLE.max_bytes + 1), 1)
    assert rejection_reason(oversize, MANIFEST) == "oversize"
