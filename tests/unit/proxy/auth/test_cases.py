"""The cases of keys, fields, tokens and scopes, which others can run, too (14.24)."""

import pytest

from tests.support.cases.callers import fields, keys, scopes, tokens
from tests.support.cases.domains import Outcome
from tests.support.paths import DATA_DIR

FOLDER = DATA_DIR / "admission"


@pytest.mark.parametrize(
    "case",
    [one for part in (keys, fields, tokens, scopes) for one in part(FOLDER)],
    ids=lambda case: case[0],
)
def test_case(case: Outcome) -> None:
    """14.4 to 14.9: what counts as a credential, and what it opens."""
    _, want, got = case
    assert got == want
