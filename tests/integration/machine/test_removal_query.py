"""Other machines cannot block the query that precedes a start."""

import asyncio
import socket
import ssl
from dataclasses import replace
from pathlib import Path

import pytest

from smartgw.features.gateways.local import removals
from smartgw.features.gateways.records import Ports
from tests.support.tls import write_certificate
from tests.unit.machine.test_sync import LOCAL, OTHER, members


async def test_a_silent_machine_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(removals, "QUERY_SECONDS", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        silent = replace(OTHER, address="127.0.0.1", ports=Ports(peers=listener.getsockname()[1]))
        assert await removals.fetch_notices(members(LOCAL, silent, revision=1), LOCAL) == {}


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
        await reader.readuntil(b"]}")
        writer.write(RESPONSES[case])
        writer.transport.abort()

    monkeypatch.setattr(removals, "QUERY_SECONDS", 60.0)
    files = write_certificate(tmp_path)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files["certificate"], files["key"])
    async with await asyncio.start_server(respond, "127.0.0.1", 0, ssl=tls) as server:
        ports = Ports(peers=server.sockets[0].getsockname()[1])
        peer = replace(OTHER, address="127.0.0.1", ports=ports)
        notices = await removals.fetch_notices(members(LOCAL, peer, revision=1), LOCAL)
    assert notices == ({peer.id: {"id": "signature"}} if case == "valid" else {})
