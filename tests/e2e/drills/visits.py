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
LIES = {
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


class Wrong(Exception):
    """An app received or did something unexpected."""


@dataclass(frozen=True, slots=True)
class Place:
    """An app as its clients see it. `url` is the origin and `port` is the port on CLIENT."""

    url: str
    port: int
    authority: Path
    """The certificate that clients use to verify the load balancer."""
    folder: Path
    """A directory for the client's files."""
    node: Path
    """The directory that contains the Node packages."""


Visit = Callable[[Place], Coroutine[Any, Any, Sequence[str]]]


class _AtClient(AbstractResolver):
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


def check(what: str, seen: object, right: object) -> str:
    """Return the check's name if the values match, or raise `CheckFailed`."""
    if seen != right:
        raise Wrong(f"{what}: {seen!r}, right: {right!r}")
    return what


def _session(place: Place) -> ClientSession:

    trusted = ssl.create_default_context(cafile=str(place.authority))
    return ClientSession(
        connector=TCPConnector(resolver=_AtClient(), ssl=trusted, force_close=False),
        cookie_jar=CookieJar(),
        headers=LIES,
        timeout=ClientTimeout(TIMEOUT),
    )


async def pages(place: Place) -> Sequence[str]:
    """Check a page, a redirect, a form with CSRF protection, and an upload."""
    here = f"{place.url}/where"
    scheme, _, host = place.url.partition("://")
    async with _session(place) as session:
        async with session.get(here) as answer:
            told = await answer.json()
            check("status", answer.status, 200)
        right = [
            check("client", told["client"], CLIENT),
            check("scheme", told["scheme"], scheme),
            check("host", told["host"], host),
            check("URL", told["url"], here),
        ]
        async with session.get(f"{place.url}/old", allow_redirects=False) as answer:
            right.append(check("redirect", answer.headers.get("Location"), here))
        async with session.get(f"{place.url}/form") as answer:
            token = (await answer.json()).get("token", "")
        form = {"name": "Ada"} | ({"csrfmiddlewaretoken": token} if token else {})
        of_browser = {"Origin": place.url, "Referer": f"{place.url}/form"}
        async with session.post(f"{place.url}/form", data=form, headers=of_browser) as answer:
            told = await answer.json() if answer.status == 200 else answer.status
            right.append(check("form", told, {"method": "POST", "name": "Ada"}))
        async with session.put(f"{place.url}/upload", data=PIECE) as answer:
            told = await answer.json() if answer.status == 200 else answer.status
            right.append(check("upload", told, {"sha256": hashlib.sha256(PIECE).hexdigest()}))
    return right


async def streams(place: Place) -> Sequence[str]:
    """Run the page checks, plus an upload of unknown length."""
    right = await pages(place)

    async def pieces() -> Any:
        for _ in range(8):
            yield PIECE
            await asyncio.sleep(0)

    url = f"{place.url}/upload"
    async with _session(place) as session, session.put(url, data=pieces()) as answer:
        told = await answer.json() if answer.status == 200 else answer.status
    return [*right, check("stream", told, {"sha256": hashlib.sha256(PIECE * 8).hexdigest()})]


async def streams_and_socket(place: Place) -> Sequence[str]:
    """Run the page and streaming checks, plus a WebSocket."""
    right = await streams(place)
    url = place.url.replace("http", "ws", 1) + "/ws"
    async with _session(place) as session, session.ws_connect(url, origin=place.url) as opened:
        await opened.send_str("hello")
        told = await opened.receive_json(timeout=TIMEOUT)
    return [*right, check("WebSocket", told, {"client": CLIENT, "url": url, "echo": "hello"})]


async def socketio(place: Place) -> Sequence[str]:
    """Connect ten Socket.IO clients sequentially, each starting with polling."""
    told = await _node(place, "socketio_client.js")
    check("Socket.IO", [one.get("error") for one in told], [None] * 10)
    return [
        check("client", {one["client"] for one in told}, {CLIENT}),
        check("URL", {one["url"] for one in told}, {place.url}),
        check("hosts", len({one["process"] for one in told}), 2),
        "polling",
        "WebSocket",
    ]


async def tus(place: Place) -> Sequence[str]:
    """Upload a file in ten parts to the URL that the app returns."""
    told = await _node(place, "tus_client.js")
    url = told.get("url", told)
    check("URL", str(url).rpartition("/")[0], f"{place.url}/files")
    async with _session(place) as session, session.get(url) as answer:
        stored = await answer.read()
    return ["URL", check("upload", stored, (b"smart" * 200_000))]


async def git(place: Place) -> Sequence[str]:
    """Clone, push with chunked encoding, and clone again. The reflog must name the client."""
    host, _, port = place.url.partition("://")[2].partition(":")
    options = {
        "http.curloptResolve": f"{host}:{port}:{CLIENT}",
        "user.name": "Ada",
        "user.email": "ada@example.com",
    }

    async def run(*argv: str) -> None:
        settings = (word for item in options.items() for word in ("-c", "=".join(item)))
        await _run("git", *settings, *argv, GIT_SSL_CAINFO=str(place.authority))

    one, two = place.folder / "one", place.folder / "two"
    await run("clone", "-q", f"{place.url}/project.git", str(one))
    content = os.urandom(3 << 20)
    (one / "large").write_bytes(content)
    await run("-C", str(one), "add", "large")
    await run("-C", str(one), "commit", "-q", "-m", "Add it")
    await run("-C", str(one), "push", "-q", "origin", "HEAD:refs/heads/main")
    await run("clone", "-q", "-b", "main", f"{place.url}/project.git", str(two))
    log = (place.folder / "repositories/project.git/logs/refs/heads/main").read_text()
    return [
        check("push", (two / "large").read_bytes() == content, True),
        check("client", log.partition("<")[2].partition(">")[0], f"somebody@http.{CLIENT}"),
    ]


async def _node(place: Place, program: str) -> Any:
    variables = {"AT": CLIENT, "NODE_EXTRA_CA_CERTS": str(place.authority)}
    preload = ("-r", str(place.node / "loopback.js"))
    return json.loads(
        await _run("node", *preload, str(place.node / program), place.url, **variables)
    )


async def _run(*argv: str, **variables: str) -> bytes:
    """Run a client program, and raise `CheckFailed` with its error output if it fails."""
    process = await asyncio.create_subprocess_exec(
        *argv, env={**os.environ, **variables}, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    out, complaint = await asyncio.wait_for(process.communicate(), TIMEOUT)
    if process.returncode:
        raise Wrong(f"{argv[0]}: {complaint.decode(errors='replace')[-500:]}")
    return out
