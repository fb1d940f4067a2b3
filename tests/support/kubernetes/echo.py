"""The backend of the scenarios. It runs in pods as `python echo.py NAME PORT`.

Every response describes its request as JSON in the `x-echo` header, which also works for HEAD,
gRPC and WebSocket. The server speaks HTTP/1.1 and cleartext HTTP/2 on the same port.
"""

import asyncio
import base64
import contextlib
import hashlib
import json
import sys
from functools import partial

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection

ECHO_HEADER = "x-echo"
SET_HEADER = "x-echo-set"
"""A request header with a JSON object of headers to add to the response."""
_WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"

Headers = list[tuple[str, str]]


def _response_headers(
    name: str, protocol: str, method: str, path: str, headers: Headers
) -> Headers:
    echo = {"backend": name, "protocol": protocol, "method": method, "path": path}
    extra = json.loads(dict(headers).get(SET_HEADER, "{}"))
    return [(ECHO_HEADER, json.dumps(echo | {"headers": headers})), *extra.items()]


async def _serve_http1(
    name: str, head: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    while True:
        first, *lines = head.decode("latin1").removesuffix("\r\n\r\n").split("\r\n")
        method, path, protocol = first.split(" ")
        pairs = (line.split(":", 1) for line in lines)
        headers = [(key.lower(), value.strip()) for key, value in pairs]
        received = dict(headers)
        await reader.readexactly(int(received.get("content-length", 0)))
        if "transfer-encoding" in received:
            await reader.readuntil(b"0\r\n\r\n")
        response = _response_headers(name, protocol, method, path, headers)
        if key := received.get("sec-websocket-key"):
            digest = hashlib.sha1((key + _WEBSOCKET_GUID).encode()).digest()
            response += [("connection", "upgrade"), ("upgrade", "websocket")]
            response.append(("sec-websocket-accept", base64.b64encode(digest).decode()))
            writer.write(_http1_head("101 Switching Protocols", response))
            await _echo_frames(reader, writer)
        writer.write(_http1_head("200 OK", [*response, ("content-length", "0")]))
        head = await reader.readuntil(b"\r\n\r\n")


def _http1_head(status: str, headers: Headers) -> bytes:
    lines = [f"HTTP/1.1 {status}", *(f"{key}: {value}" for key, value in headers), "", ""]
    return "\r\n".join(lines).encode("latin1")


async def _echo_frames(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Echo WebSocket frames of up to 125 bytes until the client disconnects."""
    while True:
        opcode, length, *mask = await reader.readexactly(6)
        payload = await reader.readexactly(length & 0x7F)
        unmasked = (byte ^ mask[index % 4] for index, byte in enumerate(payload))
        writer.write(bytes([opcode, len(payload), *unmasked]))


async def _serve_http2(
    name: str, data: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    connection = H2Connection(H2Configuration(client_side=False))
    connection.initiate_connection()
    requests: dict[int, Headers] = {}
    while data:
        for event in connection.receive_data(data):
            if isinstance(event, events.RequestReceived):
                requests[event.stream_id] = [(k.decode(), v.decode()) for k, v in event.headers]
            elif isinstance(event, events.DataReceived):
                connection.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            elif isinstance(event, events.StreamEnded):
                _respond_http2(name, connection, event.stream_id, requests.pop(event.stream_id))
        writer.write(connection.data_to_send())
        data = await reader.read(65536)


def _respond_http2(name: str, connection: H2Connection, stream: int, headers: Headers) -> None:
    received = dict(headers)
    headers = [("host" if key == ":authority" else key, value) for key, value in headers]
    response = _response_headers(name, "HTTP/2", received[":method"], received[":path"], headers)
    response.insert(0, (":status", "200"))
    if received.get("content-type") == "application/grpc":
        connection.send_headers(stream, [*response, ("content-type", "application/grpc")])
        connection.send_data(stream, bytes(5))  # an empty message
        response = [("grpc-status", "0")]
    connection.send_headers(stream, response, end_stream=True)


async def serve(name: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Serve one connection as the backend `name`."""
    with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
        head = await reader.readuntil(b"\r\n\r\n")
        protocol = _serve_http2 if head.startswith(b"PRI ") else _serve_http1
        await protocol(name, head, reader, writer)


async def _main(name: str, port: str) -> None:
    server = await asyncio.start_server(partial(serve, name), "0.0.0.0", int(port))
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
