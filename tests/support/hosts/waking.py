"""Two gateways, and the crowd that wakes an app at both."""

import json
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, wait_until
from tests.support.gateways.machine_setup import merge
from tests.support.hosts.tunnel_hosts import tls_tunnel_settings
from tests.support.processes.servers import free_port

CROWD = 200


@contextmanager
def two_gateways(folder: Path) -> Iterator[list[Gateway]]:
    cluster = Cluster()
    try:
        changes, _, _ = tls_tunnel_settings(folder)
        addresses = (f"127.0.0.1:{free_port()}" for _ in range(2))
        own = ({"listen": {"peers": at}, "tunnels": {"url": f"https://{at}"}} for at in addresses)
        yield cluster.start(*(Gateway(cluster, merge(changes, each)) for each in own))
    finally:
        cluster.stop()


def wait_for_state(gateways: Sequence[Gateway], app: str, state: str) -> None:
    def states() -> set[str | None]:
        records = (json.loads(each.internal(f"/api/v3/apps/{app}")[1]) for each in gateways)
        return {record.get("status", {}).get("state") for record in records}

    wait_until(lambda: states() == {state}, timeout=60, description=states)


def send_crowd(
    gateways: Sequence[Gateway], app: str, *headers: str, path: str = "/"
) -> tuple[Counter[int], float]:
    """Send reads and writes at once. Return their statuses, and the seconds until the first."""

    def send(number: int) -> tuple[int, float]:
        gateway, is_write = gateways[number % len(gateways)], number % 4 > 1
        method, body = ("POST", b"x") if is_write else ("GET", b"")
        response = gateway.request(f"{app}.{BASE_DOMAIN}", path, method, *headers, body=body)
        return response.status, time.monotonic() - started_at

    started_at = time.monotonic()
    with ThreadPoolExecutor(CROWD) as threads:
        statuses, seconds = zip(*threads.map(send, range(CROWD)), strict=True)
    return Counter(statuses), min(seconds)
