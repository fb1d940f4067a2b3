"""The HTTP clients of the control plane trust a minimal private CA, and no other."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
import requests
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from smartgw.base import http_client
from smartgw_certs.system_trust import TrustAdapter
from smartgw_hosts.resolver import CachingResolver
from tests.support.certs.minimal_ca import NAME, private_ca


@pytest.fixture
async def port(tmp_path: Path) -> AsyncIterator[int | None]:
    private_ca(tmp_path)
    (tmp_path / "other").mkdir()
    private_ca(tmp_path / "other")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem")

    async def respond(_: web.BaseRequest) -> web.Response:
        return web.Response(text="hello")

    server = RawTestServer(respond)
    await server.start_server(ssl=context)
    yield server.port
    await server.close()
    http_client._system_tls.cache_clear()


async def test_requests(port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def get(ca_file: Path | None, host: str = NAME) -> str:
        with requests.Session() as session:
            session.trust_env = False
            session.mount("https://", TrustAdapter(has_ca_file=ca_file is not None))
            verify = str(ca_file) if ca_file else True
            return session.get(f"https://{host}:{port}", verify=verify).text

    assert await asyncio.to_thread(get, tmp_path / "ca.pem") == "hello"
    with pytest.raises(requests.exceptions.SSLError):
        await asyncio.to_thread(get, None)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    assert await asyncio.to_thread(get, None) == "hello"
    with pytest.raises(requests.exceptions.SSLError):
        await asyncio.to_thread(get, tmp_path / "other/ca.pem")
    with pytest.raises(requests.exceptions.SSLError, match="mismatch"):
        await asyncio.to_thread(get, None, "127.0.0.1")


async def test_fetch(port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fetch(ca_file: Path) -> bytes:
        monkeypatch.setenv("SSL_CERT_FILE", str(ca_file))
        http_client._system_tls.cache_clear()
        return (await http_client.fetch(f"https://{NAME}:{port}", CachingResolver(), 100, 30))[1]

    assert await fetch(tmp_path / "ca.pem") == b"hello"
    with pytest.raises(aiohttp.ClientConnectorCertificateError):
        await fetch(tmp_path / "other/ca.pem")
