"""Method override headers reach an app only if they cannot bypass a restriction on methods."""

import pytest

from tests.support.in_process.proxy import ADMITTED, InProcessProxy, bearer

OVERRIDES = dict.fromkeys(
    ("X-HTTP-Method-Override", "x_http_method_override", "X-HTTP-Method", "X-Method-Override"),
    "DELETE",
)
ALL = {"name": "all"}
DELETE = {"name": "delete", "match": [{"methods": ["DELETE"]}]}
GUARD = {"plugins": [{"ip_filter": {"allow": ["10.0.0.0/8"]}}]}


async def received_overrides(proxy: InProcessProxy, headers: dict[str, str]) -> int:
    """Send a POST with every override header, and return how many of them reach the host."""
    sent = OVERRIDES | headers | {"X-Other": "kept"}
    assert await proxy.send("shop", sent, request="POST /") == ADMITTED
    lines = proxy.host.received[-1].request.lines
    assert b"X-Other: kept" in lines
    return sum(line.endswith(b"DELETE") for line in lines)


@pytest.mark.parametrize(
    ("rules", "is_removed"),
    [
        ({"routes": [DELETE | GUARD, ALL]}, True),
        ({"routes": [DELETE | {"to": "no"}, ALL], "upstreams": {"no": {"status": 403}}}, True),
        ({"routes": [{"name": "post", "match": [{"methods": ["POST"]}]}]}, True),
        ({"routes": [DELETE, ALL]}, False),
        ({"routes": [{"name": "admin", "match": [{"path": "/admin"}], **GUARD}, ALL]}, False),
        (None, False),
    ],
)
async def test_routes_that_restrict_methods(rules: object, is_removed: bool) -> None:
    proxy = InProcessProxy()
    proxy.put_app("shop", rules=rules)
    assert await received_overrides(proxy, {}) == (0 if is_removed else len(OVERRIDES))


@pytest.mark.parametrize(("scope", "is_removed"), [("POST /*", True), ("* /", False)])
async def test_keys_that_restrict_methods(scope: str, is_removed: bool) -> None:
    proxy = InProcessProxy()
    proxy.put_app("shop", callers=["keys"])
    key = proxy.put_key("ann", "shop", scopes=(scope,))
    assert await received_overrides(proxy, bearer(key)) == (0 if is_removed else len(OVERRIDES))
    await proxy.authenticator.stop()
