"""A tenant that uses up its share of the request path causes no error for another tenant."""

import asyncio
import base64
import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast

import pytest

from smartgw.admission import table
from smartgw.plugins.passwords import hash_password
from smartgw.proxy.plugins import limits, login_services, passwords
from smartgw.transport.exchange import Exchange
from tests.support.cases.models import Client
from tests.support.in_process_proxy import ADMITTED, InProcessProxy
from tests.support.servers import Valkey
from tests.support.shared_counters import asking, at
from tests.support.state_stores import until


@contextlib.asynccontextmanager
async def running(**settings: Any) -> AsyncIterator[InProcessProxy]:
    gateway = InProcessProxy(**settings)
    try:
        yield gateway
    finally:
        await gateway.proxy.filters.plugins.stop()


def start(gateway: InProcessProxy, app_id: str, *headers: dict[str, str], **more: Any) -> Exchange:
    exchange = gateway.exchange(app_id, *headers, **more)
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
            gateway.proxy.router.pools.allow(100)
            gateway.proxy.counters.upstream_connections = 100
        gateway.put_app("shop", quiet)
        for number in range(100):
            gateway.put_app(f"app{number}", "noisy")
        outcomes = [await gateway.send(f"app{number}") for number in range(100)]
        assert outcomes == [ADMITTED] * 50 + ["overloaded"] * 50
        assert {await gateway.send("shop") for _ in range(15)} == {ADMITTED}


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
    monkeypatch.setattr(limits, "_MAX_WINDOWS", 1_000)
    monkeypatch.setattr(table, "SHARED", 4)
    rules = plugin(limit={"requests": 1, "window": 300}) if by_plugin else None
    async with running(rates={"callers": 1_000, "requests": 600 if by_plugin else 1}) as gateway:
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
    monkeypatch.setattr(limits, "_MAX_WINDOWS", 0)
    monkeypatch.setattr(table, "SHARED", 1)
    with Valkey() as server:
        async with asking(at(server)) as asker, running() as gateway:
            asker.shared._tenant_keys = tenant_keys
            gateway.proxy.limits.store = asker.shared
            gateway.put_app("shop", "acme", plugin(limit={"requests": 1, "window": 300}))
            gateway.put_app("blog", "beta")
            outcomes = [
                await outcome(gateway, start(gateway, "shop", client=address(number % 20)))
                for number in range(21)
            ]
            assert outcomes == [ADMITTED] * admitted + ["rate_limited"] * (21 - admitted)


async def test_a_password_flood_neither_refuses_nor_starves_another_tenant(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(passwords, "_NICE", os.nice(0))
    rules = plugin(basic_auth={"users": {"anna": hash_password(b"right", bytes(16))}})
    async with running() as gateway:
        gateway.put_app("shop", "quiet", rules)
        for number in range(12):
            gateway.put_app(f"app{number}", "noisy", rules)
        flood = [start(gateway, f"app{n % 12}", basic(f"guess {n}")) for n in range(96)]
        assert status_of(flood[-1]) == 503
        login = start(gateway, "shop", basic("right"))
        assert await outcome(gateway, login) == ADMITTED
        assert sum(status_of(guess) == 0 for guess in flood) > 20


async def test_a_silent_login_service_holds_up_no_other_tenant(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(login_services, "_MAX_ASKED", 20)
    monkeypatch.setattr(login_services, "_MAX_CONNECTIONS", 2)
    monkeypatch.setattr(login_services, "_SECONDS", 600)
    monkeypatch.setattr(login_services.LoginServices, "_allowed", lambda _, url, found: found)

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
        assert [status_of(one) for one in flood].count(0) == 10
        assert await outcome(gateway, start(gateway, "shop")) == ADMITTED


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
    async with running(plugins={"dir": tmp_path, "waiting": 20, "timeout": 5}) as gateway:
        gateway.put_app("shop", "quiet", rules)
        for number in range(20):
            gateway.put_app(f"app{number}", "noisy", rules)
        flood = [start(gateway, f"app{number}") for number in range(20)]
        assert await outcome(gateway, start(gateway, "shop")) == ADMITTED
        assert {await outcome(gateway, one) for one in flood} == {"plugin_failed"}
        assert status_of(start(gateway, "app0")) == 503, "the circuit is open"
        assert await outcome(gateway, start(gateway, "shop")) == ADMITTED
    # The event loop must outlive its child processes.
    pids = pid_file.read_text().split()
    await until(lambda: not any(Path("/proc", pid).exists() for pid in pids))
    await asyncio.sleep(0.1)
