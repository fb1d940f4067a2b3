"""The background workload: ordinary reads and writes, next to unruly visitors.

The app needs the routes of `tests.support.workload.app`. A typical test looks like this:

    with Workload(hostname, [gateway.public]).running() as workload:
        workload.wait_until_active()
        deploy()
        workload.wait_until_active()
    assert workload.failures() == []
"""

import asyncio
import itertools
import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import aclosing, contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Self

from tests.support.gateways.gateway import wait_until
from tests.support.machines.networks import Machine
from tests.support.processes.servers import WAIT_TIMEOUT
from tests.support.workload.app import PREFIX
from tests.support.workload.client import CLIENT_ERRORS, PROTOCOLS, Address, Client, Totals
from tests.support.workload.unruly import KINDS, Tally, Visitor

WRITE_BODY = b"an order"
_METHODS = ("GET", "POST")
_POLL_SECONDS = 0.1


@dataclass(slots=True)
class Result:
    """An ordinary request. Times are monotonic, and `finished` is infinite while it is running.

    Attributes:
        error: Empty after a complete 2xx response. Otherwise the status or the exception's type.
        response: The response body, or the exception's message.
    """

    id: int
    method: str
    protocol: str
    address: Address
    due: float
    finished: float = math.inf
    status: int = 0
    error: str = ""
    response: str = ""

    @property
    def seconds(self) -> float:
        return self.finished - self.due


class Workload:
    """Traffic for one hostname. Each gateway gets every kind of client over both protocols.

    Ordinary requests are sent on schedule, even while earlier ones wait, and are never retried.
    Unruly visitors come back about a second after each visit, however it ended.

    Args:
        addresses: The gateways, or a function that returns the current ones. As with DNS, a
            removed gateway gets no new requests, but its open requests continue.
        tls: False for plain HTTP, True for TLS without verification, or the CA file to trust.
        rate: Ordinary reads per second, and also writes. With 0, only unruly visitors run.
        kinds: The kinds of unruly visitors.
        hold_seconds: How long a visitor keeps a request open at most. Use at least one second.
        read_path: The target of ordinary reads. `{id}` is replaced with `Result.id`.
        write_path: The same for ordinary writes, which post `WRITE_BODY`.
        timeout: Seconds after which an ordinary request has failed.

    Attributes:
        results: All ordinary requests, in the order in which they started.
        tallies: What the unruly visitors achieved, by kind and protocol.
        totals: The requests and bytes of all clients, counted when each request ends.
    """

    def __init__(
        self,
        hostname: str,
        addresses: Sequence[Address] | Callable[[], Sequence[Address]],
        *,
        tls: bool | Path = False,
        rate: float = 10,
        kinds: Sequence[str] = KINDS,
        hold_seconds: float = 120,
        read_path: str = f"{PREFIX}/reply",
        write_path: str = f"{PREFIX}/reply?seconds=0.05",
        timeout: float = WAIT_TIMEOUT,
        seed: int = 0,
    ) -> None:
        self.results: list[Result] = []
        self.tallies = {key: Tally() for key in itertools.product(kinds, PROTOCOLS)}
        self.totals = Totals()
        self._hostname = hostname
        self._addresses = addresses if callable(addresses) else lambda: addresses
        self._tls = tls
        self._rate = rate
        self._hold_seconds = hold_seconds
        self._paths = {"GET": read_path, "POST": write_path}
        self._timeout = timeout
        self._seed = seed
        self._visitors: dict[tuple[str, str, Address], Visitor] = {}
        self._served_at: dict[tuple[str, str, Address], float] = {}
        self._stopping = threading.Event()
        self._thread: Future[None] | None = None

    @contextmanager
    def running(self, network: Machine | None = None) -> Iterator[Self]:
        """Run in a thread, on a simulated machine if one is given.

        Leaving the block disconnects the unruly visitors and waits for the ordinary requests.
        """
        self._stopping.clear()
        with ThreadPoolExecutor() as threads:
            with network.inside() if network else nullcontext():
                self._thread = threads.submit(lambda: asyncio.run(self.run()))
            try:
                yield self
            finally:
                self.stop()
                self._thread.result()

    async def run(self) -> None:
        """Run in the current event loop until `stop` is called."""
        async with asyncio.TaskGroup() as tasks:
            for protocol in PROTOCOLS:
                tasks.create_task(self._run_visitors(protocol))
                if self._rate:
                    tasks.create_task(self._run_ordinary(protocol))

    def stop(self) -> None:
        self._stopping.set()

    def failures(self, since: float = -math.inf) -> list[Result]:
        """Return the ordinary requests that failed, optionally only after a monotonic time."""
        return [result for result in self.results if result.error and result.finished >= since]

    def inactive(self, since: float) -> list[str]:
        """Describe the clients that have achieved nothing since a monotonic time."""
        active_at = {key: visitor.active_at for key, visitor in self._visitors.copy().items()}
        active_at |= self._served_at
        ordinary = itertools.product(_METHODS if self._rate else (), PROTOCOLS)
        return [
            f"{kind} over {protocol} at {address}"
            for kind, protocol in (*ordinary, *self.tallies)
            for address in self._addresses()
            if active_at.get((kind, protocol, address), -math.inf) <= since
        ]

    def wait_until_active(self, timeout: float = WAIT_TIMEOUT) -> None:
        """Wait until every kind of client succeeds anew, at each gateway and over each protocol."""
        since = time.monotonic()

        def is_active() -> bool:
            if self._thread is not None and self._thread.done():
                self._thread.result()
            return not self.inactive(since)

        wait_until(is_active, timeout, lambda: f"{self.inactive(since)}\n{self.summary()}")

    def summary(self) -> str:
        """Describe what each kind of client achieved, with the latest ordinary failures."""
        failures = self.failures()
        lines = [f"ordinary: {len(failures)} of {len(self.results)} failed"] if self._rate else []
        lines += [f"  {failure}" for failure in failures[-10:]]
        for (kind, protocol), tally in self.tallies.items():
            causes = f"cut off {dict(tally.cut_off)}, rejected {dict(tally.rejected)}"
            lines.append(f"{kind} over {protocol}: {tally.achieved} achieved, {causes}")
        return "\n".join(lines)

    async def _run_visitors(self, protocol: str) -> None:
        kinds = [kind for kind, used in self.tallies if used == protocol]
        running: dict[tuple[str, Address], asyncio.Task[None]] = {}
        seeds = Random(f"{self._seed} {protocol}")
        client = Client(self._hostname, protocol, tls=self._tls, totals=self.totals)
        async with aclosing(client), asyncio.TaskGroup() as tasks:
            while not self._stopping.is_set():
                for key in itertools.product(kinds, self._addresses()):
                    if key not in running or running[key].done():
                        running[key] = tasks.create_task(self._visit(client, *key, seeds.random()))
                await asyncio.sleep(_POLL_SECONDS)
            for task in running.values():
                task.cancel()

    async def _visit(self, client: Client, kind: str, address: Address, seed: float) -> None:
        tally = self.tallies[kind, client.protocol]
        visitor = Visitor(kind, client, address, self._hold_seconds, Random(seed), tally)
        self._visitors[kind, client.protocol, address] = visitor
        await visitor.run(lambda: address in self._addresses() and not self._stopping.is_set())

    async def _run_ordinary(self, protocol: str) -> None:
        client = Client(self._hostname, protocol, tls=self._tls, totals=self.totals)
        # The protocols take turns, so that the requests are evenly spaced.
        offset = PROTOCOLS.index(protocol)
        start = time.monotonic()
        async with aclosing(client), asyncio.TaskGroup() as tasks:
            for number in itertools.count():
                due = start + (number * len(PROTOCOLS) + offset) / self._rate
                await asyncio.sleep(due - time.monotonic())
                if self._stopping.is_set():
                    break
                addresses = self._addresses()
                address = addresses[(number + offset) % len(addresses)]
                for method in _METHODS:
                    result = Result(len(self.results), method, protocol, address, due)
                    self.results.append(result)
                    tasks.create_task(self._send(client, result))

    async def _send(self, client: Client, result: Result) -> None:
        path = self._paths[result.method].format(id=result.id)
        body = WRITE_BODY if result.method == "POST" else b""
        try:
            async with (
                asyncio.timeout(self._timeout),
                client.request(result.address, result.method, path, body=body) as exchange,
            ):
                result.status = exchange.status
                result.response = (await exchange.read_body()).decode(errors="replace")
        except CLIENT_ERRORS as error:
            result.error = type(error).__name__
            result.response = str(error)
        else:
            if exchange.ok:
                self._served_at[result.method, result.protocol, result.address] = result.due
            else:
                result.error = str(result.status)
        result.finished = time.monotonic()
