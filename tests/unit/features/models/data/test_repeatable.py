"""Which model calls may be sent to a second server."""

import pytest

from smartgw.features.models.data.fallback import is_repeatable
from smartgw.features.models.data.operations import FORMATS
from tests.unit.features.models.data.test_call_limits import parse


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


@pytest.mark.parametrize(
    ("target", "fields", "repeatable"),
    [
        (b"/v1/responses", {"tools": [{"type": "function"}, {"type": "web_search"}]}, True),
        (b"/v1/responses", {"tools": [{"type": "mcp"}]}, False),
        (b"/v1/responses", {"tools": [{"type": "invented"}]}, False),
        (b"/v1/messages", {"mcp_servers": [{"name": "a"}]}, False),
        (b"/v1/messages", {"mcp_servers": []}, True),
    ],
)
def test_a_providers_tool_may_write(
    target: bytes, fields: dict[str, object], repeatable: bool
) -> None:
    call = FORMATS[target]
    assert is_repeatable(call, target, parse(call.layout, {"store": False, **fields})) is repeatable
