"""Sends the requests of scenarios, each on a new connection."""

import contextlib
import http.client
import json
import socket
import ssl
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from typing import Any

from h2 import events
from h2.connection import H2Connection

from tests.support.kubernetes.echo import ECHO_HEADER, SET_HEADER
from tests.support.kubernetes.scenarios import Request

_TIMEOUT = 10.0
_WEBSOCKET_HEADERS = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "c2l4dGVlbiBieXRlcyAuLg==",
}
_GRPC_STATUSES = {400: 13, 401: 16, 403: 7, 404: 12, 429: 14, 502: 14, 503: 14, 504: 14}
"""How gRPC clients interpret a response without `grpc-status`. Any other is 2, UNKNOWN."""


@dataclass
class Response:
    """A response. For gRPC, `status` is the gRPC status and `headers` includes the trailers."""

    status: int
    headers: dict[str, str]
    certificate: bytes | None = None

    @property
    def echo(self) -> Any:
        """The backend's description of the request, or None if no backend responded."""
        return json.loads(self.headers.get(ECHO_HEADER, "null"))


def joined(headers: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return headers by lowercase name, with repeated lines joined by commas."""
    values: dict[str, list[str]] = {}
    for name, value in headers:
        values.setdefault(name.lower(), []).append(value)
    return {name: ",".join(lines) for name, lines in values.items()}


def send(address: tuple[str, int], request: Request) -> Response:
    """Send a request whose `host` and `tls` are filled in. Raises OSError or HTTPException."""
    headers = dict(request.headers)
    if request.backend_sets:
        headers[SET_HEADER] = json.dumps(request.backend_sets)
    http2 = request.protocol in ("h2c", "grpc")
    with contextlib.ExitStack() as stack:
        connection = stack.enter_context(socket.create_connection(address, _TIMEOUT))
        certificate = None
        if request.tls:
            sni = request.sni or request.host.partition(":")[0]
            connection = _tls_context(http2).wrap_socket(connection, server_hostname=sni)
            certificate = stack.enter_context(connection).getpeercert(binary_form=True)
        response = (_send_http2 if http2 else _send_http1)(connection, request, headers)
    response.certificate = certificate
    return response


@cache
def _tls_context(http2: bool) -> ssl.SSLContext:
    # The runner compares the certificate with the one in the Secret instead of verifying it.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2" if http2 else "http/1.1"])
    return context


def _send_http1(connection: socket.socket, request: Request, headers: dict[str, str]) -> Response:
    if request.protocol == "websocket":
        headers |= _WEBSOCKET_HEADERS
    if request.body_bytes or request.method in ("POST", "PUT", "PATCH"):
        headers["Content-Length"] = str(request.body_bytes)
    lines = [f"{request.method} {request.path} HTTP/1.1", f"Host: {request.host}"]
    lines += [f"{name}: {value}" for name, value in headers.items()]
    # The server may reject the request without reading its body.
    with contextlib.suppress(ConnectionError):
        connection.sendall("\r\n".join([*lines, "", ""]).encode() + bytes(request.body_bytes))
    with http.client.HTTPResponse(connection, method=request.method) as response:
        response.begin()
        if response.status == 101:
            connection.sendall(b"\x81\x84" + bytes(4) + b"ping")
            assert response.fp.read(6) == b"\x81\x04ping", "the message was not echoed"
        response.read()
        return Response(response.status, joined(response.getheaders()))


def _send_http2(connection: socket.socket, request: Request, headers: dict[str, str]) -> Response:
    grpc = request.protocol == "grpc"
    if grpc:
        headers |= {"content-type": "application/grpc", "te": "trailers"}
    pseudo_headers = {
        ":method": request.method,
        ":scheme": "https" if request.tls else "http",
        ":authority": request.host,
        ":path": request.path,
    }
    session = H2Connection()
    session.initiate_connection()
    session.send_headers(1, [*(pseudo_headers | headers).items()], end_stream=not grpc)
    if grpc:
        session.send_data(1, bytes(5), end_stream=True)
    lines: list[tuple[str, str]] = []
    ended = False
    while not ended:
        connection.sendall(session.data_to_send())
        if not (data := connection.recv(65536)):
            raise ConnectionError("the server closed the connection")
        for event in session.receive_data(data):
            if isinstance(event, events.ResponseReceived | events.TrailersReceived):
                lines += [(name.decode(), value.decode()) for name, value in event.headers]
            elif isinstance(event, events.StreamEnded):
                ended = True
            elif isinstance(event, events.StreamReset) and not ended:
                raise ConnectionError("the server reset the stream")
    received = joined(lines)
    status = int(received[":status"])
    if grpc:
        status = int(received.get("grpc-status", _GRPC_STATUSES.get(status, 2)))
    return Response(status, received)
