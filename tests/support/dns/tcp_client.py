"""Starts a DNS server and queries it over TCP."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import dns.asyncquery
import dns.edns
import dns.flags
import dns.message
import dns.rcode

from smartgw_dns.respond import Responder
from smartgw_dns.server import Server, bind
from smartgw_dns.zones import master
from smartgw_dns.zones.catalog import ZoneCatalog
from tests.support.dns.zones import NS, SOA

BIG = " ".join(f'"{number:0250}"' for number in range(200))
ZONE = master.read(f"$ORIGIN z.\n$TTL 300\n{SOA}{NS}* A 192.0.2.1\nbig TXT {BIG}\n", b"\x01z\0")
Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@contextlib.asynccontextmanager
async def serving(
    *hosts: str, idle: float = 10.0, connections: int = 1_000
) -> AsyncIterator[Server]:
    """Run a server for the zone `z.` on free ports."""
    responder = Responder(bytes(32), 0, lambda: 1e9)
    responder.catalog = ZoneCatalog.of([ZONE])
    sockets = [bind(host, 0) for host in hosts or ["127.0.0.1"]]
    server = Server(responder, sockets, idle=idle, connections=connections)
    await server.start()
    try:
        yield server
    finally:
        await server.stop()


@contextlib.asynccontextmanager
async def connected(server: Server, source: str = "127.0.0.1") -> AsyncIterator[Stream]:
    """Open a TCP connection to a server."""
    host, port = server.addresses[0]
    reader, writer = await asyncio.open_connection(host, port, local_addr=(source, 0))
    try:
        yield reader, writer
    finally:
        writer.transport.abort()


def framed_query(name: str = "a.z.", rdtype: str = "A", query_id: int = 1) -> bytes:
    """Return a query with its TCP length prefix."""
    query = dns.message.make_query(name, rdtype, id=query_id, flags=0).to_wire()
    return len(query).to_bytes(2, "big") + query


async def read_dns_response(reader: asyncio.StreamReader) -> dns.message.Message:
    """Read the next response from a TCP connection."""
    length = int.from_bytes(await asyncio.wait_for(reader.readexactly(2), 20), "big")
    return dns.message.from_wire(await asyncio.wait_for(reader.readexactly(length), 20))


async def is_at_eof(reader: asyncio.StreamReader) -> bool:
    """Return whether a connection closes without sending more data."""
    try:
        return await asyncio.wait_for(reader.read(1), 20) == b""
    except ConnectionError:
        return True
