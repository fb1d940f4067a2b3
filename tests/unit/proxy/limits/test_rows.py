"""Every row of tests/data/ratelimit/sequences.tsv has a test that names it."""

import re

from tests.support.paths import REPO

TESTS = REPO / "tests"
ROWS = TESTS / "data/ratelimit/sequences.tsv"
# A batch of eleven queries is rejected as malformed before any rate limit applies.
DNS_API_ROWS = {"R15"}


def test_every_row_has_a_test() -> None:
    """Each sequence is tested against the core, a real Valkey or real sockets."""
    rows = set(re.findall(r"^(R[0-9]+)\t", ROWS.read_text(), re.MULTILINE))
    named: set[str] = set()
    for path in (
        *TESTS.glob("*/proxy/limits/*.py"),
        TESTS / "unit/base/test_client_key.py",
        *TESTS.glob("*/proxy/test_*limit*"),
    ):
        named.update(re.findall(r"\bR[0-9]{2}\b", path.read_text()))
    assert len(rows) == 16
    assert rows - DNS_API_ROWS <= named
