"""Clients that send traffic through every gateway at a steady rate, and record each outcome."""

import asyncio
import base64
import json
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from itertools import count, product
from random import Random
from typing import Any, NamedTuple

from smartgw.proxy.plugins.scrypt import hash_password
from tests.chaos.history import AppStatus, History, Problem, Request, RequestKind, Status
from tests.chaos.installation import Installation
from tests.chaos.topology import (
    APPS,
    BALANCED_APP,
    BASE_DOMAIN,
    CALL_TOKENS,
    CHANGES_PER_USER,
    CUSTOM_DOMAIN,
    FEED_APPS,
    GUARDED_APP,
    MOVED_APPS,
    OPEN_APPS,
    RATE_LIMITS,
    SLEEPING_APP,
)
from tests.support.workload.client import CLIENT_ERRORS, HTTP1, PROTOCOLS, Client, Exchange

_CONNECT_TIMEOUT = 5
_TIMEOUT = 20
"""Seconds for a whole request, or for the next event of a feed."""
_MOVE_TIMEOUT = 30
"""Longer than a write may wait while its app moves."""
_RECONNECT_SECONDS = 2
_COMPARE_SECONDS = 4
_KEYS = "/api/v3/keys"
_PASSWORD = b"correct horse battery"
_GUARD_SECONDS = 8
_EXPECTED_PROBLEMS = ("clients_rate_limited", "not_compiled")
"""Problems that the workload or the checkout causes, and no fault."""


class ApiKey(NamedTuple):
    id: str
    secret: str


def _last_with_same_user(guards: int) -> int:
    """Return the number of the last guards that have the same user. The first user goes at once."""
    return guards + (1 - guards) % CHANGES_PER_USER


class Clients:
    """The ordinary clients. They never retry, so the history has one entry for each request.

    Each request has its own task, and connections are unlimited, so one that waits delays no other.

    Attributes:
        extra_writes: Pairs of a gateway and an app that get four more writes per second, so that
            even a brief mistake affects some write.
    """

    def __init__(
        self, installation: Installation, history: History, clock: Callable[[], float], seed: int
    ) -> None:
        self.extra_writes: list[tuple[str, str]] = []
        self._installation = installation
        self._history = history
        self._clock = clock
        self._random = Random(seed)
        self._ids = count(1)
        self._model_keys: list[ApiKey] = []
        self._old_keys: list[ApiKey] = []
        self._password_hash = hash_password(_PASSWORD, bytes(16))
        self._latest_guards = 0
        self._latest_results: dict[tuple[str, str], Request] = {}
        self._stopping = False
        self._clients: dict[tuple[str, str], Client] = {}

    async def run(self, *, measures_balance: bool) -> None:
        """Send requests until `stop` is called, and then wait for the outstanding ones.

        Args:
            measures_balance: Whether `BALANCED_APP` needs enough reads to show each host's share.
        """
        intervals = {
            self._read: 0.2,
            self._read_balanced_app: 0.125 if measures_balance else 2,
            self._write: 0.4,
            self._send_extra_writes: 0.25,
            self._wake: 12,
            self._stream: 2,
            self._call_limited: 1,
            self._send_burst: 60,
            self._call_model: 1,
            self._add_model_key: 45,
            self._cycle_key: 6,
            self._use_old_key: 2,
            self._try_guards: 2,
            self.poll_status: 4,
            self._compare_statuses: _COMPARE_SECONDS,
        }

        async def repeat(action: Callable[[], Coroutine[Any, Any, Any]], interval: float) -> None:
            due = self._clock()
            while not self._stopping:
                if self._clock() >= due:
                    tasks.create_task(action())
                    due = self._clock() + interval
                await asyncio.sleep(min(1, due - self._clock()))

        async with asyncio.TaskGroup() as tasks:
            for action, interval in intervals.items():
                tasks.create_task(repeat(action, interval))
            tasks.create_task(self._change_guards())
            for gateway, app in product(self._installation.members, FEED_APPS):
                tasks.create_task(self._follow_feed(gateway, app))

    def stop(self) -> None:
        self._stopping = True

    async def close(self) -> None:
        for client in self._clients.values():
            await client.aclose()

    async def unserved(self) -> str:
        """Describe a hostname that some gateway does not serve yet, or return an empty string."""
        apps = set(APPS) - {"limited"}
        hostnames = [f"{app}.{BASE_DOMAIN}" for app in ("api", *apps, "limited")]
        for hostname in (CUSTOM_DOMAIN, *hostnames):
            for gateway in self._installation.members:
                try:
                    async with self._open(gateway, hostname, "GET", "/") as response:
                        if response.status >= 500:
                            return f"{hostname} at {gateway}: {await response.read_body()!r}"
                except CLIENT_ERRORS as error:
                    return f"{hostname} at {gateway}: {error!r}"
        return ""

    async def poll_status(self) -> dict[str, list[Problem]]:
        """Record and return the problems that each gateway lists."""
        gateways = list(self._installation.members)
        problems = await asyncio.gather(*map(self._problems, gateways))
        return dict(zip(gateways, problems, strict=True))

    async def list_keys(self, gateway: str) -> dict[str, bool]:
        """Return the IDs of a gateway's API keys, and whether each is revoked."""
        keys: dict[str, bool] = {}
        query = ""
        while True:
            page = await self._get_api(gateway, f"{_KEYS}{query}")
            keys |= {key["id"]: key["revoked_at"] is not None for key in page["keys"]}
            if not page["next_cursor"]:
                return keys
            query = f"?cursor={page['next_cursor']}"

    async def _problems(self, gateway: str) -> list[Problem]:
        try:
            listing = await self._get_api(gateway, "/api/v3/problems")
        except CLIENT_ERRORS as error:
            return [Problem("no_response", str(error))]
        problems: list[Problem] = []
        resolved: list[Problem] = []
        for row in listing["problems"]:
            if row["severity"] != "info" and row["id"] not in _EXPECTED_PROBLEMS:
                text = f"{row['subject']['name']}: {row['message']}"
                listed = problems if row["resolved_at"] is None else resolved
                listed.append(Problem(row["id"], text, row["gateways"]))
        self._history.statuses.append(Status(self._clock(), gateway, problems, resolved))
        return problems

    async def _compare_statuses(self) -> None:
        await asyncio.gather(*map(self._compare, self._installation.members))

    async def _compare(self, gateway: str) -> None:
        """Record each app's status at a gateway, together with what its clients get there."""
        now = self._clock()
        try:
            listing = await self._get_api(gateway, "/api/v3/apps")
        except CLIENT_ERRORS:
            return
        statuses = {app["app_id"]: app["status"] for app in listing["apps"]}

        def record(app: str, time: float, *, works: bool) -> None:
            status = statuses.get(app, {"live": False, "reason": "not listed"})
            sample = AppStatus(time, gateway, app, status["live"], status["reason"], works)
            self._history.app_statuses.append(sample)

        for app in set(APPS).difference(OPEN_APPS):
            latest = self._latest_results.pop((gateway, app), None)
            if latest is not None and latest.start > now - _COMPARE_SECONDS:
                record(app, latest.start, works=latest.succeeded)
        results = await asyncio.gather(*(self._probe(gateway, app) for app in OPEN_APPS))
        for app, works in zip(OPEN_APPS, results, strict=True):
            record(app, now, works=works)

    async def _probe(self, gateway: str, app: str) -> bool:
        async def reaches_app(method: str) -> bool:
            with suppress(*CLIENT_ERRORS):
                async with self._open(gateway, f"{app}.{BASE_DOMAIN}", method, "/") as reply:
                    return await reply.read_body() == b"ok"
            return False

        return all(await asyncio.gather(reaches_app("GET"), reaches_app("POST")))

    async def _read(self) -> None:
        request = self._new("read", self._random.choice(("shop", *OPEN_APPS)))
        custom = request.app == "shop" and self._random.random() < 0.5
        await self._send(request, "GET", "/read", hostname=CUSTOM_DOMAIN if custom else "")

    async def _read_balanced_app(self) -> None:
        await self._send(self._new("read", BALANCED_APP), "GET", "/read")

    async def _write(self) -> None:
        request = self._new("write", self._random.choice(("shop", *OPEN_APPS)))
        request.dropped = self._random.random() < 0.02
        # The gateway can buffer the small body for a retry, but not the large one.
        body = "x" * self._random.choice((10, 10, 10, 80_000))
        await self._send(request, "POST", "/drop" if request.dropped else "/write", body=body)

    async def _send_extra_writes(self) -> None:
        writes = [self._new("write", app, gateway=gateway) for gateway, app in self.extra_writes]
        await asyncio.gather(*(self._send(write, "POST", "/write", body="x") for write in writes))

    async def _wake(self) -> None:
        """Write to the sleeping app, which has had time to fall asleep since the last writes."""
        writes = [self._new("wake", SLEEPING_APP) for _ in range(3)]
        await asyncio.gather(*(self._send(write, "POST", "/write", body="x") for write in writes))

    async def _stream(self) -> None:
        await self._send(self._new("stream", self._random.choice(OPEN_APPS)), "GET", "/stream")

    async def _follow_feed(self, gateway: str, app: str) -> None:
        """Keep an endless stream open, and reconnect when it breaks, as a browser does."""
        while not self._stopping:
            await self._send(self._new("feed", app, gateway=gateway), "GET", "/feed")
            if not self._stopping:
                await asyncio.sleep(_RECONNECT_SECONDS)

    async def _call_limited(self) -> None:
        await self._send(self._new("limited", "limited"), "GET", "/read")

    async def _send_burst(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            for _ in range(RATE_LIMITS["busy"] + 30):
                tasks.create_task(self._send(self._new("limited", "busy"), "GET", "/read"))
                await asyncio.sleep(0.025)

    async def _add_model_key(self) -> None:
        if key := await self._create_key("chat"):
            self._model_keys.append(key)

    async def _call_model(self) -> None:
        """Use up the newest key's budget, and check that older budgets stay used up."""
        if not self._model_keys:
            return
        key = self._random.choice((self._model_keys[-1], self._random.choice(self._model_keys)))
        call = {
            "model": "small",
            "max_tokens": CALL_TOKENS,
            "messages": [{"role": "user", "content": "Hello"}],
        }
        request = self._new("model", "chat", key.id)
        await self._send(request, "POST", "/v1/chat/completions", token=key.secret, body=call)
        if request.succeeded:
            request.body = json.loads(request.body)["id"]

    async def _cycle_key(self) -> None:
        """Create a key, use it so that the gateways cache it, revoke it, and keep trying it."""
        key = await self._create_key("private")
        if key is None:
            return
        for second in range(10):
            if self._stopping:
                return
            if second == 4:
                request = self._new("revoke-key", "api", key.id)
                token = self._installation.api_token
                await self._send(request, "DELETE", f"{_KEYS}/{key.id}", token=token)
            await asyncio.sleep(1)
            await self._use_key(key)
        self._old_keys.append(key)

    async def _use_old_key(self) -> None:
        if self._old_keys:
            await self._use_key(self._random.choice(self._old_keys[-20:]))

    async def _use_key(self, key: ApiKey) -> None:
        await self._send(self._new("use-key", "private", key.id), "GET", "/read", token=key.secret)

    async def _change_guards(self) -> None:
        """Keep replacing an app's only user, and the only path that its `ip_filter` leaves open."""
        for number in count(1):
            users = {f"user-{_last_with_same_user(number)}": self._password_hash}
            routes = [
                {
                    "name": "people",
                    "match": [{"prefix": "/people"}],
                    "plugins": [{"policy": "people"}],
                },
                {"name": "open", "match": [{"prefix": f"/path-{number}"}]},
                {"name": "office", "plugins": [{"ip_filter": {"allow": ["192.0.2.0/32"]}}]},
            ]
            change = {
                "policies": {"people": {"plugins": [{"basic_auth": {"users": users}}]}},
                "rules": {GUARDED_APP: {"routes": routes}},
                "force": True,
            }
            request = self._new("change-guards", "api")
            request.guards = number
            token = self._installation.api_token
            await self._send(request, "POST", "/api/v3/changes", token=token, body=change)
            request.body = ""
            if request.succeeded:
                self._latest_guards = number
            for _ in range(_GUARD_SECONDS):
                if self._stopping:
                    return
                await asyncio.sleep(1)

    async def _try_guards(self) -> None:
        """Try the latest user and path, or earlier ones, which must be refused."""
        if not self._latest_guards:
            return
        age = self._random.choice((0, 1))
        password, path = (self._new(kind, GUARDED_APP) for kind in ("use-password", "use-path"))
        password.guards = max(1, _last_with_same_user(self._latest_guards) - age * CHANGES_PER_USER)
        path.guards = max(1, self._latest_guards - age)
        basic = base64.b64encode(b"user-%d:%b" % (password.guards, _PASSWORD)).decode()
        await asyncio.gather(
            self._send(password, "GET", "/people", token=basic, scheme="Basic"),
            self._send(path, "GET", f"/path-{path.guards}"),
        )

    async def _create_key(self, app: str) -> ApiKey | None:
        request = self._new("create-key", "api")
        token = self._installation.api_token
        await self._send(request, "POST", _KEYS, token=token, body={"apps": [app]})
        if not request.succeeded:
            return None
        created = json.loads(request.body)
        request.body = ""
        request.key = created["id"]
        return ApiKey(created["id"], created["key"])

    def _new(self, kind: RequestKind, app: str, key: str = "", *, gateway: str = "") -> Request:
        gateway = gateway or self._random.choice(self._installation.members.copy())
        request = Request(next(self._ids), kind, app, gateway, start=self._clock(), key=key)
        request.protocol = self._random.choice(PROTOCOLS)
        self._history.requests.append(request)
        return request

    async def _send(
        self,
        request: Request,
        method: str,
        path: str,
        *,
        hostname: str = "",
        token: str = "",
        scheme: str = "Bearer",
        body: object = None,
    ) -> None:
        headers = {"X-Chaos-Id": str(request.id)}
        if token:
            headers["Authorization"] = f"{scheme} {token}"
        hostname = hostname or f"{request.app}.{BASE_DOMAIN}"
        try:
            async with self._open(
                request.gateway,
                hostname,
                method,
                path,
                headers=headers,
                body=body,
                protocol=request.protocol,
            ) as response:
                request.status = response.status
                request.sent = response.headers.get("x-smartgw-request-sent", "")
                if response.ok:
                    while chunk := await asyncio.wait_for(response.read(), _TIMEOUT):
                        request.body += chunk.decode()
                        if request.kind == "feed" and self._stopping:
                            request.abandoned = True
                            break
                else:
                    request.detail = (await response.read_body()).decode()
                    with suppress(ValueError, KeyError):
                        problem = json.loads(request.detail)["error"]
                        request.error = problem.get("reason") or problem["code"]
                        request.detail = problem.get("detail") or problem["message"]
        except CLIENT_ERRORS as error:
            request.error = type(error).__name__
            request.detail = str(error)
        request.end = self._clock()
        if request.succeeded or request.failed:
            self._latest_results[request.gateway, request.app] = request

    async def _get_api(self, gateway: str, path: str) -> Any:
        headers = {"Authorization": f"Bearer {self._installation.api_token}"}
        hostname = f"api.{BASE_DOMAIN}"
        async with self._open(gateway, hostname, "GET", path, headers=headers) as response:
            body = await response.read_body()
        if not response.ok:
            raise ConnectionError(f"{path} responded with {response.status}: {body!r}")
        return json.loads(body)

    @asynccontextmanager
    async def _open(
        self,
        gateway: str,
        hostname: str,
        method: str,
        path: str,
        *,
        headers: dict[str, str] | None = None,
        body: object = None,
        protocol: str = HTTP1,
    ) -> AsyncIterator[Exchange]:
        if (hostname, protocol) not in self._clients:
            trust = self._installation.internet.trust
            self._clients[hostname, protocol] = Client(
                hostname, protocol, tls=trust, connect_timeout=_CONNECT_TIMEOUT
            )
        client = self._clients[hostname, protocol]
        address = self._installation[gateway].address, 443
        content = b""
        if body is not None:
            content = json.dumps(body).encode()
            headers = {"Content-Type": "application/json", **(headers or {})}
        may_wait_for_move = method != "GET" and hostname.partition(".")[0] in MOVED_APPS.values()
        async with (
            asyncio.timeout(_MOVE_TIMEOUT if may_wait_for_move else _TIMEOUT) as timeout,
            client.request(address, method, path, body=content, headers=headers) as response,
        ):
            if path == "/feed" and response.ok:
                timeout.reschedule(None)
            yield response
