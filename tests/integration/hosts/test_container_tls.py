"""The container agent verifies the certificates of containers as it is told to."""

import asyncio
import math
import ssl
import time
from dataclasses import replace
from pathlib import Path

import pytest

from smartgw_hosts.containers.model import BackendTls, Container
from smartgw_hosts.containers.pool import ContainerPool
from smartgw_hosts.tasks import cancel_and_wait
from tests.support.clients.tls import shared_ca

VERIFIED = BackendTls("api.test", verify=True, ca=shared_ca().root.decode())


@pytest.mark.parametrize(
    ("tls", "problem"),
    [
        (BackendTls(), None),
        (VERIFIED, None),
        (replace(VERIFIED, server_name="other.test"), "Hostname mismatch"),
        (replace(VERIFIED, ca=""), "fails the TLS handshake"),
        (replace(VERIFIED, ca="damaged"), "fails the TLS handshake"),
        (replace(VERIFIED, server_name="other.test", alt_names=(("DNS", "a.pods.test"),)), None),
        (replace(VERIFIED, alt_names=(("DNS", "a.b.pods.test"),)), "subjectAltNames"),
        (replace(VERIFIED, alt_names=(("URI", "api.test"),)), "subjectAltNames"),
        (replace(VERIFIED, ca="", alt_names=(("DNS", "api.test"),)), "fails the TLS handshake"),
    ],
)
async def test_a_container_is_up_only_with_an_acceptable_certificate(
    tls: BackendTls, problem: str | None, tmp_path: Path
) -> None:
    pem = tmp_path / "server.pem"
    pem.write_bytes(b"".join(shared_ca().sign(["api.test", "*.pods.test"], time.time())))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)
    names: set[str | None] = set()
    context.sni_callback = lambda _socket, name, _context: names.add(name)
    loop = asyncio.get_running_loop()
    async with await loop.create_server(asyncio.Protocol, "127.0.0.1", ssl=context) as server:
        pool = ContainerPool(Container("a", "api", server.sockets[0].getsockname(), "", tls=tls))
        watch = asyncio.create_task(pool.watch())
        await pool.first_result.wait()
        await cancel_and_wait(watch)
        pool.close()
    assert pool.up is (problem is None)
    assert str(problem) in str(pool.problem(math.inf))
    assert names == {tls.server_name or None}
