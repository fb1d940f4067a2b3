"""Which model calls may be sent to a second server."""

import pytest

from smartgw.features.models.data.fallback import is_repeatable


@pytest.mark.parametrize(
    ("target", "repeatable"),
    [
        (b"/v1/tokenize", True),
        (b"/v1/tokenize?a=1", True),
        (b"/v1/responses/r1/cancel", False),
        (b"/v1/files", False),
    ],
)
def test_operations_with_an_unparsed_body(target: bytes, repeatable: bool) -> None:
    """An operator-defined operation may be a write, so it must not be sent twice."""
    assert is_repeatable(None, target, None) is repeatable
