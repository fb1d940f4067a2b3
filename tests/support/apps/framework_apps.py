"""The example apps of docs/apps/frameworks.md, each with a client scenario.

The scenarios check how an app perceives its client, which connects from CLIENT and sends spoofed
forwarding headers.
"""

import asyncio
import hashlib
import json
import os
import socket
import ssl
import subprocess
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from aiohttp import ClientSession, ClientTimeout, CookieJar, TCPConnector
from aiohttp.abc import AbstractResolver, ResolveResult

from tests.support.paths import DATA_DIR

FOLDER = DATA_DIR / "apps"
CLIENT = "127.0.0.9"
SPOOFED_HEADERS = {
    "X-Forwarded-For": "203.0.113.66",
    "X-Forwarded-Proto": "ftp",
    "X-Forwarded-Host": "evil.example",
    "X-Forwarded-Port": "6666",
    "X-Forwarded-Prefix": "//evil.example",
    "X-Real-IP": "203.0.113.66",
    "Forwarded": "for=203.0.113.66;host=evil.example;proto=ftp",
}
"""Spoofed headers that no app may trust."""
PIECE = bytes(range(256)) * 1024
TIMEOUT = 60.0


@dataclass(frozen=True, slots=True)
class AppEndpoint:
    """An app as its clients see it. `url` is the origin."""

    url: str
    ca_file: Path
    """The certificate that clients use to verify the load balancer."""
    folder: Path
    """A directory for the client's files."""
    node: Path
    """The directory that contains the Node packages."""


Visit = Callable[[AppEndpoint], Coroutine[Any, Any, None]]


class _RelayResolver(AbstractResolver):
    """Resolves every name to the relay that gives the client its source address."""

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        return [
            ResolveResult(
                hostname=host, host=CLIENT, port=port, family=socket.AF_INET, proto=0, flags=0
            )
        ]

    async def close(self) -> None:
        pass


def _session(endpoint: AppEndpoint) -> ClientSession:
    trusted = ssl.create_default_context(cafile=str(endpoint.ca_file))
    return ClientSession(
        connector=TCPConnector(resolver=_RelayResolver(), ssl=trusted, force_close=False),
        cookie_jar=CookieJar(),
        headers=SPOOFED_HEADERS,
        timeout=ClientTimeout(TIMEOUT),
    )


async def pages(endpoint: AppEndpoint) -> None:
    """Check a page, a redirect, a form with CSRF protection, and an upload."""
    page_url = f"{endpoint.url}/where"
    scheme, _, host = endpoint.url.partition("://")
    async with _session(endpoint) as session:
        async with session.get(page_url) as answer:
            reported = await answer.json()
            assert answer.status == 200, reported
        expected = {"client": CLIENT, "scheme": scheme, "host": host, "url": page_url}
        assert expected.items() <= reported.items(), reported
        async with session.get(f"{endpoint.url}/old", allow_redirects=False) as answer:
            assert answer.headers.get("Location") == page_url, answer.headers
        async with session.get(f"{endpoint.url}/form") as answer:
            token = (await answer.json()).get("token", "")
        form = {"name": "Ada"} | ({"csrfmiddlewaretoken": token} if token else {})
        browser_headers = {"Origin": endpoint.url, "Referer": f"{endpoint.url}/form"}
        async with session.post(
            f"{endpoint.url}/form", data=form, headers=browser_headers
        ) as answer:
            reported = await answer.json() if answer.status == 200 else answer.status
            assert reported == {"method": "POST", "name": "Ada"}, reported
        async with session.put(f"{endpoint.url}/upload", data=PIECE) as answer:
            reported = await answer.json() if answer.status == 200 else answer.status
            assert reported == {"sha256": hashlib.sha256(PIECE).hexdigest()}, reported


async def streams(endpoint: AppEndpoint) -> None:
    """Run the page checks, plus an upload of unknown length."""
    await pages(endpoint)

    async def pieces() -> Any:
        for _ in range(8):
            yield PIECE
            await asyncio.sleep(0)

    url = f"{endpoint.url}/upload"
    async with _session(endpoint) as session, session.put(url, data=pieces()) as answer:
        reported = await answer.json() if answer.status == 200 else answer.status
    assert reported == {"sha256": hashlib.sha256(PIECE * 8).hexdigest()}, reported


async def streams_and_socket(endpoint: AppEndpoint) -> None:
    """Run the page and streaming checks, plus a WebSocket."""
    await streams(endpoint)
    url = endpoint.url.replace("http", "ws", 1) + "/ws"
    async with (
        _session(endpoint) as session,
        session.ws_connect(url, origin=endpoint.url) as websocket,
    ):
        await websocket.send_str("hello")
        reported = await websocket.receive_json(timeout=TIMEOUT)
    assert reported == {"client": CLIENT, "url": url, "echo": "hello"}, reported


async def socketio(endpoint: AppEndpoint) -> None:
    """Connect ten Socket.IO clients sequentially, each starting with polling."""
    reported = await _node(endpoint, "socketio_client.js")
    assert [result.get("error") for result in reported] == [None] * 10, reported
    assert {result["client"] for result in reported} == {CLIENT}, reported
    assert {result["url"] for result in reported} == {endpoint.url}, reported
    assert len({result["process"] for result in reported}) == 2, reported


async def tus(endpoint: AppEndpoint) -> None:
    """Upload a file in ten parts to the URL that the app returns."""
    reported = await _node(endpoint, "tus_client.js")
    url = reported.get("url", reported)
    assert str(url).rpartition("/")[0] == f"{endpoint.url}/files", url
    async with _session(endpoint) as session, session.get(url) as answer:
        stored = await answer.read()
    assert stored == b"smart" * 200_000


async def git(endpoint: AppEndpoint) -> None:
    """Clone, push with chunked encoding, and clone again. The reflog must name the client."""
    host, _, port = endpoint.url.partition("://")[2].partition(":")
    options = {
        "http.curloptResolve": f"{host}:{port}:{CLIENT}",
        "user.name": "Ada",
        "user.email": "ada@example.com",
    }

    async def run(*argv: str) -> None:
        settings = (word for item in options.items() for word in ("-c", "=".join(item)))
        await _run("git", *settings, *argv, GIT_SSL_CAINFO=str(endpoint.ca_file))

    first_clone, second_clone = endpoint.folder / "one", endpoint.folder / "two"
    await run("clone", "-q", f"{endpoint.url}/project.git", str(first_clone))
    content = os.urandom(3 << 20)
    (first_clone / "large").write_bytes(content)
    await run("-C", str(first_clone), "add", "large")
    await run("-C", str(first_clone), "commit", "-q", "-m", "Add it")
    await run("-C", str(first_clone), "push", "-q", "origin", "HEAD:refs/heads/main")
    await run("clone", "-q", "-b", "main", f"{endpoint.url}/project.git", str(second_clone))
    log = (endpoint.folder / "repositories/project.git/logs/refs/heads/main").read_text()
    assert (second_clone / "large").read_bytes() == content
    assert f"<somebody@http.{CLIENT}>" in log, log


async def _node(endpoint: AppEndpoint, program: str) -> Any:
    variables = {"AT": CLIENT, "NODE_EXTRA_CA_CERTS": str(endpoint.ca_file)}
    preload = ("-r", str(endpoint.node / "loopback.js"))
    return json.loads(
        await _run("node", *preload, str(endpoint.node / program), endpoint.url, **variables)
    )


async def _run(*argv: str, **variables: str) -> bytes:
    """Run a client program and return its output."""
    process = await asyncio.create_subprocess_exec(
        *argv, env={**os.environ, **variables}, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    out, stderr = await asyncio.wait_for(process.communicate(), TIMEOUT)
    assert process.returncode == 0, stderr.decode(errors="replace")
    return out


@dataclass(frozen=True, slots=True)
class App:
    """How to start an app from tests/data/apps on port 3000, and how to exercise it."""

    command: str
    visit: Visit
    sticky: bool = False


_GUNICORN = "gunicorn --bind 127.0.0.1:3000 --threads 4"
APPS: Mapping[str, App] = {
    "flask": App(f"{_GUNICORN} flask_app:app", streams),
    "django": App(f"{_GUNICORN} django_app:app", pages),
    "fastapi": App("uvicorn --port 3000 fastapi_app:app", streams_and_socket),
    "express": App("node express_app.js", streams),
    "socketio": App("node socketio_app.js", socketio, sticky=True),
    "tus": App("node tus_app.js", tus),
    "git": App(f"{_GUNICORN} git_app:app", git),
}
