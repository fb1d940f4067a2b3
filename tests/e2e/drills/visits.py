"""Client scenarios that check how an app perceives its client.

Each scenario returns the names of the checks that passed, or raises `CheckFailed` with the observed
value. The client connects from CLIENT and sends spoofed forwarding headers.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import socket
import ssl
import subprocess
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from aiohttp import ClientSession, ClientTimeout, CookieJar, TCPConnector
from aiohttp.abc import AbstractResolver, ResolveResult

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


class CheckFailed(Exception):
    """An app received or did something unexpected."""


@dataclass(frozen=True, slots=True)
class AppEndpoint:
    """An app as its clients see it. `url` is the origin and `port` is the port on CLIENT."""

    url: str
    port: int
    ca_file: Path
    """The certificate that clients use to verify the load balancer."""
    folder: Path
    """A directory for the client's files."""
    node: Path
    """The directory that contains the Node packages."""


Visit = Callable[[AppEndpoint], Coroutine[Any, Any, Sequence[str]]]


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


def check(check_name: str, actual: object, expected: object) -> str:
    """Return the check's name if the values match, or raise `CheckFailed`."""
    if actual != expected:
        raise CheckFailed(f"{check_name}: {actual!r}, right: {expected!r}")
    return check_name


def _session(endpoint: AppEndpoint) -> ClientSession:

    trusted = ssl.create_default_context(cafile=str(endpoint.ca_file))
    return ClientSession(
        connector=TCPConnector(resolver=_RelayResolver(), ssl=trusted, force_close=False),
        cookie_jar=CookieJar(),
        headers=SPOOFED_HEADERS,
        timeout=ClientTimeout(TIMEOUT),
    )


async def pages(endpoint: AppEndpoint) -> Sequence[str]:
    """Check a page, a redirect, a form with CSRF protection, and an upload."""
    page_url = f"{endpoint.url}/where"
    scheme, _, host = endpoint.url.partition("://")
    async with _session(endpoint) as session:
        async with session.get(page_url) as answer:
            reported = await answer.json()
            check("status", answer.status, 200)
        expected = [
            check("client", reported["client"], CLIENT),
            check("scheme", reported["scheme"], scheme),
            check("host", reported["host"], host),
            check("URL", reported["url"], page_url),
        ]
        async with session.get(f"{endpoint.url}/old", allow_redirects=False) as answer:
            expected.append(check("redirect", answer.headers.get("Location"), page_url))
        async with session.get(f"{endpoint.url}/form") as answer:
            token = (await answer.json()).get("token", "")
        form = {"name": "Ada"} | ({"csrfmiddlewaretoken": token} if token else {})
        browser_headers = {"Origin": endpoint.url, "Referer": f"{endpoint.url}/form"}
        async with session.post(
            f"{endpoint.url}/form", data=form, headers=browser_headers
        ) as answer:
            reported = await answer.json() if answer.status == 200 else answer.status
            expected.append(check("form", reported, {"method": "POST", "name": "Ada"}))
        async with session.put(f"{endpoint.url}/upload", data=PIECE) as answer:
            reported = await answer.json() if answer.status == 200 else answer.status
            expected.append(
                check("upload", reported, {"sha256": hashlib.sha256(PIECE).hexdigest()})
            )
    return expected


async def streams(endpoint: AppEndpoint) -> Sequence[str]:
    """Run the page checks, plus an upload of unknown length."""
    expected = await pages(endpoint)

    async def pieces() -> Any:
        for _ in range(8):
            yield PIECE
            await asyncio.sleep(0)

    url = f"{endpoint.url}/upload"
    async with _session(endpoint) as session, session.put(url, data=pieces()) as answer:
        reported = await answer.json() if answer.status == 200 else answer.status
    return [*expected, check("stream", reported, {"sha256": hashlib.sha256(PIECE * 8).hexdigest()})]


async def streams_and_socket(endpoint: AppEndpoint) -> Sequence[str]:
    """Run the page and streaming checks, plus a WebSocket."""
    expected = await streams(endpoint)
    url = endpoint.url.replace("http", "ws", 1) + "/ws"
    async with (
        _session(endpoint) as session,
        session.ws_connect(url, origin=endpoint.url) as websocket,
    ):
        await websocket.send_str("hello")
        reported = await websocket.receive_json(timeout=TIMEOUT)
    return [
        *expected,
        check("WebSocket", reported, {"client": CLIENT, "url": url, "echo": "hello"}),
    ]


async def socketio(endpoint: AppEndpoint) -> Sequence[str]:
    """Connect ten Socket.IO clients sequentially, each starting with polling."""
    reported = await _node(endpoint, "socketio_client.js")
    check("Socket.IO", [client_result.get("error") for client_result in reported], [None] * 10)
    return [
        check("client", {client_result["client"] for client_result in reported}, {CLIENT}),
        check("URL", {client_result["url"] for client_result in reported}, {endpoint.url}),
        check("hosts", len({client_result["process"] for client_result in reported}), 2),
        "polling",
        "WebSocket",
    ]


async def tus(endpoint: AppEndpoint) -> Sequence[str]:
    """Upload a file in ten parts to the URL that the app returns."""
    reported = await _node(endpoint, "tus_client.js")
    url = reported.get("url", reported)
    check("URL", str(url).rpartition("/")[0], f"{endpoint.url}/files")
    async with _session(endpoint) as session, session.get(url) as answer:
        stored = await answer.read()
    return ["URL", check("upload", stored, (b"smart" * 200_000))]


async def git(endpoint: AppEndpoint) -> Sequence[str]:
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
    return [
        check("push", (second_clone / "large").read_bytes() == content, True),
        check("client", log.partition("<")[2].partition(">")[0], f"somebody@http.{CLIENT}"),
    ]


async def _node(endpoint: AppEndpoint, program: str) -> Any:
    variables = {"AT": CLIENT, "NODE_EXTRA_CA_CERTS": str(endpoint.ca_file)}
    preload = ("-r", str(endpoint.node / "loopback.js"))
    return json.loads(
        await _run("node", *preload, str(endpoint.node / program), endpoint.url, **variables)
    )


async def _run(*argv: str, **variables: str) -> bytes:
    """Run a client program, and raise `CheckFailed` with its error output if it fails."""
    process = await asyncio.create_subprocess_exec(
        *argv, env={**os.environ, **variables}, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    out, stderr = await asyncio.wait_for(process.communicate(), TIMEOUT)
    if process.returncode:
        raise CheckFailed(f"{argv[0]}: {stderr.decode(errors='replace')[-500:]}")
    return out
