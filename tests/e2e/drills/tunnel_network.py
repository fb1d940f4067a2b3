"""Tests hosts that accept no inbound connections.

`python -m tests.e2e.drills.tunnel_network PART` prints its result last. It requires root, iproute2
and iptables, and `proxied` also requires tinyproxy and libfaketime.

`apps`: a page, a WebSocket, events, 300 MiB each way, an early 413 and trailers must behave the
same as with a direct host (contract 13.10). `frozen`: the hosts, the network and the gateway freeze
for longer than the tunnel timeout, and every host must reconnect (13.7). `proxied`: a host whose
clock says 1970 connects through a password-protected forward proxy (13.2).
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from functools import partial
from pathlib import Path

from aiohttp import ClientSession, ClientTimeout

from tests.e2e.drills.outages import FAKETIME
from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, seed_file, wait_until
from tests.support.networks import Machine, Network
from tests.support.servers import Server
from tests.support.tunnel_hosts import TunnelHostProcess, count_tunnels, tls_tunnel_settings
from tests.support.upstreams import Connection, Upstream, serve

GATEWAY = "10.18.0.1"
PIECE = bytes(range(256)) * 4096
PIECES = 300
HOSTS, FROZEN_SECONDS = 4, 22.0
PROXY_PORT = 3128


class Site:
    """A gateway on its own machine, plus machines that it cannot connect to."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self._network = Network()
        self._count = 1
        self._stack = stack
        stack.enter_context(self._network.machine(GATEWAY).inside())
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="smartgw-site-")))
        changes, self.url, self.pin = tls_tunnel_settings(folder, GATEWAY)
        self.cluster = Cluster(enrolled=12)
        stack.callback(self.cluster.stop)
        self.gateway = self.cluster.gateway(changes)

    def add_nat_machine(self) -> Machine:
        """Add a machine that allows only outbound connections, as if behind NAT."""
        self._count += 1
        address = f"10.18.0.{self._count}"
        new_machine = self._network.machine(address)
        with new_machine.inside():
            _iptables("-A INPUT ! -i lo -m conntrack --ctstate NEW -j DROP")
            listening = self._stack.enter_context(socket.create_server(("", 0)))
        with contextlib.suppress(TimeoutError):
            socket.create_connection((address, listening.getsockname()[1]), 0.5).close()
            raise AssertionError("the gateway can dial the host")
        return new_machine

    def host(self, home: Machine, to_port: int, *command_prefix: str) -> TunnelHostProcess:
        """Start a host on a machine for the app that listens on one of its ports."""
        app, host_id = self.cluster.new_app(), self.cluster.new_host_id()
        new_machine = TunnelHostProcess(
            self.cluster,
            app,
            host_id,
            to_port,
            self.url,
            "--pin",
            self.pin,
            before=("nsenter", f"--net={home.path}", *command_prefix),
        )
        self._stack.callback(new_machine.stop)
        new_machine.spawn()
        return new_machine


def _iptables(rule: str) -> None:
    subprocess.run(["iptables", *rule.split()], check=True)


# ---- apps ----


class DemoApp(Server):
    """The demo app, which announces itself if it can reach NATS."""

    def __init__(self, cluster: Cluster, app: str, command_prefix: Sequence[str] = ()) -> None:
        super().__init__()
        self.app, host_id = app, cluster.new_host_id()
        key = seed_file(self.folder / "host.seed", host_id)
        self._command = [
            *(*command_prefix, sys.executable, "-m", "smartgw.commands.demo.app", "--app", app),
            *("--cluster", cluster.cluster_id, "--host-id", host_id, "--key", str(key)),
            *("--nats", cluster.nats.url, "--state", str(self.folder), "--port", str(self.port)),
        ]

    def command(self) -> list[str]:
        return self._command

    def ready(self) -> bool:
        return self.running


def _scripted(connection: Connection) -> None:
    """Reject uploads to `/early` before reading the body, and send trailers otherwise."""
    while True:
        request = connection.head()
        if request.raw_target == b"/early":
            connection.reply(b"too large", "413 Content Too Large", "Connection: close")
            time.sleep(1.0)  # the rest of the body is not read
            return
        connection.read_body(request)
        payload = json.dumps([request.body.decode(), str(request.trailers)]).encode()
        head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: X-Sum\r\n\r\n"
        connection.send(head, b"%x\r\n%b\r\n0\r\nX-Sum: 7\r\n\r\n" % (len(payload), payload))


async def _pieces() -> AsyncIterator[bytes]:
    for _ in range(PIECES):
        yield PIECE


async def _exercise_demo_app(port: int, hostname: str) -> dict[str, object]:
    """Exercise the demo app and return the client's observations."""
    url, found = f"http://127.0.0.1:{port}", dict[str, object]()
    async with ClientSession(headers={"Host": hostname}, timeout=ClientTimeout(120)) as session:
        async with session.get(url) as page:
            found["page"] = page.status, page.content_type, b"</html>" in await page.read()
        async with session.ws_connect(f"{url}/ws") as websocket:
            await websocket.send_str("hello")
            await websocket.send_bytes(PIECE)
            text, data = await websocket.receive_str(), await websocket.receive_bytes()
            found["WebSocket"] = text, data == PIECE
        async with session.get(f"{url}/sse") as events:
            lines = [await events.content.readline() for _ in range(9)]
            found["events"] = [line for line in lines if line.startswith(b"id: ")]
        async with session.post(f"{url}/echo", data=_pieces()) as upload:
            payload = json.loads(await upload.read())
            found["upload"] = payload["body_length"], payload["body_sha256"]
        digest = hashlib.sha256()
        async with session.get(f"{url}/bytes/{PIECES * len(PIECE)}") as download:
            async for piece in download.content.iter_any():
                digest.update(piece)
        found["download"] = digest.hexdigest()
    return found


def _exercise_scripted_app(gateway: Gateway, hostname: str) -> dict[str, object]:
    """Return the client's observations of an early response and of trailers."""
    found: dict[str, object] = {}
    head = f"HTTP/1.1\r\nHost: {hostname}\r\n"
    with gateway.downstream() as client:
        length = PIECES * len(PIECE)
        client.send(f"POST /early {head}Content-Length: {length}\r\n\r\n".encode())
        with contextlib.suppress(OSError):
            while not client.readable(0):
                client.send(PIECE[:65_536])
        answer = client.read_response("POST")
        found["early"] = answer.status, answer.body, answer.complete
    with gateway.downstream() as client:
        headers = "TE: trailers\r\nTrailer: X-Up\r\nTransfer-Encoding: chunked\r\n\r\n"
        client.send(f"POST / {head}{headers}2\r\nup\r\n0\r\nX-Up: 1\r\n\r\n".encode())
        answer = client.read_response("POST")
        found["trailers"] = answer.body.lower(), str(answer.trailers).lower()
    return found


def apps() -> tuple[str, bool]:
    """Compare direct and tunneled hosts. Return a summary and whether they match."""
    with contextlib.ExitStack() as stack:
        site = Site(stack)
        home, cluster, gateway = site.add_nat_machine(), site.cluster, site.gateway
        near = DemoApp(cluster, "near")
        far = DemoApp(cluster, "far", ("nsenter", f"--net={home.path}"))
        for app in (near, far):
            stack.callback(app.stop)
            app.spawn()
        with home.inside():
            scripted = Upstream(_scripted)
        direct = cluster.host(_scripted)
        hosts = [site.host(home, port) for port in (far.port, scripted.port)]
        for host in hosts:
            host.wait_ready()
        wait_until(lambda: gateway.request(f"near.{BASE_DOMAIN}").status == 200)
        seen = []
        direct_hostnames = f"near.{BASE_DOMAIN}", direct.hostname
        for demo, other in (direct_hostnames, [host.hostname for host in hosts]):
            seen.append(
                asyncio.run(_exercise_demo_app(gateway.port, demo))
                | _exercise_scripted_app(gateway, other)
            )
        scripted.close()
    assert seen[0]["early"] == (413, b"too large", True), seen[0]
    for name, value in seen[0].items():
        same = seen[1][name] == value
        print(f"{name}: {value}{'' if same else f', but {seen[1][name]}'}")
    matching = sum(seen[0][name] == seen[1][name] for name in seen[0])
    return f"{matching} of {len(seen[0])} are the same as with a direct host", seen[0] == seen[1]


# ---- freezes ----


@contextlib.contextmanager
def _stopped(servers: Sequence[Server]) -> Iterator[None]:
    for server in servers:
        server.freeze()
    yield
    for server in servers:
        server.thaw()


@contextlib.contextmanager
def _lossy(homes: Sequence[Machine]) -> Iterator[None]:
    """Drop all packets to the gateway's machine and to the given machines."""

    def change(action: str) -> None:
        _iptables(f"-{action} INPUT -i eth0 -j DROP")
        for home in homes:
            with home.inside():
                _iptables(f"-{action} INPUT -i eth0 -j DROP")

    change("I")
    yield
    change("D")


def frozen() -> tuple[str, bool]:
    """Freeze each component in turn. Return a summary and whether all hosts recovered."""
    with contextlib.ExitStack() as stack:
        site = Site(stack)
        gateway = site.gateway
        homes = [site.add_nat_machine() for _ in range(HOSTS)]
        hosts = []
        for home in homes:
            with home.inside():
                upstream = Upstream(serve)
            stack.callback(upstream.close)
            hosts.append(site.host(home, upstream.port))
        for host in hosts:
            host.wait_ready()

        def has_reconnected(host: TunnelHostProcess, moment: float) -> bool:
            _, fresh = count_tunnels(gateway, host.host_id, moment)
            return fresh > 0 and gateway.request(host.hostname).status == 200

        total_reconnected = 0
        parts = {"hosts": _stopped(hosts), "paths": _lossy(homes), "gateway": _stopped([gateway])}
        for name, freeze in parts.items():
            began = time.monotonic()
            with freeze:
                time.sleep(FROZEN_SECONDS)
                if name != "gateway":
                    surviving_tunnels = sum(
                        sum(count_tunnels(gateway, host.host_id, began)) for host in hosts
                    )
                    assert not surviving_tunnels, (
                        f"the gateway has kept {surviving_tunnels} tunnels"
                    )
            reconnected = 0
            for host in hosts:
                with contextlib.suppress(TimeoutError):
                    wait_until(partial(has_reconnected, host, began))
                    reconnected += 1
            print(f"{name}: {reconnected} of {HOSTS} hosts came back", flush=True)
            total_reconnected += reconnected
    expected = HOSTS * len(parts)
    return f"{total_reconnected} of {expected} came back", total_reconnected == expected


# ---- a forward proxy ----


class Tinyproxy(Server):
    """A forward proxy that requires a password."""

    def command(self) -> list[str]:
        config = self.folder / "tinyproxy.conf"
        config.write_text(
            f"Port {PROXY_PORT}\nListen {GATEWAY}\nTimeout 600\nBasicAuth far s3cret\n"
        )
        program = shutil.which("tinyproxy")
        assert program is not None, "apt-get install tinyproxy"
        return [program, "-d", "-c", str(config)]

    def ready(self) -> bool:
        with contextlib.suppress(OSError):
            socket.create_connection((GATEWAY, PROXY_PORT), 1).close()
            return True
        return False


def proxied() -> tuple[str, bool]:
    """Connect a host with an unset clock through a proxy. Return a summary and the verdict."""
    with contextlib.ExitStack() as stack:
        site = Site(stack)
        home = site.add_nat_machine()
        stack.enter_context(Tinyproxy())
        with home.inside():
            _iptables(f"-A OUTPUT ! -o lo -p tcp ! --dport {PROXY_PORT} -j DROP")
            upstream = Upstream(serve)
        stack.callback(upstream.close)
        assert FAKETIME is not None, "apt-get install libfaketime"
        clock = (
            f"LD_PRELOAD={FAKETIME}",
            "FAKETIME=@1970-01-02 00:00:00",
            "FAKETIME_DONT_FAKE_MONOTONIC=1",
        )
        proxy = f"{GATEWAY}:{PROXY_PORT}"
        unauthenticated_host = site.host(home, upstream.port, "env", f"HTTPS_PROXY=http://{proxy}")
        wait_until(lambda: "status 407" in unauthenticated_host.log())
        authenticated_proxy = f"HTTPS_PROXY=http://far:s3cret@{proxy}"
        host = site.host(home, upstream.port, "env", authenticated_proxy, *clock).wait_ready()
        served = sum(site.gateway.request(host.hostname).status == 200 for _ in range(100))
    return f"{served} of 100 requests served through the proxy, by a host in 1970", served == 100


def main(arguments: Sequence[str]) -> int:
    """Run one part."""
    figure, good = {"apps": apps, "frozen": frozen, "proxied": proxied}[arguments[0]]()
    print(figure)
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
