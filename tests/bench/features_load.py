"""The loads of `./run bench features`. Each does a fixed amount of work, and checks the answers."""

import asyncio
import random
import re
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import aiohttp

from tests.bench.customers_stage import ADDRESS
from tests.bench.load import LoadFailed

_TIMEOUT = 60


@dataclass(frozen=True, slots=True)
class Destination:
    """Where a load goes. `folder` takes the files that its generator reads."""

    hostname: str
    port: int
    folder: Path
    address: str = ADDRESS


def _run(*command: str) -> str:
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=_TIMEOUT)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise LoadFailed(str(error)) from None
    return done.stdout + done.stderr


@dataclass(frozen=True, slots=True)
class Requests:
    """HTTP/2 requests over TLS, on eight connections.

    Attributes:
        path: `{n}` stands for a different number below 1,000 in each request.
        credential: The name of the bearer token or password to send.
        body: Returns the body of a POST.
        streams: The concurrent requests on each connection.
        response_bytes: The mean size that the response bodies must have.
        events: How many units of work one response counts as.
    """

    count: int
    path: str = "/items/{n}"
    credential: str = ""
    headers: tuple[str, ...] = ()
    body: Callable[[], bytes] | None = None
    streams: int = 4
    response_bytes: range = range(1, 1 << 30)
    events: int = 1

    def send(self, to: Destination, authorization: str = "") -> int:
        """Return the units of work done. Raises LoadFailed unless every request succeeds."""
        urls = to.folder / "urls"
        paths = (self.path.format(n=n) for n in random.sample(range(1_000), 1_000))
        urls.write_text("".join(f"https://{to.hostname}{path}\n" for path in paths))
        options = [f"-n{self.count}", "-c8", f"-m{self.streams}", f"-i{urls}"]
        options += [f"-H{header}" for header in self.headers]
        if authorization:
            options.append(f"-HAuthorization: {authorization}")
        if self.body is not None:
            (to.folder / "body").write_bytes(self.body())
            options.append(f"-d{to.folder / 'body'}")
        self.check(_run("h2load", f"--connect-to={to.address}:{to.port}", *options))
        return self.count * self.events

    def check(self, output: str) -> None:
        """Raise LoadFailed unless h2load's output shows that every response was as expected."""
        received = re.search(r"\((\d+)\) data$", output, re.MULTILINE)
        succeeded = f" {self.count} succeeded" in output and f" {self.count} 2xx" in output
        if not succeeded or received is None:
            summary = re.findall(r"^(?:requests|status codes): .*", output, re.MULTILINE)
            raise LoadFailed("; ".join(summary) or output)
        size = int(received[1]) // self.count
        if size not in self.response_bytes:
            raise LoadFailed(f"the responses had {size} bytes, outside {self.response_bytes}")


@dataclass(frozen=True, slots=True)
class Messages:
    """WebSocket messages on eight connections. A unit of work is a message and its echo."""

    count: int
    size: int
    credential: str = ""

    def send(self, to: Destination, authorization: str = "") -> int:
        try:
            return asyncio.run(asyncio.wait_for(self._converse_on_all(to), _TIMEOUT))
        except (aiohttp.ClientError, TimeoutError) as error:
            raise LoadFailed(repr(error)) from None

    async def _converse_on_all(self, to: Destination) -> int:
        async with aiohttp.ClientSession() as client:
            return sum(await asyncio.gather(*(self._converse(client, to) for _ in range(8))))

    async def _converse(self, client: aiohttp.ClientSession, to: Destination) -> int:
        message = random.randbytes(self.size)
        async with client.ws_connect(
            f"wss://{to.address}:{to.port}/ws",
            headers={"Host": to.hostname},
            ssl=False,
            server_hostname=to.hostname,
        ) as socket:
            for _ in range(self.count // 8):
                await socket.send_bytes(message)
                if await socket.receive_bytes() != message:
                    raise LoadFailed("the echo differs from the message")
        return self.count // 8


@dataclass(frozen=True, slots=True)
class Queries:
    """DNS queries over UDP, each for a new name below the destination's hostname."""

    count: int
    credential: str = ""

    def send(self, to: Destination, authorization: str = "") -> int:
        names = to.folder / "names"
        run = random.getrandbits(32)
        names.write_text("".join(f"n{run:x}-{n}.{to.hostname} A\n" for n in range(self.count)))
        output = _run("dnsperf", f"-s{to.address}", f"-p{to.port}", f"-d{names}", "-n1", "-q32")
        if f"NOERROR {self.count} " not in output:
            raise LoadFailed(output[-1_000:])
        return self.count


Load = Requests | Messages | Queries
