"""An app on port 3000 that stores rows in its machine's PostgreSQL. Run it with `python -m`.

`POST /rows/NAME` inserts the name and the body's SHA-256 digest. It never retries, so a write that
reaches a replica or a stopped database fails. Every successful response is the machine's name.
"""

import asyncio
import hashlib
import socket
import struct

from aiohttp import web

from tests.support.workload.app import add_routes

_SOCKET = "/run/postgresql/.s.PGSQL.5432"
_POOL_SIZE = 4


class Connection:
    """Speaks just enough of PostgreSQL's protocol that the tests need no driver."""

    def __init__(self) -> None:
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def execute(self, statement: str) -> None:
        """Run a statement once. As a pool would, first replace the connection if it is closed."""
        try:
            await self._exchange(b"Q", b"\0")
        except OSError, EOFError:
            if self._streams is not None:
                self._streams[1].close()
            self._streams = await asyncio.open_unix_connection(_SOCKET)
            await self._exchange(b"", struct.pack("!HH", 3, 0) + b"user\0root\0\0")
        await self._exchange(b"Q", f"{statement}\0".encode())

    async def _exchange(self, kind: bytes, body: bytes) -> None:
        """Send a message, and read until the server is ready for the next one."""
        if self._streams is None:
            raise ConnectionError("not connected")
        reader, writer = self._streams
        writer.write(kind + struct.pack("!I", len(body) + 4) + body)
        while kind != b"Z":
            kind, length = struct.unpack("!cI", await reader.readexactly(5))
            body = await reader.readexactly(length - 4)
            if kind == b"E":
                writer.close()
                self._streams = None
                raise ConnectionError(body)


def main() -> None:
    pool: asyncio.Queue[Connection] = asyncio.Queue()
    for _ in range(_POOL_SIZE):
        pool.put_nowait(Connection())

    async def index(request: web.Request) -> web.Response:
        print(request.method)
        return web.Response(text=socket.gethostname())

    async def insert(request: web.Request) -> web.Response:
        name = request.match_info["name"]
        digest = hashlib.sha256(await request.content.read()).hexdigest()
        connection = await pool.get()
        try:
            await connection.execute(f"INSERT INTO writes VALUES ('{name}', '{digest}')")
        except (OSError, EOFError) as error:
            return web.Response(status=500, text=f"{socket.gethostname()}: {error!r}")
        finally:
            pool.put_nowait(connection)
        return web.Response(text=socket.gethostname())

    app = web.Application()
    add_routes(app, socket.gethostname())
    app.router.add_route("*", "/", index)
    app.router.add_get("/healthz", index)
    app.router.add_post("/rows/{name:[a-z0-9-]+}", insert)
    web.run_app(app, host="127.0.0.1", port=3000, access_log=None)


if __name__ == "__main__":
    main()
