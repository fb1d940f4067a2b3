"""The requests and changes of the soak test. A failure is recorded, and never ends the run."""

import asyncio
import math
import random
import secrets
import ssl
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import aiohttp

from tests.chaos.topology import BASE_DOMAIN
from tests.soak.app import LAST_EVENT, PAGE
from tests.soak.installation import VISIT_SECONDS, Installation
from tests.support.workload import traffic
from tests.support.workload.app import PREFIX

Action = Callable[[], Awaitable[object]]

_TIMEOUT = 30
_PROPAGATION_SECONDS = 5
_ORDINARY_RATE = 20
_LONG_WEBSOCKETS = 30
_UPLOAD = random.randbytes(1 << 20)


def report(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {text}", flush=True)


class Workload:
    """Performs each kind of action at a steady rate, through randomly chosen gateways."""

    def __init__(self, installation: Installation, seconds: float) -> None:
        self.attempts: Counter[str] = Counter()
        self.failures: Counter[str] = Counter()
        self._installation = installation
        self._end = time.monotonic() + seconds
        self._tls = ssl.create_default_context(cafile=installation.internet.trust)
        self._sessions: dict[str, aiohttp.ClientSession] = {}
        self._problems: set[str] = set()
        self._key = ""

    @property
    def running(self) -> bool:
        return time.monotonic() < self._end

    async def run(self) -> None:
        self._key = (await self._create_key())["key"]
        temporary_host = partial(asyncio.to_thread, self._installation.run_temporary_host)
        schedule: dict[str, tuple[float, Action]] = {
            "read that closes its connection": (0.5, partial(self._read, "shop", close=True)),
            "read with an API key": (0.2, partial(self._read, "private", token=self._key)),
            "1 MiB upload and download": (3, partial(self._echo, _UPLOAD)),
            "stream": (1, self._stream),
            "model call": (0.5, partial(self._call_model, self._key)),
            "short WebSocket": (1, partial(self._use_websocket, "shop", messages=2)),
            "key created, exhausted and revoked": (30, self._cycle_key),
            "app created and deleted": (60, self._cycle_app),
            "rules changed": (10, self._change_rules),
            "setting changed": (60, self._change_setting),
            "problems listed": (15, self._list_problems),
            "host joined and left": (45, temporary_host),
        }

        async def repeat(kind: str, interval: float, action: Action) -> None:
            while self.running:
                tasks.create_task(self.attempt(kind, action))
                await asyncio.sleep(interval)

        async with asyncio.TaskGroup() as tasks:
            for kind, (interval, action) in schedule.items():
                tasks.create_task(repeat(kind, interval, action))
            for _ in range(_LONG_WEBSOCKETS):
                tasks.create_task(self._hold_websocket())
            tasks.create_task(self._run_background_traffic())
        for session in self._sessions.values():
            await session.close()

    async def attempt(self, kind: str, action: Action) -> None:
        try:
            await action()
        except Exception as error:
            self._record(kind, " ".join([repr(error), *getattr(error, "__notes__", ())]))
        else:
            self._record(kind, "")

    def _record(self, kind: str, failure: str) -> None:
        self.attempts[kind] += 1
        if failure:
            self.failures[kind] += 1
            report(f"failed: {kind}: {failure[-600:]}")

    async def _read(self, app: str, *, token: str = "", close: bool = False) -> None:
        # Every path is new, so that a table that is keyed by path would grow.
        path = f"/{secrets.token_hex(8)}"
        async with self._request(app, "GET", path, token=token, close=close) as response:
            assert await response.read() == PAGE, "wrong body"

    async def _echo(self, body: bytes) -> None:
        async with self._request("shop", "POST", "/echo", data=body) as response:
            assert await response.read() == body, "wrong body"

    async def _stream(self) -> None:
        async with self._request("shop", "GET", "/stream") as response:
            assert (await response.read()).endswith(LAST_EVENT), "incomplete stream"

    async def _call_model(self, key: str, *, expected: tuple[int, ...] = (200,)) -> int:
        streamed = random.random() < 0.5
        messages = [{"role": "user", "content": "Hello"}]
        call = {"model": "small", "max_tokens": 50, "messages": messages, "stream": streamed}
        async with self._request(
            "models", "POST", "/v1/chat/completions", token=key, expected=expected, json=call
        ) as response:
            body = await response.read()
            assert not response.ok or (LAST_EVENT if streamed else b"usage") in body, body
            return response.status

    async def _run_background_traffic(self) -> None:
        background = traffic.Workload(
            f"shop.{BASE_DOMAIN}",
            [(gateway.address, 443) for gateway in self._installation.gateways],
            tls=self._installation.internet.trust,
            rate=_ORDINARY_RATE,
            hold_seconds=VISIT_SECONDS,
            write_path="/echo",
            timeout=_TIMEOUT,
        )
        sending = asyncio.create_task(background.run())
        recorded = 0
        while not sending.done():
            if not self.running:
                background.stop()
            await asyncio.wait([sending], timeout=1)
            for result in background.results[recorded:]:
                if math.isinf(result.finished):
                    break
                self._record_ordinary(result)
                recorded += 1
        sending.result()
        report(background.summary())
        for (kind, protocol), tally in background.tallies.items():
            failure = "" if tally.achieved else f"no {kind} over {protocol}"
            self._record("kind of unruly visitor", failure)

    def _record_ordinary(self, result: traffic.Result) -> None:
        expected = "ok" if result.method == "GET" else traffic.WRITE_BODY.decode()
        succeeded = not result.error and result.response == expected
        self._record(f"{result.method} over {result.protocol}", "" if succeeded else str(result))

    async def _hold_websocket(self) -> None:
        while self.running:
            await asyncio.sleep(random.uniform(0, 2))
            await self.attempt("long WebSocket", partial(self._use_websocket, "live", 10**9))

    async def _use_websocket(self, app: str, messages: int) -> None:
        address = random.choice(self._installation.gateways).address
        async with self._session(app).ws_connect(
            f"wss://{address}{PREFIX}/websocket", server_hostname=f"{app}.{BASE_DOMAIN}"
        ) as socket:
            for number in range(messages):
                await socket.send_str(str(number))
                reply = await socket.receive(_TIMEOUT)
                if reply.data == str(number):
                    try:
                        reply = await socket.receive(timeout=2)
                    except TimeoutError:
                        if self.running:
                            continue
                        return
                # A gateway that is being upgraded asks its clients to reconnect.
                assert reply.data == aiohttp.WSCloseCode.GOING_AWAY, f"{reply} at {address}"
                return

    async def _create_key(self, **fields: object) -> Any:
        key = await self._call_api("POST", "keys", {"apps": ["private", "models"], **fields})
        await asyncio.sleep(_PROPAGATION_SECONDS)
        return key

    async def _cycle_key(self) -> None:
        key = await self._create_key(budget={"day": 300})
        statuses = [await self._call_model(key["key"], expected=(200, 429)) for _ in range(7)]
        await self._call_api("DELETE", f"keys/{key['id']}")
        assert set(statuses) == {200, 429}, f"the budget allowed {statuses}"
        await asyncio.sleep(_PROPAGATION_SECONDS)
        await self._call_model(key["key"], expected=(401,))

    async def _cycle_app(self) -> None:
        path = f"apps/preview-{secrets.token_hex(4)}"
        await self._call_api("PUT", path, {"owner": "east"})
        await asyncio.sleep(30)
        await self._call_api("DELETE", path)

    async def _change_rules(self) -> None:
        version = secrets.token_hex(4)
        plugin = {"headers": {"response": {"set": {"X-Version": version}}}}
        rules = {"routes": [{"name": f"route-{version}"}], "plugins": [plugin]}
        await self._call_api("PUT", "apps/shop/rules", rules)

    async def _change_setting(self) -> None:
        settings = {"timeouts.keepalive": random.randrange(75, 200)}
        await self._call_api("PATCH", "settings", {"settings": settings})

    async def _list_problems(self) -> None:
        rows = (await self._call_api("GET", "problems"))["problems"]
        problems = {row["id"]: row["message"] for row in rows if row["resolved_at"] is None}
        for name in problems.keys() - self._problems:
            report(f"problem: {name}: {problems[name]}")
        self._problems = set(problems)

    async def _call_api(self, method: str, path: str, body: object = None) -> Any:
        token = self._installation.api_token
        async with self._request(
            "api", method, f"/api/v3/{path}", token=token, expected=(200, 201, 204), json=body
        ) as response:
            return await response.json(content_type=None)

    @asynccontextmanager
    async def _request(
        self,
        app: str,
        method: str,
        path: str,
        *,
        token: str = "",
        close: bool = False,
        expected: tuple[int, ...] = (200,),
        **body: Any,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        gateway = random.choice(self._installation.gateways)
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        if close:
            headers["Connection"] = "close"
        url = f"https://{gateway.address}{path}"
        try:
            async with self._session(app).request(
                method, url, headers=headers, server_hostname=f"{app}.{BASE_DOMAIN}", **body
            ) as response:
                assert response.status in expected, f"{response.status} {await response.text()}"
                yield response
        except Exception as error:
            error.add_note(f"at {gateway.name}")
            raise

    def _session(self, app: str) -> aiohttp.ClientSession:
        # Connections are pooled by address, so each app needs a session for its TLS name.
        if app not in self._sessions:
            session = self._sessions[app] = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(ssl=self._tls, limit=0),
                headers={"Host": f"{app}.{BASE_DOMAIN}"},
                timeout=aiohttp.ClientTimeout(total=_TIMEOUT),
            )
            session._retry_connection = False  # aiohttp has no public option for this.
        return self._sessions[app]
