"""Runs the portable test cases for keys, headers, tokens and scopes (14.24)."""

import pytest

from tests.support.cases.callers import fields, keys, scopes, tokens
from tests.support.cases.domains import Outcome
from tests.support.paths import DATA_DIR

FOLDER = DATA_DIR / "admission"


@pytest.mark.parametrize(
    "case",
    [entry for part in (keys, fields, tokens, scopes) for entry in part(FOLDER)],
    ids=lambda case: case[0],
)
def test_case(case: Outcome) -> None:
    """14.4 to 14.9: which credentials are recognized, and what they grant access to."""
    _, want, got = case
    assert got == want
