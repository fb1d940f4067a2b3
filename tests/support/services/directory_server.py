"""A fake validator that serves scripted responses to `GET /api/v3/discovery/clusters`.

It is a plain TCP server, so it can also send responses that no HTTP library would produce.
"""

import asyncio
import json
import threading
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

from smartgw_hosts.protocol.identity import Identity, PublicKey
from smartgw_hosts.servers import stop_listening
from tests.support.processes.servers import free_port


def cluster_key(number: int) -> PublicKey:
    """Return the public key of the test cluster with this number."""
    return Identity.from_seed(number.to_bytes(32, "big")).public_key


def entry(cluster_id: str, number: int, **fields: Any) -> dict[str, Any]:
    """Return a cluster list entry with its own gateway and key."""
    return {
        "id": cluster_id,
        "gateways": [f"http://10.0.0.{number}:80"],
        "keys": [cluster_key(number).text],
        "state": "active",
    } | fields


def list_text(*entries: dict[str, Any] | str, **fields: Any) -> bytes:
    """Serialize a cluster list. A string is shorthand for an active cluster with that ID."""
    clusters = [
        entry(item, number) if isinstance(item, str) else item
        for number, item in enumerate(entries, 1)
    ]
    return json.dumps({"clusters": clusters} | fields).encode()


def http_response(body: bytes, status: int = 200, *headers: str) -> bytes:
    """Build a complete HTTP response."""
    lines = [f"HTTP/1.1 {status} Whatever", f"Content-Length: {len(body)}", *headers, "", ""]
    return "\r\n".join(lines).encode() + body


def chunked(size: int) -> list[bytes]:
    """Build a chunked response of `size` bytes."""
    part = b"10000\r\n" + b" " * 65_536 + b"\r\n"
    head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
    return [head, *[part] * (size // 65_536), b"0\r\n\r\n"]


class ScriptedValidator:
    """A validator with a scripted response.

    Attributes:
        response: The bytes to send, a list of pieces with pauses in between, or None for silence.
        requests: The request heads received so far.
    """

    def __init__(self) -> None:
        self.response: bytes | Sequence[bytes] | None = http_response(list_text())
        self.pause = 0.0
        self.requests: list[bytes] = []
        self.url = ""
        self.port = free_port()
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        """Start listening, reusing the previous port after a restart."""
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", self.port)
        self.url = f"http://127.0.0.1:{self.port}"

    async def stop(self) -> None:
        """Refuse connections from now on."""
        if self._server is not None:
            server, self._server = self._server, None
            await stop_listening(server)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            self.requests.append(await reader.readuntil(b"\r\n\r\n"))
            if self.response is None:
                await reader.read()
                return
            for piece in [self.response] if isinstance(self.response, bytes) else self.response:
                writer.write(piece)
                await writer.drain()
                await asyncio.sleep(self.pause)
        except OSError, asyncio.IncompleteReadError:
            pass
        finally:
            writer.close()


@asynccontextmanager
async def validator() -> AsyncIterator[ScriptedValidator]:
    """Run a scripted validator."""
    running = ScriptedValidator()
    await running.start()
    try:
        yield running
    finally:
        await running.stop()


class LiveValidator(ScriptedValidator):
    """A validator with its own thread and event loop, for blocking tests."""

    def __init__(self) -> None:
        super().__init__()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self.listen()

    def listen(self) -> None:
        """Start or resume listening."""
        asyncio.run_coroutine_threadsafe(self.start(), self._loop).result(10)

    def refuse(self) -> None:
        """Refuse connections from now on."""
        asyncio.run_coroutine_threadsafe(self.stop(), self._loop).result(10)

    def close(self) -> None:
        """Stop the server and its thread."""
        asyncio.run_coroutine_threadsafe(self._shutdown(), self._loop).result(10)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(10)
        self._loop.close()

    async def _shutdown(self) -> None:
        await self.stop()
        other_tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in other_tasks:
            task.cancel()
        await asyncio.gather(*other_tasks, return_exceptions=True)
