"""A slow link that breaks regularly, like that of a phone on a train."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from smartgw_hosts.http.relay import reset

BYTES_PER_SECOND = 2_000_000
BREAK_SECONDS = 3.0


@contextlib.asynccontextmanager
async def bad_link(to_port: int, *, is_silent: bool) -> AsyncIterator[int]:
    """Yield a port that leads to `to_port`. With `is_silent`, only clients notice a break."""
    writers: list[asyncio.StreamWriter] = []
    tasks: list[asyncio.Task[None]] = []
    loop = asyncio.get_running_loop()
    opened_at = loop.time()

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError):
            while data := await reader.read(65_536):
                writer.write(data)
                await writer.drain()
                await asyncio.sleep(len(data) / BYTES_PER_SECOND)
        writer.close()

    async def carry(from_client: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        from_server, server = await asyncio.open_connection("127.0.0.1", to_port)
        writers.extend((client, server))
        try:
            async with asyncio.timeout(BREAK_SECONDS - (loop.time() - opened_at) % BREAK_SECONDS):
                await asyncio.gather(copy(from_client, server), copy(from_server, client))
        except TimeoutError:
            for writer in (client,) if is_silent else (client, server):
                assert isinstance(writer.transport, asyncio.Transport)
                reset(writer.transport)

    listener = await asyncio.start_server(
        lambda reader, writer: tasks.append(asyncio.create_task(carry(reader, writer))),
        "127.0.0.1",
    )
    try:
        yield listener.sockets[0].getsockname()[1]
    finally:
        listener.close()
        for writer in writers:
            writer.transport.abort()
        await asyncio.gather(*tasks)
