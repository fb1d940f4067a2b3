"""Connection resets at every stage of an exchange do not affect other clients.

Two clusters each own one app and forward the other. One counts callers in Valkey and the other in
memory.
"""

import asyncio
import random
import socket
import struct
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.apps.upstreams import Connection, Request, per_request
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import wait_until
from tests.support.processes.process_logs import read_json_log
from tests.support.processes.resources import metrics
from tests.support.processes.servers import Valkey

RESETTING_CLIENTS, NORMAL_CLIENTS = 20, 10
LIMIT = 1_000_000
WAIT_TIMEOUT = 20.0
_RESET = struct.pack("ii", 1, 0)


@dataclass(frozen=True, slots=True)
class ResetPoint:
    """The data that a client sends before resetting. It awaits a response between parts.

    {plain}, {slow} and {stream} expand to a target, HTTP version and Host header. `pause` is the
    delay in seconds between the last part and the reset.
    """

    parts: tuple[str, ...]
    pause: float = 0.0


_GET = "GET {plain}\r\n\r\n"
RESET_POINTS = {
    "before the head": ResetPoint(("",)),
    "within the head": ResetPoint(("GET {plain}\r\nAccep",)),
    "behind the head": ResetPoint((_GET,)),
    "behind a write": ResetPoint(("POST {plain}\r\nContent-Length: 2\r\n\r\nhi",)),
    "in the body": ResetPoint(("POST {plain}\r\nContent-Length: 5000\r\n\r\nhi",), 0.002),
    "in a chunk": ResetPoint(("POST {plain}\r\nTransfer-Encoding: chunked\r\n\r\n9\r\nhi",), 0.002),
    "while a read waits": ResetPoint(("GET {slow}\r\n\r\n",), 0.01),
    "while a write waits": ResetPoint(("POST {slow}\r\nContent-Length: 0\r\n\r\n",), 0.01),
    "in the answer": ResetPoint(("GET {stream}\r\n\r\n", "")),
    "later in the answer": ResetPoint(("GET {stream}\r\n\r\n", ""), 0.005),
    "behind an answer": ResetPoint((_GET, "")),
    "behind the next head": ResetPoint((_GET, _GET)),
    "in the next body": ResetPoint((_GET, "POST {plain}\r\nContent-Length: 9\r\n\r\nhi")),
    "behind twenty heads": ResetPoint((_GET * 20,)),
    "between pipelined answers": ResetPoint((_GET * 5 + "GET {slow}\r\n\r\n" + _GET, "")),
}


@dataclass
class ResetScenario:
    """The clusters under test and the observations of hosts and clients."""

    clusters: Federation
    owners: dict[str, str]
    rng: random.Random
    requests: int = 0
    answers: int = 0
    resets: Counter[str] = field(default_factory=Counter)
    writes: Counter[str] = field(default_factory=Counter)
    """The number of times each write was executed, by target."""
    lost: list[str] = field(default_factory=list)
    misattributed: list[str] = field(default_factory=list)
    inexact: list[str] = field(default_factory=list)

    def should_stop(self) -> bool:
        return bool(self.lost) or (self.resets.total() > 300 and self.answers > 100)

    def serve(self, connection: Connection, request: Request) -> None:
        """Respond with the request target, which starts with the client's address."""
        target = request.raw_target.decode()
        if request.header("x-forwarded-for") != target.split("/")[1]:
            self.misattributed.append(f"{target}: reported as {request.header('x-forwarded-for')}")
        connection.read_body(request)
        if request.method == "POST":
            self.writes[target] += 1
        if target.endswith("/slow"):
            time.sleep(0.03)
        if not target.endswith("/stream"):
            connection.reply(target.encode())
            return
        connection.send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
        for _ in range(10):
            connection.send(b"1000\r\n", bytes(0x1000), b"\r\n")
            time.sleep(0.002)
        connection.send(b"0\r\n\r\n")

    # ---- clients ----

    def target(self, client: str, app: str, kind: str) -> str:
        """Return a unique target for a client, followed by the HTTP version and Host header."""
        self.requests += 1
        return f"/{client}/{self.requests}/{kind} HTTP/1.1\r\nHost: {self.clusters.hostname(app)}"

    async def connect(self, client: str, cluster: str = "") -> socket.socket:
        """Connect from an address to the given cluster's gateway, or to a random one."""
        gateways = self.clusters.gateways
        address = gateways[cluster or self.rng.choice(list(gateways))].public
        sock = socket.socket()
        sock.setblocking(False)
        sock.bind((client, 0))
        await asyncio.get_running_loop().sock_connect(sock, address)
        return sock

    async def reset(self, client: str) -> None:
        """Repeatedly open connections and reset each at a random stage."""
        while not self.should_stop():
            name = self.rng.choice(list(RESET_POINTS))
            app = self.rng.choice(list(self.owners))
            kinds = {kind: self.target(client, app, kind) for kind in ("plain", "slow", "stream")}
            sock = await self.connect(client)
            try:
                await _send_parts(
                    sock, [part.format(**kinds).encode() for part in RESET_POINTS[name].parts]
                )
            except (OSError, EOFError) as error:
                self.lost.append(f"{name}: {error!r}")
            await asyncio.sleep(RESET_POINTS[name].pause)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            sock.close()
            self.resets[name] += 1

    async def work(self, client: str) -> None:
        """Send reads and writes on both reused and new connections."""
        used: Counter[str] = Counter()
        while not self.should_stop():
            with await self.connect(client) as sock:
                for method in self.rng.choice(("GET", "POST", "GET POST POST GET")).split():
                    app = self.rng.choice(list(self.owners))
                    used[app] += 1
                    if not await self.send_request(sock, method, client, app, LIMIT - used[app]):
                        break

    async def send_request(
        self, sock: socket.socket, method: str, client: str, app: str, remaining: int
    ) -> bool:
        """Send a request and check the response. Return False if there is none."""
        target = self.target(client, app, "plain")
        path = target.split()[0]
        try:
            answer = await _answer(sock, f"{method} {target}\r\nContent-Length: 0\r\n\r\n", path)
        except (OSError, EOFError) as error:
            self.lost.append(f"{method} {path}: {error!r}")
            return False
        self.answers += 1
        if method == "POST" and self.writes[path] != 1:
            self.lost.append(f"{method} {path}: done {self.writes[path]} times")
        if f"\r\nX-RateLimit-Remaining: {remaining}\r\n" not in answer:
            self.inexact.append(f"{method} {path}: {remaining} are left, and not {answer!r}")
        return True

    # ---- final checks ----

    async def check_windows(self, clients: Sequence[str]) -> None:
        """Check against the owner's log that each client was charged for its own requests."""
        charged: Counter[tuple[str, str]] = Counter()
        for cluster_id in self.clusters.gateways:
            for entry in read_json_log(self.clusters.folder / f"{cluster_id}.log"):
                if entry["client_ip"] != entry["uri"].split("/")[1]:
                    self.misattributed.append(f"{cluster_id} has logged {entry}")
                if self.owners.get(entry["app_id"]) == cluster_id:
                    charged[entry["client_ip"], entry["app_id"]] += 1
        for client in clients:
            for app, owner in self.owners.items():
                with await self.connect(client, owner) as sock:
                    remaining = LIMIT - charged[client, app] - 1
                    await self.send_request(sock, "GET", client, app, remaining)

    def idle(self) -> bool:
        """Return whether all gateways have no requests in flight."""
        gateways = self.clusters.gateways.values()
        return not any(metrics(gateway)["smartgw_requests_in_flight"] for gateway in gateways)

    def errors(self) -> list[str]:
        """Return the error lines from the gateways' logs."""
        logs = [gateway.log() for gateway in self.clusters.gateways.values()]
        return [line for log in logs for line in log.splitlines() if " ERROR " in line]


async def _send_parts(sock: socket.socket, parts: Sequence[bytes]) -> None:
    loop = asyncio.get_running_loop()
    for part in parts[:-1]:
        await loop.sock_sendall(sock, part)
        async with asyncio.timeout(WAIT_TIMEOUT):
            if not await loop.sock_recv(sock, 1 << 12):
                raise EOFError("closed without an answer")
    await loop.sock_sendall(sock, parts[-1])


async def _answer(sock: socket.socket, request: str, body: str) -> str:
    """Send a request and return the response, which is expected to have the given body."""
    loop = asyncio.get_running_loop()
    await loop.sock_sendall(sock, request.encode())
    answer = ""
    async with asyncio.timeout(WAIT_TIMEOUT):
        while not answer.endswith(f"\r\n\r\n{body}"):
            data = await loop.sock_recv(sock, 1 << 16)
            answer += data.decode()
            if not data or not answer.startswith("HTTP/1.1 200 "[: len(answer)]):
                raise EOFError(answer)
    return answer


async def _load(scenario: ResetScenario) -> None:
    resetting = [f"127.77.0.{n + 1}" for n in range(RESETTING_CLIENTS)]
    working = [f"127.77.1.{n + 1}" for n in range(NORMAL_CLIENTS)]
    await asyncio.gather(*map(scenario.reset, resetting), *map(scenario.work, working))
    await asyncio.to_thread(wait_until, scenario.idle, description="the end of all requests")
    await asyncio.sleep(0.5)  # the log is flushed every 0.1 s
    await scenario.check_windows([*resetting, *working])


def test_resets_do_not_affect_other_clients(tmp_path: Path) -> None:
    """Whenever and on whichever gateway clients reset, other clients get their responses,
    each request is attributed to the right address, and rate limit counts stay exact.
    """
    ids = ("c1", "c2")
    with Valkey() as valkey:
        # Use a long timeout, because a check that times out on a busy machine falls back to local
        # counting.
        counters = {"c1": {"servers": [valkey.url], "timeout": 1}, "c2": {}}
        settings = {
            "rate_limits": {"requests": LIMIT, "window": 3600},
            **{n: {"log": {"access": f"{tmp_path}/{n}.log"}, "redis": counters[n]} for n in ids},
        }
        with Federation(tmp_path, ids, settings=settings) as clusters:
            owners = {clusters.app(cluster_id): cluster_id for cluster_id in ids}
            scenario = ResetScenario(clusters, owners, random.Random(1))
            for app, owner in owners.items():
                clusters.host(owner, app, per_request(scenario.serve))
            asyncio.run(_load(scenario))
            scenario.lost += scenario.errors()
    assert not scenario.lost
    assert not scenario.misattributed
    assert not scenario.inexact
