"""Other machines cannot block the query that precedes a start."""

import asyncio
import socket
import ssl
from pathlib import Path

import pytest

from smartgw.features.gateways.local import peer_check
from smartgw.features.gateways.local.peer_check import PeerAnswer, PeerQuery
from tests.support.clients.tls import write_certificate


async def test_a_silent_machine_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_check, "QUERY_SECONDS", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert await peer_check.send(listener.getsockname(), PeerQuery()) == PeerAnswer()


def _response(body: bytes) -> bytes:
    return b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)


NOTICES = b'{"notices": {"id": "signature"}}'
RESPONSES = {
    "valid": _response(NOTICES),
    "empty": b"",
    "truncated": _response(NOTICES)[:-1],
    "large body": _response(NOTICES + b" " * 70_000),
    "large head": b"x" * 70_000,
    "no length": b"HTTP/1.1 200 OK\r\n\r\n" + NOTICES,
    "wrong type": _response(b"[]"),
}


@pytest.mark.parametrize("case", RESPONSES)
async def test_only_a_valid_response_counts(
    case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"}")
        writer.write(RESPONSES[case])
        writer.transport.abort()

    monkeypatch.setattr(peer_check, "QUERY_SECONDS", 60.0)
    files = write_certificate(tmp_path)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files["certificate"], files["key"])
    async with await asyncio.start_server(respond, "127.0.0.1", 0, ssl=tls) as server:
        answer = await peer_check.send(server.sockets[0].getsockname(), PeerQuery())
    assert answer.notices == ({"id": "signature"} if case == "valid" else {})
