"""Delay beside bulk transfers, and throughput on a long link, with and without a tunnel.

The client and the gateway are at one end of an emulated link, and the host and the app are at the
other. Requires root.
"""

import argparse
import asyncio
import contextlib
import os
import socket
import ssl
import statistics
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from functools import partial
from pathlib import Path

from smartgw.base.build import native
from smartgw.base.os.parent import die_with
from smartgw_hosts.http.relay import reset
from tests.bench.installation import invite
from tests.support.installation import DOMAIN, InstalledMachine
from tests.support.programs import SMARTGW
from tests.support.slow_link import FAR_ADDRESS, NEAR_ADDRESS, Conditions, SlowLink

_HOSTNAME = f"bulk.{DOMAIN}"
_APP_PORT = 8000
_CHUNK = os.urandom(65_536)
_PAGE = _CHUNK[:1_000]
_BULK_BYTES = 1_000_000_000
_RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n"


def _request(path: str, length: int) -> bytes:
    head = f"POST /{path} HTTP/1.1\r\nHost: {_HOSTNAME}\r\nContent-Length: {length}\r\n\r\n"
    return head.encode()


async def _send_bulk(writer: asyncio.StreamWriter) -> None:
    for _ in range(_BULK_BYTES // len(_CHUNK)):
        writer.write(_CHUNK)
        await writer.drain()


class Traffic:
    """The app and its clients. Each measurement warms up for `seconds`, and then takes as long."""

    def __init__(self, gateway_port: int, seconds: float) -> None:
        self.tunneled = True
        self._gateway_port = gateway_port
        self._seconds = seconds
        self._received = 0
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._tls.check_hostname = False
        self._tls.verify_mode = ssl.CERT_NONE

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Act as the app on one connection."""
        ended = contextlib.suppress(OSError, EOFError, asyncio.CancelledError)
        with ended, contextlib.closing(writer):
            while True:
                path = (await reader.readuntil(b"\r\n\r\n")).split()[1]
                if path == b"/download":
                    writer.write(_RESPONSE % _BULK_BYTES)
                    await _send_bulk(writer)
                elif path == b"/upload":
                    await self._receive_bulk(reader)
                else:
                    body = await reader.readexactly(len(_PAGE) if path == b"/page" else 0)
                    writer.write(_RESPONSE % len(body) + body)

    async def _receive_bulk(self, reader: asyncio.StreamReader) -> None:
        while data := await reader.read(1 << 20):
            self._received += len(data)

    @contextlib.asynccontextmanager
    async def _connect(self) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
        if self.tunneled:
            reader, writer = await asyncio.open_connection(
                NEAR_ADDRESS, self._gateway_port, ssl=self._tls, server_hostname=_HOSTNAME
            )
        else:
            reader, writer = await asyncio.open_connection(FAR_ADDRESS, _APP_PORT)
        try:
            yield reader, writer
        finally:
            reset(writer.transport)  # type: ignore[arg-type]

    async def _transfer(self, direction: str) -> None:
        async with self._connect() as (reader, writer):
            upload = direction == "upload"
            writer.write(_request(direction, _BULK_BYTES if upload else 0))
            await (_send_bulk(writer) if upload else self._receive_bulk(reader))

    async def _page_delays(self, seconds: float) -> list[float]:
        """Time small requests on an open connection. Both directions carry a body."""
        delays = []
        async with self._connect() as (reader, writer):
            end = time.monotonic() + seconds
            while (start := time.monotonic()) < end:
                writer.write(_request("page", len(_PAGE)) + _PAGE)
                head = await reader.readuntil(b"\r\n\r\n")
                if not head.startswith(b"HTTP/1.1 200"):
                    raise ConnectionError(head.decode())
                await reader.readexactly(len(_PAGE))
                delays.append(time.monotonic() - start)
                await asyncio.sleep(0.1)
        return delays

    async def wait_for_host(self) -> None:
        async with asyncio.timeout(60):
            while True:
                await asyncio.sleep(1)
                with contextlib.suppress(OSError):
                    await self._page_delays(0.1)
                    return

    async def measure(self, direction: str, count: int) -> tuple[float, float, float]:
        """Return the median and longest delay in ms, and the Mbit/s, with `count` transfers."""
        transfers = [asyncio.create_task(self._transfer(direction)) for _ in range(count)]
        await asyncio.sleep(self._seconds)
        self._received = 0
        start = time.monotonic()
        try:
            delays = await asyncio.wait_for(self._page_delays(self._seconds), self._seconds + 10)
        except TimeoutError:
            delays = [float("inf")]
        megabits = self._received / 125_000 / (time.monotonic() - start)
        for transfer in transfers:
            if not transfer.cancel():
                raise RuntimeError(f"one {direction} ended early") from transfer.exception()
        await asyncio.sleep(0.5)
        return 1_000 * statistics.median(delays), 1_000 * max(delays), megabits


@contextlib.contextmanager
def _installation(link: SlowLink) -> Iterator[int]:
    """Run a machine here and a host at the far end. Yield the machine's HTTPS port."""
    with (
        tempfile.TemporaryDirectory(prefix="bulk") as folder,
        InstalledMachine(Path(folder), address=NEAR_ADDRESS, env={"HOME": folder}) as machine,
    ):
        os.environ.update(dict.fromkeys(("HOME", "XDG_STATE_HOME", "XDG_CONFIG_HOME"), folder))
        machine.init()
        token = invite(machine.directory.root, "host", "--app", "bulk")
        with link.far.inside():
            host = subprocess.Popen(
                [*SMARTGW, "host", f"http://127.0.0.1:{_APP_PORT}", "--join", token],
                env=os.environ | {native.VARIABLE: "off"},
                stdout=subprocess.DEVNULL,
                preexec_fn=partial(die_with, os.getpid()),
            )
        try:
            yield machine.ports.https
        finally:
            host.kill()
            host.wait()


async def _compare(label: str, app: socket.socket, traffic: Traffic, counts: list[int]) -> None:
    await asyncio.start_server(traffic.serve, sock=app)
    await traffic.wait_for_host()
    print(f"{'tunnel / no tunnel':36}{'median delay, ms':>24}{'longest, ms':>24}{'Mbit/s':>24}")
    for count in counts:
        for direction in ("download", "upload"):
            traffic.tunneled = False
            direct = await traffic.measure(direction, count)
            traffic.tunneled = True
            tunneled = await traffic.measure(direction, count)
            row = f"{label}, {count} x {direction}".ljust(36)
            for ours, theirs in zip(tunneled, direct, strict=True):
                row += f"{ours:.1f} / {theirs:.1f} = {ours / theirs:.2f}".rjust(24)
            print(row, flush=True)


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its figures."""
    parser = argparse.ArgumentParser("./run bench bulk", description=__doc__)
    parser.add_argument("--congestion", choices=("cubic", "bbr"), default="cubic")
    parser.add_argument("--transfers", type=int, nargs="*", default=[3, 30], help="at 10 Mbit/s")
    parser.add_argument("--seconds", type=float, default=6, help="to warm up, and to measure")
    args = parser.parse_args(argv)
    # Each link gets new tunnels, because TCP remembers the speed of the previous link.
    for megabits, round_trip, counts in ((10, 20, args.transfers), (100, 80, [1])):
        if not counts:
            continue
        link = SlowLink(args.congestion, Conditions(megabits, round_trip / 1_000))
        label = f"{megabits} Mbit/s, {round_trip} ms"
        with link.far.inside():
            app = socket.create_server(("", _APP_PORT))
        with app, link.near.inside(), _installation(link) as port:
            asyncio.run(_compare(label, app, Traffic(port, args.seconds), counts))
    return 0
