"""TLS sessions take little memory, however many clients there are, and can still be resumed."""

import gc
import ssl
import time
from contextlib import suppress

import pytest

from smartgw.transport.downstream.certificates import MAX_SESSIONS, ServerCertificates
from smartgw.transport.peer_tls import placeholder_pem
from smartgw_certs.selection import Certificate
from tests.support.clients.tls import shared_ca

NAMES = ["a.example.com", "b.example.com", "c.example.com"]


@pytest.fixture
def server() -> ServerCertificates:
    certificates = ServerCertificates("example.com", lambda name: True, ["http/1.1"])
    certificates.set_placeholder(placeholder_pem(), without_sni=True)
    now = time.time()
    for name in NAMES:
        chain, key = shared_ca().sign([name], now)
        certificates.replace([], [Certificate(frozenset([name]), now - 60, now + 600, chain, key)])
    return certificates


def client(version: ssl.TLSVersion, *, tickets: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.maximum_version = version
    if not tickets:
        context.options |= ssl.OP_NO_TICKET
    return context


def connect(
    server: ServerCertificates,
    context: ssl.SSLContext,
    name: str | None,
    session: ssl.SSLSession | None = None,
) -> ssl.SSLObject:
    """Complete a handshake and close properly, because OpenSSL discards other sessions."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = context.wrap_bio(to_client, to_server, server_hostname=name, session=session)
    with suppress(ssl.SSLWantReadError):
        tls.do_handshake()
    hello = to_server.read()
    to_server.write(hello)
    accepted = server.accept(hello, to_server, to_client)
    for side in (accepted, tls) * 3:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    assert accepted.server_name == (name or "").encode()
    with suppress(ssl.SSLWantReadError):
        accepted.unwrap()
    tls.unwrap()
    return tls


def cached_sessions() -> int:
    contexts = [each for each in gc.get_objects() if type(each) is ssl.SSLContext]
    return sum(context.session_stats()["number"] for context in contexts)


@pytest.mark.extended
@pytest.mark.parametrize("tickets", [False, True])
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_all_certificates_share_one_bound(
    server: ServerCertificates, version: ssl.TLSVersion, tickets: bool
) -> None:
    context, before = client(version, tickets=tickets), cached_sessions()
    for name in [*NAMES, None] * (MAX_SESSIONS // 2):
        connect(server, context, name)
    assert cached_sessions() - before <= MAX_SESSIONS


@pytest.mark.parametrize("name", [NAMES[0], None])
def test_a_ticket_survives_a_flood(server: ServerCertificates, name: str | None) -> None:
    browser = client(ssl.TLSVersion.TLSv1_2, tickets=True)
    stranger = client(ssl.TLSVersion.TLSv1_2, tickets=False)
    session = connect(server, browser, name).session
    for _ in range(2 * MAX_SESSIONS):
        connect(server, stranger, name)
    assert connect(server, browser, name, session).session_reused


def test_a_recent_session_is_resumed_without_a_ticket(server: ServerCertificates) -> None:
    context = client(ssl.TLSVersion.TLSv1_2, tickets=False)
    session = connect(server, context, NAMES[0]).session
    assert connect(server, context, NAMES[0], session).session_reused
