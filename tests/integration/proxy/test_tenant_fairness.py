"""A tenant that uses up its share of the request path causes no error for another tenant."""

import asyncio
import base64
import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import pytest

from smartgw.proxy.limits import table
from smartgw.proxy.plugins import login_services, password_checks
from smartgw.proxy.plugins import rate_limit as limit
from smartgw.proxy.plugins.python.process import PythonProcess
from smartgw.proxy.plugins.scrypt import hash_password
from smartgw.transport.downstream.listener import Listener
from smartgw.transport.exchange import Exchange
from smartgw.transport.upgrade import UpgradeRelay
from smartgw.transport.upstream.dialer import Dialer
from smartgw_hosts.http.heads import HeadLimits
from tests.support.cases.models import Client
from tests.support.in_process.proxy import ADMITTED, InProcessProxy
from tests.support.limits.shared_counters import CountersClient, counters_client, direct_endpoints
from tests.support.processes.servers import WAIT_TIMEOUT, Valkey
from tests.support.state.state_stores import until


@contextlib.asynccontextmanager
async def running(**settings: Any) -> AsyncIterator[InProcessProxy]:
    gateway = InProcessProxy(**settings)
    try:
        yield gateway
    finally:
        await gateway.proxy.filters.plugins.stop()


def start(
    gateway: InProcessProxy, app_id: str, *headers: dict[str, str], **options: Any
) -> Exchange:
    exchange = gateway.exchange(app_id, *headers, **options)
    gateway.proxy.accept(exchange)
    return exchange


def status_of(exchange: Exchange) -> int:
    return cast("Client", exchange.downstream).status


async def outcome(gateway: InProcessProxy, exchange: Exchange) -> str:
    await until(lambda: bool(status_of(exchange)) or exchange in gateway.host.received)
    return await gateway.outcome(exchange)


def address(number: int) -> str:
    return f"10.0.{number // 256}.{number % 256}"


def plugin(**entry: object) -> dict[str, object]:
    return {"plugins": [entry]}


def basic(password: str) -> dict[str, str]:
    return {"Authorization": "Basic " + base64.b64encode(f"anna:{password}".encode()).decode()}


@pytest.mark.parametrize("tenant", [None, "acme", "default"])
async def test_a_single_tenant_keeps_the_full_capacity(tenant: str | None) -> None:
    async with running(limits={"requests": 100}) as gateway:
        for number in range(100):
            gateway.put_app(f"app{number}", None if tenant == "default" and number else tenant)
        assert {await gateway.send(f"app{number}") for number in range(100)} == {ADMITTED}


@pytest.mark.parametrize("quiet", [None, "quiet"])
@pytest.mark.parametrize("scarce", ["requests", "connections"])
async def test_more_apps_give_a_tenant_no_more_requests(quiet: str | None, scarce: str) -> None:
    async with running(limits={"requests": 100} if scarce == "requests" else {}) as gateway:
        if scarce == "connections":
            gateway.proxy.targets.pools.set_max_connections(100)
            gateway.proxy.counters.upstream_connections = 100
        gateway.put_app("shop", quiet)
        for number in range(100):
            gateway.put_app(f"app{number}", "noisy")
        outcomes = [await gateway.send(f"app{number}") for number in range(100)]
        assert outcomes == [ADMITTED] * 50 + ["overloaded"] * 50
        assert {await gateway.send("shop") for _ in range(15)} == {ADMITTED}


@pytest.mark.parametrize("upgrades", [False, True], ids=["streams", "websockets"])
@pytest.mark.parametrize("scarce", ["clients", "upstreams"])
async def test_long_lived_connections_leave_room_for_other_tenants(
    scarce: str, upgrades: bool
) -> None:
    async with running(limits={"connections": 100} if scarce == "clients" else {}) as gateway:
        proxy = gateway.proxy
        proxy.targets.pools.set_max_connections(100 if scarce == "upstreams" else 10_000)
        listener = Listener(
            gateway.settings, proxy, asyncio.get_running_loop(), Mock(), HeadLimits()
        )
        gateway.put_app("shop", "quiet")
        gateway.put_app("chat", "noisy")
        relays: list[UpgradeRelay] = []
        for _ in range(100):
            exchange = start(gateway, "chat")
            if await gateway.outcome(exchange) != ADMITTED:
                break
            proxy.counters.connections += 1
            proxy.counters.upstream_connections += 1
            if upgrades:
                relays.append(listener.new_relay(Mock(), Mock(), exchange))
                relays[-1].join(Mock(), Mock())
                proxy.settle(exchange)
        assert proxy.counters.connections == 50
        assert await gateway.send("shop") == ADMITTED
        if upgrades:
            # The app has closed them, but clients that do not read still hold their connections.
            for relay in relays:
                relay.up.connection_lost(None)
            assert await gateway.send("chat") == "overloaded"
            for relay in relays:
                relay.down.connection_lost(None)
                relay.close()
            assert proxy.upgraded == {}
            assert await gateway.send("chat") == ADMITTED


@pytest.mark.parametrize("owner", [None, "other"])
async def test_a_route_does_not_reach_the_model_hosts_of_others(owner: str | None) -> None:
    """The budget of an upstream app does not apply behind a route, so the route must not work."""
    async with running() as gateway:
        gateway.put_app("gpu", owner, protocol="llm", exposure="internal")
        route = {"name": "all", "match": [{"prefix": "/"}], "to": "model"}
        gateway.put_app(
            "front", "acme", {"upstreams": {"model": {"app": "gpu"}}, "routes": [route]}
        )
        result = await gateway.send("front", request="POST /v1/chat/completions")
        assert result == "unresolved_upstream"


async def test_a_slow_app_leaves_requests_for_its_own_tenant() -> None:
    async with running(limits={"requests": 99}) as gateway:
        for app_id, tenant in (("slow", "acme"), ("blog", "acme"), ("shop", "beta")):
            gateway.put_app(app_id, tenant)
        assert [await gateway.send("slow") for _ in range(99)].count(ADMITTED) == 33
        assert await gateway.send("blog") == ADMITTED


@pytest.mark.parametrize("by_plugin", [True, False])
async def test_a_full_window_table_refuses_no_caller_of_another_tenant(
    monkeypatch: pytest.MonkeyPatch, by_plugin: bool
) -> None:
    monkeypatch.setattr(limit, "_MAX_WINDOWS", 1_000)
    monkeypatch.setattr(table, "MAX_OVERFLOW_WINDOWS", 4)
    rules = plugin(rate_limit={"requests": 1, "window": 300}) if by_plugin else None
    async with running(
        rate_limits={"max_callers": 1_000, "requests": 600 if by_plugin else 1}
    ) as gateway:
        gateway.put_app("filler", "noisy", rules)
        gateway.put_app("shop", "quiet", rules)
        flood = [await gateway.send("filler", client=address(n)) for n in range(1_100)]
        assert flood[-1] == "rate_limited"
        assert {await gateway.send("shop", client=address(n)) for n in range(40)} == {ADMITTED}
        assert await gateway.send("shop", client=address(0)) == "rate_limited"


@pytest.mark.parametrize(("tenant_keys", "admitted"), [(1_000, 20), (0, 1)])
async def test_overflow_windows_refuse_only_if_redis_cannot_decide(
    monkeypatch: pytest.MonkeyPatch, tenant_keys: int, admitted: int
) -> None:
    monkeypatch.setattr(limit, "_MAX_WINDOWS", 0)
    monkeypatch.setattr(table, "MAX_OVERFLOW_WINDOWS", 1)
    with Valkey() as server:
        async with counters_client(direct_endpoints(server)) as client, running() as gateway:
            client.shared._tenant_keys = tenant_keys
            gateway.proxy.limits.selector.use_redis(client.shared)
            gateway.put_app("shop", "acme", plugin(rate_limit={"requests": 1, "window": 300}))
            gateway.put_app("blog", "beta")
            outcomes = [
                await outcome(gateway, start(gateway, "shop", client=address(number % 20)))
                for number in range(21)
            ]
            assert outcomes == [ADMITTED] * admitted + ["rate_limited"] * (21 - admitted)


async def test_overflow_windows_and_single_gateways_always_ask_redis() -> None:
    """The headers from an overflow window would include the requests of other callers."""
    with Valkey() as server:
        async with running(rate_limits={"requests": 1_000_000, "max_callers": 1_000}) as gateway:
            limits, counters = gateway.proxy.limits, gateway.proxy.counters
            gateway.put_app("shop", "acme")
            for number in range(1_000):
                await gateway.send("shop", client=address(number))
            limits.selector.set_has_siblings(True)
            limits.selector.start(CountersClient(direct_endpoints(server), WAIT_TIMEOUT).shared)

            def is_deferred(number: int) -> bool:
                before = counters.rate_limit_deferred_requests
                start(gateway, "shop", client=address(number))
                return counters.rate_limit_deferred_requests > before

            await until(lambda: is_deferred(0))
            assert not is_deferred(2_000)
            limits.selector.set_has_siblings(False)
            assert not is_deferred(0)
            await limits.selector.stop()


async def test_a_password_flood_neither_refuses_nor_starves_another_tenant(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(password_checks, "_NICE", os.nice(0))
    monkeypatch.setattr(password_checks, "_MAX_ADDRESSES", 72)
    rules = plugin(basic_auth={"users": {"anna": hash_password(b"right", bytes(16))}})
    async with running() as gateway:
        gateway.put_app("shop", "quiet", rules)
        for number in range(12):
            gateway.put_app(f"app{number}", "noisy", rules)
        flood = [
            start(gateway, f"app{n % 12}", basic(f"guess {n}"), client=address(n))
            for n in range(96)
        ]
        assert status_of(flood[-1]) == 503
        login = start(gateway, "shop", basic("right"))
        assert await outcome(gateway, login) == ADMITTED
        assert sum(status_of(guess) == 0 for guess in flood) > 20


async def test_a_silent_login_service_holds_up_no_other_tenant(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(login_services, "_MAX_IN_FLIGHT", 20)
    monkeypatch.setattr(login_services, "_MAX_CONNECTIONS", 2)
    monkeypatch.setattr(login_services, "_TIMEOUT_SECONDS", 600)
    monkeypatch.setattr(Dialer, "allowed", lambda _, url, addresses, *__, **___: addresses)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError):
            if b"GET /fast" in await reader.readuntil(b"\r\n\r\n"):
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
            await reader.read()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server, running() as gateway:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        gateway.put_app("shop", "quiet", plugin(forward_auth={"url": f"{url}/fast"}))
        for number in range(20):
            gateway.put_app(f"app{number}", "noisy", plugin(forward_auth={"url": f"{url}/slow"}))
        flood = [start(gateway, f"app{number}") for number in range(20)]
        assert [status_of(request) for request in flood].count(0) == 10
        assert await outcome(gateway, start(gateway, "shop")) == ADMITTED


async def test_a_plugin_result_counts_even_if_the_exit_is_reported_first() -> None:
    """Otherwise, one tenant's crash would fail the call that ran before it."""
    events: list[object] = []
    process = PythonProcess(
        5, lambda _, result: events.append(result), lambda _: events.append("ended")
    )
    process.pipe_data_received(1, b'["before_request"]\n')
    process.calls.append(Mock())
    process.process_exited()
    process.pipe_data_received(1, b"{}\n")
    await until(lambda: "ended" in events)
    assert events == [{}, "ended"]


async def test_python_plugins_queue_and_fail_by_tenant(tmp_path: Path) -> None:
    pid_file = tmp_path / "pids"
    (tmp_path / "check.py").write_text(
        "import os\n"
        f"with open({str(pid_file)!r}, 'a') as file: print(os.getpid(), file=file)\n"
        "def before_request(request):\n"
        "    if request.hostname.startswith('app'):\n"
        "        os._exit(1)\n"
    )
    rules = plugin(python={"file": "check.py"})
    async with running(
        plugins={"dir": tmp_path, "max_pending_requests": 20, "timeout": 5}
    ) as gateway:
        gateway.put_app("shop", "quiet", rules)
        for number in range(20):
            gateway.put_app(f"app{number}", "noisy", rules)
        flood = [start(gateway, f"app{number}") for number in range(20)]
        assert await outcome(gateway, start(gateway, "shop")) == ADMITTED
        assert {await outcome(gateway, request) for request in flood} == {"plugin_failed"}
        assert status_of(start(gateway, "app0")) == 503, "the circuit is open"
        assert await outcome(gateway, start(gateway, "shop")) == ADMITTED
    # The event loop must outlive its child processes.
    pids = pid_file.read_text().split()
    await until(lambda: not any(Path("/proc", pid).exists() for pid in pids))
    await asyncio.sleep(0.1)
