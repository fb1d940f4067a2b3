"""The background workload does what it reports, so that tests under it cannot pass vacuously."""

import asyncio
import time
from collections import Counter
from pathlib import Path

import pytest
from aiohttp import test_utils, web
from aiohttp.typedefs import Handler

from tests.support.clients.tls import https_settings
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Sidecar, wait_until
from tests.support.workload.app import add_routes
from tests.support.workload.traffic import Workload

HELD_REQUESTS = {
    "slow_upload": "POST /workload/reply?seconds=0",
    "stalled_read": "GET /workload/download",
    "stalled_write": "POST /workload/download",
    "long_poll": "GET /workload/reply?seconds=20",
    "websocket": "GET /workload/websocket",
    "streamed_post": "POST /workload/events",
}
CANCELED_REQUESTS = {"GET /workload/reply?seconds=3", "POST /workload/reply?seconds=3"}


@pytest.mark.parametrize("tls", [True, pytest.param(False, marks=pytest.mark.slow)])
async def test_visitors_reach_the_app_and_come_back_after_a_crash(
    cluster: Cluster, tmp_path: Path, tls: bool
) -> None:
    in_flight: Counter[str] = Counter()

    @web.middleware
    async def count(request: web.Request, handler: Handler) -> web.StreamResponse:
        in_flight[f"{request.method} {request.path_qs}"] += 1
        try:
            return await handler(request)
        finally:
            in_flight[f"{request.method} {request.path_qs}"] -= 1

    def all_reached_the_app() -> bool:
        held_over_both_protocols = all(in_flight[line] >= 2 for line in HELD_REQUESTS.values())
        return held_over_both_protocols and all(line in in_flight for line in CANCELED_REQUESTS)

    def check() -> None:
        with workload.running():
            workload.wait_until_active()
            wait_until(all_reached_the_app, description=lambda: in_flight)
            assert workload.failures() == []
            assert not any(tally.cut_off or tally.rejected for tally in workload.tallies.values())

            gateway.kill()
            wait_until(lambda: all(tally.rejected for tally in workload.tallies.values()))
            crashed_at = time.monotonic()
            wait_until(lambda: len({(f.method, f.protocol) for f in workload.failures()}) == 4)
            assert len(workload.inactive(crashed_at)) == len(workload.tallies) + 4
            for (kind, _), tally in workload.tallies.items():
                assert tally.cut_off or kind not in HELD_REQUESTS, workload.summary()

            gateway.start()
            workload.wait_until_active()

    https_port, settings = https_settings(tmp_path)
    gateway = cluster.gateway(settings)
    app_id = cluster.new_app()
    address = ("127.0.0.1", https_port) if tls else gateway.public
    workload = Workload(f"{app_id}.{BASE_DOMAIN}", [address], tls=tls)
    app = web.Application(middlewares=[count])
    add_routes(app)
    async with test_utils.TestServer(app) as server:
        assert server.port is not None
        # A raw host collects no upload, so the app sees each one while it is in progress.
        with Sidecar(cluster, cluster.new_host_id(), [app_id], server.port, raw=True) as sidecar:
            await asyncio.to_thread(check)
            sidecar.kill()
            gateway.stop()
