"""An app that is its own host. Usage: python3 server.py HOST_ID PORT."""

import sys
from collections.abc import AsyncIterator
from pathlib import Path

from aiohttp import web

from smartgw_hosts.agent import HostAgent
from smartgw_hosts.middleware import aiohttp_middleware

host_id, port = sys.argv[1], int(sys.argv[2])
token = Path("join-token").read_text()
agent = HostAgent.join(token, host_id=host_id, address=f"http://10.0.0.5:{port}")


async def hello(request: web.Request) -> web.Response:
    return web.Response(text=f"hello from {host_id}\n")


async def run_agent(app: web.Application) -> AsyncIterator[None]:
    async with agent:
        yield


app = web.Application(middlewares=[aiohttp_middleware(agent)])
app.router.add_route("*", "/", hello)
app.cleanup_ctx.append(run_agent)
web.run_app(app, host="10.0.0.5", port=port, keepalive_timeout=90)
