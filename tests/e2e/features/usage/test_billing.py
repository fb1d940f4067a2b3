"""Billed usage agrees with what clients have counted, across clusters, workers and an upgrade."""

import asyncio
import json
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from aiohttp import test_utils, web

from tests.support.api.api_keys import make_key
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import Gateway, Sidecar, wait_until
from tests.support.gateways.generations import Successor, exit_code, signal_and_wait
from tests.support.workload.app import add_routes
from tests.support.workload.traffic import Workload
from tests.support.workload.unruly import KINDS

STALLED = ("stalled_read", "stalled_write")
MAX_UNREAD_BYTES = 16 << 20
"""What the socket buffers between a gateway and a client that has stopped reading can hold."""


@pytest.fixture
def clusters(tmp_path: Path) -> Iterator[Federation]:
    processes = {"workers": 2, "shutdown_delay": 0, "drain_timeout": 8, "stream_drain_timeout": 9}
    with Federation(tmp_path, ("c1", "c2"), settings={"processes": processes}) as federation:
        yield federation


def usage(gateway: Gateway, query: str) -> dict[str, Any]:
    status, body = gateway.internal(f"/api/v3/usage?{query}")
    assert status == 200, body
    report: dict[str, Any] = json.loads(body)
    return report


async def test_billed_usage_equals_the_clients_own_count(clusters: Federation) -> None:
    entry, owner = clusters.gateways.values()
    site, downloads = clusters.app("c2"), clusters.app("c2")
    addresses = [entry.public, owner.public]
    # A client that stops reading has been sent more than it can count, so it gets its own app.
    kinds = [kind for kind in KINDS if kind not in STALLED]
    workload = Workload(clusters.hostname(site), addresses, kinds=kinds)
    stalled = Workload(clusters.hostname(downloads), addresses, kinds=STALLED, rate=0)

    def upgrade_under_load(cleanup: ExitStack) -> Gateway:
        wait_until(lambda: owner.state(host_id) == "healthy")
        with workload.running(), stalled.running():
            workload.wait_until_active()
            stalled.wait_until_active()
            wait_until(lambda: usage(entry, f"app={downloads}")["total"]["bytes_sent"])
            successors = []
            for gateway in (entry, owner):
                successors.append(Successor(gateway).start())
                cleanup.callback(successors[-1].stop)
                gateway.cluster.gateways = [successors[-1]]
                cleanup.callback(gateway.stop)
            assert [exit_code(gateway) for gateway in (entry, owner)] == [0, 0]
            workload.wait_until_active()
        assert workload.failures() == []
        assert signal_and_wait(successors[1]) == 0
        return successors[0]

    def check() -> None:
        with ExitStack() as cleanup:
            gateway = upgrade_under_load(cleanup)
            for app_id, counted in ((site, workload.totals), (downloads, stalled.totals)):
                wait_until(
                    lambda: usage(gateway, f"app={app_id}")["total"]["calls"] >= counted.requests,  # noqa: B023
                    description=lambda: (usage(gateway, f"app={app_id}"), counted),  # noqa: B023
                )
            (billed,) = usage(gateway, f"app={site}&group_by=hostname")["usage"]
            counted = workload.totals
            assert billed["hostname"] == clusters.hostname(site)
            assert counted.requests <= billed["calls"] <= counted.requests + counted.lost
            assert billed["bytes_received"] == pytest.approx(counted.uploaded, rel=0.01)
            assert billed["bytes_sent"] == pytest.approx(counted.downloaded, rel=0.01)
            billed = usage(gateway, f"app={downloads}")["total"]
            assert billed["calls"] <= stalled.totals.requests + stalled.totals.lost
            assert 0 < billed["bytes_sent"] < billed["calls"] * MAX_UNREAD_BYTES

    app = web.Application()
    add_routes(app, name="x" * 1_000)
    cluster = clusters.clusters["c2"]
    host_id = cluster.new_host_id()
    async with test_utils.TestServer(app) as server:
        assert server.port is not None
        with Sidecar(cluster, host_id, [site, downloads], server.port, raw=True) as sidecar:
            await asyncio.to_thread(check)
            sidecar.kill()


def test_a_key_on_a_public_app_is_counted_once_and_limited(clusters: Federation) -> None:
    entry, owner = clusters.gateways.values()
    app_id = clusters.app("c2")
    clusters.host("c2", app_id)
    key_id, key = make_key(entry, app_id, budget={"day": 5}, labels={"name": "=alice"})
    wait_until(lambda: len(json.loads(entry.internal("/api/v3/gateways")[1])["gateways"]) == 2)
    assert entry.internal("/api/v3/apps/marker?wait=30", "PUT", {})[0] == 201
    hostname, header = clusters.hostname(app_id), f"Authorization: Bearer {key}"
    statuses = [entry.request(hostname, "/", "GET", header).status for _ in range(7)]
    assert statuses == [200] * 5 + [429] * 2
    assert entry.request(hostname, "/").status == 200
    assert signal_and_wait(owner) == 0

    def rows() -> list[tuple[object, ...]]:
        columns = ("caller", "caller_name", "calls", "refusals", "units", "budget_remaining")
        report = usage(entry, f"app={app_id}")["usage"]
        return [tuple(row[name] for name in columns) for row in report]

    expected = [("(anonymous)", None, 1, 0, 0, None), (key_id, "=alice", 5, 2, 5, 0)]
    wait_until(lambda: rows() == expected, description=rows)
    assert entry.internal("/api/v3/usage?format=csv")[1].endswith(b",'=alice,0\r\n")
