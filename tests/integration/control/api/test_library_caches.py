"""The HTTP libraries of the API server do not keep what strangers have sent."""

import asyncio
import gc

from aiohttp import web
from yarl import URL

from smartgw.settings.sections.timeouts import TimeoutsConfig
from tests.support.api.server import serving


async def refuse(request: web.Request) -> web.Response:
    return web.Response(status=401, text=f"{len(request.query)} {request.content_type}")


async def test_the_urls_of_past_requests_are_not_kept() -> None:
    application = web.Application()
    application.router.add_get("/", refuse)
    async with serving(application, TimeoutsConfig()) as address:
        server = URL(f"http://{address}")
        for number in range(20):
            reader, writer = await asyncio.open_connection(server.host, server.port)
            head = b"GET /?stranger=%d HTTP/1.1\r\nHost: gw\r\nConnection: close\r\n\r\n" % number
            writer.write(head)
            assert (await reader.read()).startswith(b"HTTP/1.1 401")
            writer.close()
            await writer.wait_closed()
    gc.collect()
    assert not [url for url in gc.get_objects() if type(url) is URL and "stranger" in url.query]
