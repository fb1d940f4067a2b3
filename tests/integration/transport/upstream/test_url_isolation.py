"""One tenant's URLs and their checks cannot affect another tenant."""

import asyncio
import contextlib
import socket
import threading
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import pytest

from smartgw.features.apps.records import register
from smartgw.state.kinds import Record
from smartgw.transport.upstream import url_checks
from smartgw_hosts.servers import stop_listening
from tests.support.in_process.local_plane import LocalPlane, app_with_rules, local_plane, until


class Server:
    """Counts requests by their first path segment. It drops `/drop` and never answers `/hang*`."""

    def __init__(self) -> None:
        self.url = ""
        self.request_counts: Counter[str] = Counter()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                segment = (await reader.readuntil(b"\r\n\r\n")).split()[1].decode().split("/")[1]
                self.request_counts[segment] += 1
                if segment == "drop":
                    break
                if not segment.startswith("hang"):
                    writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    async def wait_for_more(self, segment: str, count: int) -> None:
        target = self.request_counts[segment] + count
        await until(lambda: self.request_counts[segment] >= target)


@pytest.fixture
async def server() -> AsyncIterator[Server]:
    counting_server = Server()
    listening = await asyncio.start_server(counting_server.serve, "127.0.0.1", 0)
    counting_server.url = f"http://127.0.0.1:{listening.sockets[0].getsockname()[1]}"
    yield counting_server
    await stop_listening(listening)


@pytest.fixture
async def gateway(server: Server, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LocalPlane]:
    upstream = {"url_check_interval": 0.1, "url_ejection_time": 60.0, "challenge_timeout": 60.0}
    async with local_plane(monkeypatch, upstream=upstream) as counting_server:
        yield counting_server


def app(tenant: str, urls: list[str], **upstream: Any) -> list[Record]:
    """Return an app that has its tenant's name, and sends requests to the first 100 URLs."""
    starts = range(0, len(urls), 100)
    upstreams = {f"u{n}": {"urls": urls[n : n + 100], **upstream} for n in starts}
    rules = {"routes": [{"name": "all", "to": "u0"}], "upstreams": upstreams}
    return app_with_rules(tenant, tenant, rules)


async def test_failures_open_only_the_tenants_own_circuit(
    gateway: LocalPlane, server: Server
) -> None:
    await gateway.apply(app("noisy", [server.url]), app("quiet", [server.url]))
    statuses = [(await gateway.get("noisy", "/drop")).status for _ in range(6)]
    assert statuses == [502] * 5 + [503]
    assert (await gateway.get("quiet")).status == 200


async def test_a_tenant_with_thousands_of_checks_gets_only_its_share(
    gateway: LocalPlane, server: Server
) -> None:
    noisy = app("noisy", [f"{server.url}/hang/{n}" for n in range(1_500)], check="/hang")
    await gateway.apply(noisy, app("quiet", [server.url], check="/quiet"))
    await until(lambda: server.request_counts["hang"] >= url_checks.MAX_RUNNING_PER_TENANT)
    # Removing its checks and adding others does not give the tenant a new share.
    await gateway.apply(app("noisy", [server.url]))
    await gateway.apply(app("noisy", [f"{server.url}/other"], check="/hang"))
    await server.wait_for_more("quiet", 5)
    assert server.request_counts["hang"] == url_checks.MAX_RUNNING_PER_TENANT


async def test_all_tenants_together_are_limited(
    gateway: LocalPlane, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(url_checks, "MAX_RUNNING", 6)
    urls = [f"{server.url}/{n}" for n in range(50)]
    await gateway.apply(*(app(name, urls, check=f"/hang-{name}") for name in "abc"))
    await until(lambda: server.request_counts.total() >= 6)
    await asyncio.sleep(0.3)
    assert server.request_counts.total() == 6
    assert len(server.request_counts) == 3


async def test_a_check_is_skipped_while_the_previous_one_runs(
    gateway: LocalPlane, server: Server
) -> None:
    await gateway.apply(
        app("slow", [server.url], check="/hang"), app("quiet", [server.url], check="/quiet")
    )
    await server.wait_for_more("quiet", 6)
    assert server.request_counts["hang"] == 1


async def test_a_suspended_app_has_no_checks(gateway: LocalPlane, server: Server) -> None:
    await gateway.apply(*(app(name, [server.url], check=f"/{name}") for name in ("off", "on")))
    await server.wait_for_more("off", 1)
    await gateway.apply([register(app_id="off", tenant="off", state="suspended")])
    await server.wait_for_more("on", 2)
    before = server.request_counts["off"]
    await server.wait_for_more("on", 4)
    assert server.request_counts["off"] == before
    await gateway.apply([register(app_id="off", tenant="off")])
    await server.wait_for_more("off", 1)


async def test_slow_names_of_one_tenant_leave_lookups_for_others(
    gateway: LocalPlane, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = threading.Event()
    stuck: list[str] = []
    getaddrinfo = socket.getaddrinfo

    def lookup(name: str, *args: Any, **kwargs: Any) -> Any:
        if name.startswith("slow"):
            stuck.append(name)
            release.wait()
        return getaddrinfo("127.0.0.1", *args, **kwargs)

    monkeypatch.setattr(socket, "getaddrinfo", lookup)
    noisy = app("noisy", [f"http://slow{n}.test" for n in range(100)])
    await gateway.apply(noisy, app("quiet", [server.url.replace("127.0.0.1", "quiet.test")]))
    requests = [asyncio.create_task(gateway.get("noisy")) for _ in range(50)]
    try:
        await until(lambda: gateway.plane.worker.counters.requests_in_flight == len(requests))
        assert (await gateway.get("quiet")).status == 200
        assert 0 < len(stuck) <= 2
    finally:
        monkeypatch.setattr(socket, "getaddrinfo", lambda *args, **kwargs: [])
        release.set()
        await asyncio.gather(*requests)
