"""Runs a host and its clients in one event loop, for tests that count lost requests.

See `python -m tests.support.clients.load --help`. The program prints `host ready` and waits for a
line on stdin. Until the next line, it periodically prints JSON with the number of opened
connections and lost requests. A request is lost if it does not get a complete 200 response for any
reason, including a keep-alive connection closing just as the request is sent.
"""

import argparse
import asyncio
import contextlib
import json
import sys
import time
from collections import Counter
from typing import cast

import uvloop

from smartgw_hosts.protocol.challenge import PATH, ChallengeResponder
from tests.support.gateways.gateway import identity_of
from tests.support.processes.servers import WAIT_TIMEOUT

_ANSWER = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
_THINK_SECONDS = 0.02


class Host(asyncio.Protocol):
    """Answers challenges, and responds to all other requests with `ok` after a delay."""

    def __init__(self, responder: ChallengeResponder, seconds: float) -> None:
        self._responder = responder
        self._seconds = seconds
        self._buffer = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        while (end := self._buffer.find(b"\r\n\r\n")) >= 0:
            head, rest = self._buffer[:end], self._buffer[end + 4 :]
            lines = head.split(b"\r\n")
            headers = [tuple(line.split(b": ", 1)) for line in lines[1:]]
            length = int(next((v for k, v in headers if k.lower() == b"content-length"), b"0"))
            if len(rest) < length:
                return
            body, self._buffer = rest[:length], rest[length:]
            method, target, _ = lines[0].split(b" ")
            if target == PATH:
                now = time.time()
                status, answer, _ = self._responder.answer(
                    method,
                    target,
                    [(k, v) for k, v in headers],
                    body,
                    time.monotonic(),
                    int(now * 1000),
                )
                self._transport.write(
                    b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%b" % (status, len(answer), answer)
                )
            elif self._seconds:
                loop = asyncio.get_running_loop()
                loop.call_later(self._seconds, self._transport.write, _ANSWER)
            else:
                self._transport.write(_ANSWER)


class Clients:
    """Load-generating clients. Counts new connections and keep-alive requests separately."""

    def __init__(self, port: int, hostname: str) -> None:
        self._port = port
        self._request = f"GET / HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode()
        self.done = False
        self.opened = 0
        self.keepalive_requests = 0
        self.answered = 0
        self.lost: Counter[str] = Counter()

    async def run_new_connections(self) -> None:
        """Open a new connection for each request."""
        while not self.done:
            self.opened += 1
            try:
                reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
            except OSError as error:
                self._record_loss(f"new: connect: {error.strerror}")
                continue
            await self._send_request(reader, writer, "new")
            writer.close()

    async def run_keepalive(self) -> None:
        """Reuse each connection for as long as the gateway allows."""
        while not self.done:
            try:
                reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
            except OSError as error:
                self._record_loss(f"kept: connect: {error.strerror}")
                continue
            while not self.done:
                self.keepalive_requests += 1
                if not await self._send_request(reader, writer, "kept"):
                    break
                await asyncio.sleep(_THINK_SECONDS)
            writer.close()

    async def _send_request(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, kind: str
    ) -> bool:
        """Send one request and return whether the connection can be reused."""
        try:
            # With socket activation, a request waits for the whole restart.
            async with asyncio.timeout(WAIT_TIMEOUT):
                writer.write(self._request)
                head = await reader.readuntil(b"\r\n\r\n")
                body = await reader.readexactly(int(_value(head, b"content-length") or b"0"))
        except (OSError, EOFError, TimeoutError, asyncio.LimitOverrunError) as error:
            self._record_loss(f"{kind}: {type(error).__name__}")
            return False
        if not head.startswith(b"HTTP/1.1 200 ") or body != b"ok":
            self._record_loss(f"{kind}: {head.partition(bytes((13,)))[0].decode('latin1')}")
            return False
        self.answered += 1
        return _value(head, b"connection") != b"close"

    def _record_loss(self, reason: str) -> None:
        self.lost[reason] += 1

    def line(self, *, finished: bool) -> str:
        """The counts as JSON."""
        return json.dumps(
            {
                "over": finished,
                "opened": self.opened,
                "kept": self.keepalive_requests,
                "answered": self.answered,
                "lost": sum(self.lost.values()),
                "why": dict(self.lost),
            }
        )


def _value(head: bytes, name: bytes) -> bytes:
    for line in head.split(b"\r\n")[1:]:
        key, _, value = line.partition(b":")
        if key.lower() == name:
            return value.strip()
    return b""


async def drive(args: argparse.Namespace) -> None:
    """Run the host, and start the clients when a line arrives on stdin."""
    loop = asyncio.get_running_loop()
    address = f"http://127.0.0.1:{args.host_port}"
    identity = identity_of(args.host_id)
    responder = ChallengeResponder(identity, args.host_id, args.cluster, lambda: {address})
    seconds = args.handler_ms / 1000
    await loop.create_server(lambda: Host(responder, seconds), "127.0.0.1", args.host_port)
    print("host ready", flush=True)
    await asyncio.to_thread(sys.stdin.readline)
    clients = Clients(args.gateway_port, args.hostname)
    tasks = [asyncio.create_task(clients.run_new_connections()) for _ in range(args.clients)]
    tasks += [asyncio.create_task(clients.run_keepalive()) for _ in range(args.keeping)]
    stop_signal = asyncio.create_task(asyncio.to_thread(sys.stdin.readline))
    while not stop_signal.done():
        await asyncio.sleep(0.1)
        print(clients.line(finished=False), flush=True)
    clients.done = True
    await asyncio.gather(*tasks)
    print(clients.line(finished=True), flush=True)
    # Keep serving as the host until the test no longer needs it.
    with contextlib.suppress(OSError):
        await asyncio.to_thread(sys.stdin.readline)


def main() -> None:
    parser = argparse.ArgumentParser("load", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--cluster", required=True)
    parser.add_argument("--host-id", required=True)
    parser.add_argument("--host-port", type=int, required=True)
    parser.add_argument("--gateway-port", type=int, required=True)
    parser.add_argument("--hostname", required=True)
    parser.add_argument("--clients", type=int, default=16, help="that open one a request")
    parser.add_argument("--keeping", type=int, default=8, help="that keep theirs")
    parser.add_argument("--handler-ms", type=float, default=0.0)
    uvloop.run(drive(parser.parse_args()))


if __name__ == "__main__":
    main()
