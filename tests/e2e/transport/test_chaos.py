"""The gateway leaks no resources when many clients and hosts disconnect at random moments."""

import contextlib
import json
import os
import random
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    accept_websocket,
    per_request,
)
from tests.support.clients.raw_http import InvalidResponse
from tests.support.gateways.gateway import Gateway, Host, MakeHost, wait_until

CLIENTS = 8
ROUNDS = 60


def traffic(gateway: Gateway) -> dict[str, Any]:
    """The traffic section of the gateway's status."""
    status, body = gateway.internal("/api/v3/status")
    assert status == 200
    section: dict[str, Any] = json.loads(body)["traffic"]
    return section


def count_open_files(gateway: Gateway) -> int:
    """Return the number of file descriptors that the gateway has open."""
    return sum(len(os.listdir(f"/proc/{pid}/fd")) for pid in (gateway.pid, gateway.worker_pid))


def misbehave(connection: Connection, request: Request) -> None:
    """Respond or fail in a pseudo-random way, seeded by the request target."""
    rng = random.Random(request.raw_target)
    if request.header_values("upgrade"):
        accept_websocket(connection, request, b"hello")
        if rng.random() < 0.5:
            connection.reset()
        connection.wait_closed(rng.random() * 0.1)
        raise EOFError
    if rng.random() < 0.3:
        connection.reset()
        raise EOFError
    if rng.random() < 0.7:
        connection.read_body(request)
    connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 100000\r\n\r\n", bytes(50_000))
    if rng.random() < 0.5:
        raise EOFError
    connection.send(bytes(50_000))
    if not request.complete and request.method != "GET":
        raise EOFError


def run_client(gateway: Gateway, host: Host, seed: int) -> None:
    """Send requests, uploads and upgrades, and abort them at random moments."""
    rng = random.Random(seed)
    for number in range(ROUNDS):
        with (
            contextlib.suppress(OSError, InvalidResponse),
            gateway.downstream(timeout=0.3 + rng.random()) as client,
        ):
            kind = rng.randrange(4)
            head = f"POST /{seed}/{number} HTTP/1.1\r\nHost: {host.hostname}\r\n"
            if kind == 0:
                client.send(HANDSHAKE.format(hostname=host.hostname).encode())
            elif kind == 1:
                client.send(head.replace("POST", "GET").encode(), b"\r\n" * 3)
            elif kind == 2:
                client.send(head.encode(), b"Content-Length: 300000\r\n\r\n")
                client.send(bytes(rng.choice((10, 100_000, 300_000))))
            else:
                client.send(head.encode()[: rng.randrange(len(head))])
            if rng.random() < 0.7:
                client.socket.settimeout(0.2)
                client.read_response("POST")
            if rng.random() < 0.5:
                client.reset()


def test_random_disconnects_leak_nothing(gateway: Gateway, make_host: MakeHost) -> None:
    """Disconnecting clients and crashing hosts leak no request, connection or file descriptor,
    and the next request succeeds.
    """
    host = make_host(per_request(misbehave))
    others = [make_host(per_request(misbehave), app=host.app) for _ in range(2)]
    before = count_open_files(gateway)
    with ThreadPoolExecutor(CLIENTS) as pool:
        for client in [pool.submit(run_client, gateway, host, seed) for seed in range(CLIENTS)]:
            client.result()
    wait_until(lambda: traffic(gateway)["in_flight"] == 0, description=lambda: traffic(gateway))
    wait_until(lambda: traffic(gateway)["connections"] == 0, description=lambda: traffic(gateway))
    for stopped_host in (host, *others):
        stopped_host.stop()
    # Pooled upstream connections are closed when their hosts stop.
    wait_until(
        lambda: count_open_files(gateway) <= before + 2,
        description=lambda: f"{before} files, now {count_open_files(gateway)}",
    )
    healthy_host = make_host()
    assert gateway.request(healthy_host.hostname).status == 200
    assert "Traceback" not in gateway.log()
