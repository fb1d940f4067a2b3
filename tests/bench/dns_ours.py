"""Runs our DNS server without a gateway: `python tests/bench/dns_ours.py PORT ZONE`.

Rate limiting stays enabled, with a limit high enough for the benchmark's single client.
"""

import asyncio
import secrets
import sys
import time
from pathlib import Path

import uvloop

from smartgw_dns.respond import Responder
from smartgw_dns.server import Server, bind
from smartgw_dns.zones import master
from smartgw_dns.zones.catalog import ZoneCatalog

RATE = 1_000_000_000


async def main(port: int, zone: str) -> None:
    """Serve a zone file until the process is stopped."""
    responder = Responder(secrets.token_bytes(32), RATE, time.time)
    responder.catalog = ZoneCatalog.of([master.read(zone)])
    server = Server(responder, [bind("127.0.0.1", port)])
    await server.start()
    await asyncio.Event().wait()


if __name__ == "__main__":
    uvloop.run(main(int(sys.argv[1]), Path(sys.argv[2]).read_text()))
