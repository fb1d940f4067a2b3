"""Nobody pays for requests to a site that is off or closed, whatever their status."""

from pathlib import Path

import bcrypt
import pytest
from aiohttp import ClientSession

from tests.support.in_process.gateway import BASE_DOMAIN, gateway_with_https


@pytest.mark.extended
async def test_a_redirect_is_a_refusal_if_the_site_is_off_or_closed(tmp_path: Path) -> None:
    users = {"anna": bcrypt.hashpw(b"correct horse", bcrypt.gensalt(10)).decode()}

    async def visit(app: str, scheme: str) -> int:
        host = f"{app}.{BASE_DOMAIN}"
        headers = {"Host": host, "X-Forwarded-Proto": scheme, "Accept": "text/html"}
        url = f"http://{gateway.core.settings.listen.http[0]}/"
        async with session.get(url, headers=headers, allow_redirects=False) as response:
            return response.status

    async with gateway_with_https(tmp_path) as gateway, ClientSession() as session:
        await gateway.ok("PUT apps/open", {})
        await gateway.ok("PUT apps/off", {"state": "suspended"})
        await gateway.ok("PUT apps/keys", {"callers": ["keys"]})
        await gateway.ok("PUT apps/private", {})
        await gateway.ok("PUT apps/private/rules", {"plugins": [{"sign_in": {"users": users}}]})
        apps = ("open", "off", "keys", "private")
        assert [await visit(app, "http") for app in apps] == [308] * len(apps)
        assert [await visit(app, "https") for app in apps] == [503, 503, 401, 302]
        await gateway.core.monitor.flush()
        rows = (await gateway.ok("GET usage?group_by=app"))["usage"]
    counts = {row["app_id"]: (row["calls"], row["failures"], row["refusals"]) for row in rows}
    assert counts == {"open": (2, 1, 0), "off": (0, 0, 2), "keys": (0, 0, 2), "private": (0, 0, 2)}
