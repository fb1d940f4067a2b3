"""Another tenant's page and a visitor's cookies, over HTTP/2 and between clusters."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from urllib.parse import urlsplit

from smartgw.features.apps.records import register
from tests.support.clients.http2 import Http2Client
from tests.support.clients.raw_http import Downstream
from tests.support.in_process.wired_gateways import wired_gateways

NEIGHBOR, OWN = "https://neighbor.apps.test", "https://shop.apps.test"


def over_http2(url, method, origin):
    server = SimpleNamespace(downstream=lambda: Downstream(("127.0.0.1", urlsplit(url).port)))
    with Http2Client(server, "shop.apps.test") as client:
        headers = ("origin", origin), ("cookie", "a=1"), ("cookie", "b=2")
        return client.read_response(client.request("/", method, *headers)).status


async def test_only_the_apps_own_pages_use_its_cookies(tmp_path):
    async with wired_gateways(tmp_path, "c1", "c2") as (near, far):
        host = await far.add_host()
        shop = replace(register(app_id="shop"), owner="c2", owner_epoch=2)
        for gateway in (near, far):
            await gateway.write(shop, register(app_id="neighbor", tenant="rival"))
        for gateway in (near, far):
            host.requests.clear()
            for method, origin, status in (
                ("POST", NEIGHBOR, 403),
                ("GET", NEIGHBOR, 200),
                ("POST", OWN, 200),
            ):
                headers = {"Origin": origin, "Cookie": "a=1; b=2"}
                assert (await gateway.send(method, headers=headers)).status == status
                assert await asyncio.to_thread(over_http2, gateway.url, method, origin) == status
            cookies = [request.headers.get("Cookie") for request in host.requests]
            assert cookies == [None, None, "a=1; b=2", "a=1; b=2"]
