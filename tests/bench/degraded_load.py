"""The visitors of `./run bench degraded`. They arrive at random times, and never retry."""

import asyncio
import random
import time
from contextlib import suppress
from itertools import product
from statistics import fmean

from tests.bench.degraded_app import PAGE
from tests.bench.degraded_stage import PORTS, VISITOR_ADDRESSES, App, Stage
from tests.support.workload.client import CLIENT_ERRORS, HTTP1, Client

DETECTION_SECONDS = 5
"""Requests count from this long after the faults begin."""
_SLOW_SECONDS = 1.0
_TIMEOUT = 8.0
_WARM_UP_SECONDS = 20
"""A host is slow only compared with its own past, so it needs one even at the lowest rate."""
_MAX_WARM_UP_PERCENT = 0.5
_READY_SECONDS = 90
_METHODS = ("GET", "GET", "GET", "POST")


class Visitors:
    """Sends the same requests through every proxy, to several apps at once."""

    def __init__(self, stage: Stage, apps: list[App]) -> None:
        self._apps = apps
        self._stage = stage
        self._clients = {
            app: [
                Client(app.hostname, HTTP1, tls=True, source=address)
                for address in VISITOR_ADDRESSES
            ]
            for app in apps
        }

    async def measure(self, seconds: int) -> dict[tuple[App, str], float]:
        """Inject the faults. Return the percentage of failed or slow requests, by app and proxy."""
        targets = list(product(self._apps, PORTS))
        seed = random.random()
        try:
            for proxy in PORTS:
                await asyncio.gather(*(self._connect(app, proxy) for app in self._apps))
            await self._warm_up(targets)
            self._stage.inject_faults(self._apps)
            percentages = await asyncio.gather(
                *(self._send_traffic(app, proxy, seconds, seed) for app, proxy in targets)
            )
        finally:
            for clients in self._clients.values():
                await asyncio.gather(*(client.aclose() for client in clients))
        return dict(zip(targets, percentages, strict=True))

    async def _warm_up(self, targets: list[tuple[App, str]]) -> None:
        """Send the full load without a fault. Raises SystemExit if that already fails."""
        percentages = await asyncio.gather(
            *(self._send_traffic(app, proxy, _WARM_UP_SECONDS, seed=0) for app, proxy in targets)
        )
        if fmean(percentages) > _MAX_WARM_UP_PERCENT:
            raise SystemExit(
                f"bench: {fmean(percentages):.1f}% of requests were slow or failed without a fault;"
                " use an idle computer, or measure fewer --faults at once"
            )

    async def _connect(self, app: App, proxy: str) -> None:
        """Connect all visitors, and check that a proxy uses every host, including the bad one."""
        unused = set(self._stage.machines_of(app))
        for client in self._clients[app]:
            unused.discard(await self._request(client, proxy, "GET"))
        deadline = time.monotonic() + _READY_SECONDS
        while unused:
            assert time.monotonic() < deadline, f"{proxy} does not use {unused} for {app.name}"
            await asyncio.sleep(0.1)
            unused.discard(await self._request(random.choice(self._clients[app]), proxy, "GET"))

    async def _send_traffic(self, app: App, proxy: str, seconds: int, seed: float) -> float:
        """Return the percentage of the counted requests that fail or are slow."""
        plan = random.Random(f"{seed} {app.name}")

        async def is_bad(delay: float, client: Client, method: str) -> bool:
            await asyncio.sleep(delay)
            start = time.monotonic()
            machine = await self._request(client, proxy, method)
            return not machine or time.monotonic() - start > _SLOW_SECONDS

        async def send_between(start: int, end: int) -> list[bool]:
            clients = self._clients[app]
            requests = [
                is_bad(plan.uniform(start, end), plan.choice(clients), plan.choice(_METHODS))
                for _ in range(app.rate * (end - start))
            ]
            return await asyncio.gather(*requests)

        _, counted = await asyncio.gather(
            send_between(0, DETECTION_SECONDS), send_between(DETECTION_SECONDS, seconds)
        )
        return 100 * sum(counted) / len(counted)

    async def _request(self, client: Client, proxy: str, method: str) -> str:
        """Return the machine that served the whole page, or an empty string after a failure."""
        address = self._stage.gateway.address, PORTS[proxy]
        body = b"x" if method == "POST" else b""
        with suppress(*CLIENT_ERRORS):
            async with (
                asyncio.timeout(_TIMEOUT),
                client.request(address, method, "/page", body=body) as response,
            ):
                if await response.read_body() == PAGE:
                    return response.headers["x-machine"]
        return ""
