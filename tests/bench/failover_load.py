"""The client of the failover benchmark."""

import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from tests.bench.failover_impact import SLOW_SECONDS, Request
from tests.support.gateways.gateway import wait_until
from tests.support.machines.networks import Machine
from tests.support.workload.traffic import Result, Workload

RATE = 20
"""Reads per second, and also writes per second."""
TIMEOUT = 30.0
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


def _as_request(result: Result) -> Request:
    request = Request(result.method, result.due, result.finished)
    if result.error:
        request.error = f"{result.method} {result.error}"
    elif math.isfinite(request.finished):
        # The app responds with its machine's name, such as `east-shop-1`.
        request.region = result.response.partition("-")[0]
    return request


class Load:
    """Shows which region served each ordinary request of a workload."""

    def __init__(self, workload: Workload) -> None:
        self._workload = workload

    def requests(self) -> list[Request]:
        """Return the current state of every request."""
        return [_as_request(result) for result in self._workload.results]

    def errors(self) -> dict[str, int]:
        """Count the failed requests by their cause."""
        return dict(Counter(request.error for request in self.requests() if request.error))

    def warm_up(self, region: str) -> None:
        """Wait until a region serves normally, so that no event is blamed for an earlier one."""

        def is_normal() -> bool:
            end = time.monotonic() - SLOW_SECONDS
            recent = [item for item in self.requests() if item.finished >= end - _WARM_UP_SECONDS]
            return all(item.is_normal(region) for item in recent if item.due <= end)

        self._workload.wait_until_active(timeout=120)
        time.sleep(_WARM_UP_SECONDS)
        wait_until(is_normal, 120, lambda: f"normal service from {region}; errors: {self.errors()}")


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
