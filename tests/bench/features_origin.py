"""The servers behind the proxies of `./run bench features`.

nginx serves whatever it can, so that the proxies get their full load. This module's program serves
WebSockets, event streams and gRPC, and runs an app with and without the SDK.
"""

import asyncio
import json
import sys
from pathlib import Path

import grpc
import uvloop
from aiohttp import web

from smartgw_hosts.agent import HostAgent
from smartgw_hosts.middleware import aiohttp_middleware
from tests.bench.features_calls import source_code

NGINX_PORT, AIOHTTP_PORT, GRPC_PORT, SDK_PORT, LOGIN_PORT = range(3100, 3105)
FILES = {"20k.txt": 20_000, "2m.txt": 2_000_000, "64k": 64 << 10, "1m": 1 << 20}
EVENTS = 100
GRPC_METHOD = "/bench.Echo/Echo"

_USAGE = {"prompt_tokens": 9, "completion_tokens": 2, "input_tokens": 9, "output_tokens": 2}
_REPLY = json.dumps({"id": "c", "choices": [{"message": {"content": "Hi"}}], "usage": _USAGE})
_EVENT = b'data: {"id":"chatcmpl-1","object":"chat.completion.chunk","model":"m",%b}\n\n'
_EVENT_SECONDS = 0.002


def nginx_conf(folder: Path) -> str:
    """Write the files that nginx serves, and return its configuration."""
    for name, size in FILES.items():
        (folder / name).write_bytes(source_code().encode()[:size])
    # The internal hop makes nginx read the whole request body before it responds, as apps do.
    return f"""\
access_log off; sendfile on; open_file_cache max=10; client_body_buffer_size 16m;
types {{ text/plain txt; }} default_type application/octet-stream;
upstream reply {{ server unix:{folder}/reply.sock; keepalive 64; keepalive_requests 1000000000; }}
server {{ listen unix:{folder}/reply.sock; default_type application/json; return 200 '{_REPLY}'; }}
server {{ listen {LOGIN_PORT}; add_header Remote-User anna; return 200; }}
server {{
  listen 127.0.0.1:{NGINX_PORT}; add_header X-Trace $request_id;
  location / {{ return 200 "{"x" * 992}$request_id"; }}
  location /files/ {{ alias {folder}/; }}
  location /v1/ {{
    proxy_pass http://reply; proxy_http_version 1.1; proxy_set_header Connection "";
    proxy_pass_request_body off; proxy_set_header Content-Length "";
  }}
}}
"""


async def _page(_: web.Request) -> web.Response:
    return web.Response(text="x" * 1_024)


async def _echo_messages(request: web.Request) -> web.WebSocketResponse:
    socket = web.WebSocketResponse()
    await socket.prepare(request)
    async for message in socket:
        await socket.send_bytes(message.data)
    return socket


async def _stream_events(request: web.Request) -> web.StreamResponse:
    await request.read()
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
    await response.prepare(request)
    for _ in range(EVENTS):
        await response.write(_EVENT % b'"choices":[{"index":0,"delta":{"content":" word"}}]')
        await asyncio.sleep(_EVENT_SECONDS)
    usage = b'"choices":[],"usage":%b' % json.dumps(_USAGE).encode()
    await response.write_eof(_EVENT % usage + b"data: [DONE]\n\n")
    return response


async def _echo_call(message: bytes, _context: object) -> bytes:
    return message


async def _listen(app: web.Application, address: str, port: int) -> None:
    app.router.add_get("/items/{number}", _page)
    app.router.add_get("/ws", _echo_messages)
    app.router.add_post("/v1/chat/completions", _stream_events)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, address, port).start()


async def _serve(address: str, join_token: str) -> None:
    _, service, method = GRPC_METHOD.split("/")
    methods = {method: grpc.unary_unary_rpc_method_handler(_echo_call)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler(service, methods)])
    server.add_insecure_port(f"127.0.0.1:{GRPC_PORT}")
    await server.start()
    agent = HostAgent.join(join_token, address=f"http://{address}:{SDK_PORT}", host_id="sdk")
    await _listen(web.Application(), "127.0.0.1", AIOHTTP_PORT)
    await _listen(web.Application(middlewares=[aiohttp_middleware(agent)]), address, SDK_PORT)
    async with agent:
        await server.wait_for_termination()


if __name__ == "__main__":
    uvloop.run(_serve(*sys.argv[1:]))
