"""The client of the failover benchmark."""

import asyncio
import itertools
import ssl
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import aiohttp

from tests.bench.failover_impact import READ, SLOW_SECONDS, WRITE, Request
from tests.support.gateway import wait_until
from tests.support.networks import Machine

RATE = 20
"""Reads per second, and also writes per second."""
_TIMEOUT = 15.0
"""This is longer than a gateway holds a request during a move or a restart."""
_WARM_UP_SECONDS = 3.0


@contextmanager
def in_background(network: Machine, work: Callable[[threading.Event], None]) -> Iterator[None]:
    """Run a function in a thread on a machine. Leaving the block sets its event and waits."""
    stop = threading.Event()
    with ThreadPoolExecutor() as threads:
        with network.inside():
            future = threads.submit(work, stop)
        try:
            yield
        finally:
            stop.set()
            future.result()


async def _without_retry(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Keep aiohttp from repeating a read whose connection was closed, which hides a failure."""
    try:
        return await send(request)
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise aiohttp.ClientConnectionError(str(error)) from error


class Load:
    """Sends reads and writes on schedule, even while earlier ones are waiting, and never retries.

    Args:
        addresses: Returns the gateways to use now. They get requests in turn.
    """

    def __init__(
        self, hostname: str, tls: ssl.SSLContext, addresses: Callable[[], Sequence[str]]
    ) -> None:
        self.requests: list[Request] = []
        self._hostname = hostname
        self._tls = tls
        self._addresses = addresses

    def run(self, stop: threading.Event) -> None:
        """Send requests until `stop` is set, and then wait for their responses."""
        asyncio.run(self._run(stop))

    def errors(self) -> dict[str, int]:
        """Count the failed requests by their cause."""
        return dict(Counter(request.error for request in self.requests if request.error))

    def warm_up(self, region: str) -> None:
        """Wait until a region serves normally, so that no event is blamed for an earlier one."""

        def is_normal() -> bool:
            end = time.monotonic() - SLOW_SECONDS
            recent = [item for item in self.requests if item.finished >= end - _WARM_UP_SECONDS]
            return all(item.is_normal(region) for item in recent if item.due <= end)

        time.sleep(_WARM_UP_SECONDS)
        wait_until(is_normal, 120, lambda: f"normal service from {region}; errors: {self.errors()}")

    async def _run(self, stop: threading.Event) -> None:
        session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=self._tls, limit=0),
            headers={"Host": self._hostname},
            middlewares=[_without_retry],
        )
        async with session, asyncio.TaskGroup() as tasks:
            start = time.monotonic()
            for number in itertools.count():
                due = start + number / RATE
                await asyncio.sleep(due - time.monotonic())
                if stop.is_set():
                    break
                addresses = self._addresses()
                address = addresses[number % len(addresses)]
                for method in (READ, WRITE):
                    request = Request(method, due)
                    self.requests.append(request)
                    tasks.create_task(self._send(session, address, request))

    async def _send(self, session: aiohttp.ClientSession, address: str, request: Request) -> None:
        try:
            async with (
                asyncio.timeout(_TIMEOUT),
                session.request(
                    request.method,
                    f"https://{address}/",
                    data=b"an order" if request.method == WRITE else None,
                    server_hostname=self._hostname,
                ) as response,
            ):
                text = await response.text()
        except (aiohttp.ClientError, TimeoutError) as error:
            request.error = f"{request.method} {type(error).__name__}"
        else:
            if response.status == 200:
                # The app responds with its machine's name, such as `east-shop-1`.
                request.region = text.partition("-")[0]
            else:
                request.error = f"{request.method} {response.status}"
        request.finished = time.monotonic()


class AddressCache:
    """The worst case of a resolver: it keeps each address for the full TTL of its last answer."""

    def __init__(self) -> None:
        self._expires_at: dict[str, float] = {}

    def add(self, addresses: Sequence[str], ttl: float, now: float) -> None:
        # Another thread reads the dictionary, so it is replaced instead of changed.
        self._expires_at = self._expires_at | dict.fromkeys(addresses, now + ttl)

    def addresses(self, now: float) -> list[str]:
        """Return the addresses that have not expired. Raises LookupError if there are none."""
        valid = sorted(address for address, expiry in self._expires_at.items() if expiry > now)
        if not valid:
            raise LookupError("the name server has returned no address for a whole TTL")
        return valid
