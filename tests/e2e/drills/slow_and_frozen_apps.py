"""Tests slow apps, restarting apps and frozen processes (contract 3.7, 5.1).

Run it with `python -m tests.e2e.drills.slow_and_frozen_apps [slow] [frozen] [restarts] [--reads
1000] [--seconds 20] [--restarts 50]`. Each part prints its own result. The drill exits with 1 if a
request failed unnecessarily, a write arrived twice, or a slow read ran more than once.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tests.support.federation import Federation
from tests.support.gateway import (
    BASE_DOMAIN,
    DEFAULT_TIMEOUTS,
    Cluster,
    Gateway,
    Sidecar,
    wait_until,
)
from tests.support.servers import Server
from tests.support.upstreams import Connection, Request, Upstream, per_request

IDS = ("c1", "c2", "c3")
OWNER = "c2"
MAX_READ_SECONDS = 5.0
"""The longest that a read may take while a host, gateway or cluster is frozen."""
FREEZE_SECONDS = 12.0
"""How long each freeze lasts, in seconds."""


@dataclass
class RequestResult:
    """One request as its client saw it."""

    method: str
    target: str
    status: int
    seconds: float
    cluster: str
    body: str
    truncated: bool
    """Whether the response head arrived but the body was incomplete."""


async def send_request(
    address: tuple[str, int], hostname: str, method: str, target: str
) -> RequestResult:
    """Send one request on a new connection. The status is 0 if there is no response."""
    begun, status, headers, body = time.monotonic(), 0, dict[str, str](), b""
    with contextlib.suppress(OSError, EOFError, TimeoutError):
        async with asyncio.timeout(90):
            reader, writer = await asyncio.open_connection(*address)
            head = f"{method} {target} HTTP/1.1\r\nHost: {hostname}\r\nContent-Length: 0\r\n\r\n"
            writer.write(head.encode())
            lines = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")
            headers = {k.lower(): v for k, _, v in (line.partition(": ") for line in lines[1:])}
            body = await reader.readexactly(int(headers.get("content-length", 0)))
            status = int(lines[0].split()[1])
            writer.close()
    elapsed = time.monotonic() - begun
    cluster = headers.get("x-failover-cluster", "")
    return RequestResult(
        method, target, status, elapsed, cluster, body.decode(), bool(headers) and not status
    )


@dataclass
class Load:
    """Clients that continuously send reads and writes, each with a unique target."""

    addresses: Sequence[tuple[str, int]]
    hostname: str
    clients: int = 4
    results: list[RequestResult] = field(default_factory=list)
    stopped: bool = False

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Send requests for the duration of the block, then wait for those still in flight."""
        thread = threading.Thread(target=lambda: asyncio.run(self._run()))
        thread.start()
        try:
            yield
        finally:
            self.stopped = True
            thread.join()

    async def _run(self) -> None:
        kinds = [(address, method) for address in self.addresses for method in ("GET", "POST")]
        await asyncio.gather(
            *(self._client(number, *kind) for number in range(self.clients) for kind in kinds)
        )

    async def _client(self, number: int, address: tuple[str, int], method: str) -> None:
        for count in range(1 << 30):
            if self.stopped:
                return
            target = f"/{address[1]}/{method}/{number}/{count}"
            self.results.append(await send_request(address, self.hostname, method, target))
            await asyncio.sleep(0.02)


def duplicate_writes(requests: Sequence[Request]) -> list[str]:
    """Return the writes that arrived more than once."""
    arrivals = Counter(r.raw_target.decode() for r in requests if r.method == "POST")
    return [target for target, count in arrivals.items() if count > 1]


# ---- slow apps ----


def slow(args: argparse.Namespace) -> int:
    """Send slow reads through all gateways to apps that have hosts in every cluster."""

    def work(connection: Connection, request: Request) -> None:
        time.sleep(args.seconds)
        connection.reply()

    with tempfile.TemporaryDirectory() as folder, Federation(Path(folder), IDS) as clusters:
        apps = [clusters.app(owner) for owner in IDS]
        hosts = [clusters.host(item, app, per_request(work)) for app in apps for item in IDS]
        addresses = [gateway.public for gateway in clusters.gateways.values()]

        async def run() -> list[RequestResult]:
            return await asyncio.gather(
                *(
                    send_request(
                        addresses[n % 3], clusters.hostname(apps[n // 3 % 3]), "GET", f"/{n}"
                    )
                    for n in range(args.reads)
                )
            )

        results = asyncio.run(run())
        runs = Counter(r.raw_target for host in hosts for r in host.upstream.requests)
    statuses = Counter(item.status for item in results)
    repeated = sum(count > 1 for count in runs.values())
    slowest = max(item.seconds for item in results)
    print(
        f"{args.reads} reads of {args.seconds:g} s: {statuses[200]} answered, the last after "
        f"{slowest:.1f} s, {repeated} ran more than once ({dict(statuses)})"
    )
    return int(statuses[200] < args.reads or repeated > 0)


# ---- frozen processes ----


def frozen(_: argparse.Namespace) -> int:
    """Freeze a host, the gateway, and then the entire owner cluster, under load."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        settings = {**DEFAULT_TIMEOUTS, "rate_limits": {"requests": 1_000_000}}
        clusters = stack.enter_context(Federation(Path(folder), IDS, settings=settings))
        app = clusters.app(OWNER)
        upstreams = [Upstream(per_request(_answer)) for _ in IDS]
        cluster = clusters.clusters[OWNER]
        hosts = [
            stack.enter_context(
                Sidecar(cluster, cluster.new_host_id(), [app], upstream.port, raw=False)
            )
            for upstream in upstreams[:2]
        ]
        other = clusters.clusters["c1"]
        stack.enter_context(
            Sidecar(other, other.new_host_id(), [app], upstreams[2].port, raw=False)
        )
        owner = clusters.gateways[OWNER]
        addresses = [clusters.gateways[item].public for item in IDS]
        others = [public_address for public_address in addresses if public_address != owner.public]
        cases: dict[str, tuple[list[Server], list[tuple[str, int]]]] = {
            "a host": ([hosts[0]], addresses),
            "all hosts": ([*hosts], addresses),
            "the gateway": ([owner], others),
            "the cluster": ([owner, *hosts], others),
        }
        failures = 0
        for name, (frozen_servers, entry_addresses) in cases.items():
            load = Load(entry_addresses, clusters.hostname(app))
            with load.running():
                time.sleep(2)
                for server in frozen_servers:
                    server.freeze()
                time.sleep(FREEZE_SECONDS)
                for server in frozen_servers:
                    server.thaw()
                time.sleep(3)
            failures += _report(name, load, upstreams)
            for upstream in upstreams:
                upstream.requests.clear()
            wait_until(lambda: all(owner.state(h.host_id) == "healthy" for h in hosts), 60, "back")
        print(f"4 ways to stand still, {failures} faults")
        return int(failures > 0)


def _answer(connection: Connection, request: Request) -> None:
    connection.read_body(request)
    connection.reply()


def _report(name: str, load: Load, upstreams: Sequence[Upstream]) -> int:
    reads = [item for item in load.results if item.method == "GET"]
    failed = [item for item in reads if item.status != 200]
    late = [item for item in reads if item.seconds > MAX_READ_SECONDS]
    duplicates = duplicate_writes(
        [request for upstream in upstreams for request in upstream.requests]
    )
    writes = Counter(item.status for item in load.results if item.method == "POST")
    print(
        f"{name}: {len(reads)} reads, {len(failed)} failed, the slowest after "
        f"{max(item.seconds for item in reads):.2f} s; writes {dict(writes)}, {len(duplicates)} "
        "came twice"
    )
    for item in [*failed[:5], *late[:5]]:
        print(f"  {item}")
    return len(failed) + len(late) + len(duplicates)


# ---- restarting apps ----


class App(Server):
    """An app in its own process that logs each request it starts."""

    def command(self) -> list[str]:
        return [
            sys.executable,
            "-m",
            "tests.e2e.drills.slow_and_frozen_apps",
            "--serve",
            str(self.port),
        ]

    def ready(self) -> bool:
        return True

    @property
    def begun(self) -> set[str]:
        """The targets of all requests that the app has started."""
        return set(self.log().split())


def restarts(args: argparse.Namespace) -> int:
    """Repeatedly kill and restart an app while its sidecar keeps running."""
    cluster = Cluster()
    steady, restarting = App(), App()
    with ExitStack() as stack:
        stack.callback(cluster.stop)
        gateway: Gateway = cluster.gateway()
        app = cluster.new_app()
        for server in (steady, restarting):
            stack.enter_context(server)
            stack.enter_context(
                sidecar := Sidecar(cluster, cluster.new_host_id(), [app], server.port, raw=False)
            )
        load = Load([gateway.public], f"{app}.{BASE_DOMAIN}")
        with load.running():
            for _ in range(args.restarts):
                restarting.kill()
                time.sleep(0.1)
                restarting.start()
                state = partial(gateway.state, sidecar.host_id)
                wait_until(lambda state=state: state() == "healthy", 60, "the host's return")  # type: ignore[misc]
                time.sleep(0.2)
        served = len(restarting.begun)
        failed = [item for item in load.results if item.status != 200]
        # The app writes the head and body separately and may be killed in between.
        interrupted = [item for item in failed if item.truncated or '"upstream_reset"' in item.body]
        reads = sum(item.method == "GET" for item in interrupted)
    others = len(failed) - len(interrupted)
    print(
        f"{args.restarts} restarts, {len(load.results)} requests, {served} served by that app: "
        f"{len(interrupted)} were given to it as it ended ({reads} reads), {others} others failed"
    )
    for item in [item for item in failed if item not in interrupted][:10]:
        print(f"  {item}")
    return int(others > 0 or served == 0)


def serve(port: int) -> None:
    """Serve on a port and print the target of each request as it starts."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def answer(self) -> None:
            print(self.path, flush=True)
            time.sleep(0.005)
            self.send_response(200)
            self.send_header("Content-Length", "2")
            self.end_headers()
            self.wfile.write(b"ok")

        do_GET = do_POST = answer

        def log_message(self, *args: object) -> None: ...

    ThreadingHTTPServer.request_queue_size = 128
    ThreadingHTTPServer(("127.0.0.1", port), Handler).serve_forever()


DRILLS = {"slow": slow, "frozen": frozen, "restarts": restarts}


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(
        "slow_and_frozen_apps", description=(__doc__ or "").partition("\n")[0]
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(DRILLS))
    parser.add_argument("--reads", type=int, default=1_000)
    parser.add_argument("--seconds", type=float, default=20.0, help="that a slow read takes")
    parser.add_argument("--restarts", type=int, default=50)
    parser.add_argument("--serve", type=int, metavar="PORT", help="be the app that is restarted")
    args = parser.parse_args(argv)
    if args.serve:
        serve(args.serve)
    if unknown := set(args.names) - set(DRILLS):
        parser.error(f"no drill {', '.join(unknown)}; there are {', '.join(DRILLS)}")
    return max([DRILLS[name](args) for name in args.names or DRILLS])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
