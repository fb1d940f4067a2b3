"""Replaces rules 50 times per second on three gateways under load.

In `python -m tests.e2e.drills.replaced_rules`, each version of the rules tags its responses in two
headers. The drill reports how many responses mixed two versions and how many requests failed.
"""

from __future__ import annotations

import json
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from tests.support.gateway import Cluster, Gateway
from tests.support.servers import Nats

SECONDS, PER_SECOND = 60, 50


def rules(version: int) -> dict[str, Any]:
    """Return rules whose app plugin and route plugin both add the version to each response."""

    def header_plugins(name: str) -> list[Any]:
        return [{"headers": {"response": {"set": {name: str(version)}}}}]

    return {
        "plugins": header_plugins("X-App"),
        "routes": [{"name": "all", "plugins": header_plugins("X-Route")}],
    }


def main(seconds: int = SECONDS) -> int:
    """Return 1 if a response mixed two versions or a request failed."""
    found: Counter[str] = Counter()
    versions: set[str] = set()
    ended = threading.Event()

    def send_requests(gateway: Gateway, hostname: str) -> None:
        with gateway.downstream() as client:
            while not ended.is_set():
                client.send(f"GET / HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
                answer = client.read_response("GET")
                version = answer.header("x-app")
                versions.add(version)
                same = version == answer.header("x-route")
                found["failed" if answer.status != 200 else "one" if same else "two"] += 1

    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        gateways = [cluster.gateway() for _ in range(3)]
        host = cluster.host()
        path = f"/api/v3/apps/{host.app}"
        first = gateways[0]
        for api_path, body in ((path, {}), (f"{path}/rules", rules(0))):
            status, answer = first.internal(api_path, "PUT", body)
            assert status == 201, answer
        threads = [
            threading.Thread(target=send_requests, args=(gateway, host.hostname))
            for gateway in gateways
            for _ in range(2)
        ]
        for thread in threads:
            thread.start()
        begun, written = time.monotonic(), seconds * PER_SECOND

        def write(version: int) -> int:
            time.sleep(max(0.0, begun + version / PER_SECOND - time.monotonic()))
            # 409 means that a concurrent writer updated the record first.
            tries = (first.internal(f"{path}/rules", "PUT", rules(version))[0] for _ in range(20))
            return next((status for status in tries if status != 409), 409)

        # Use several writers so that a slow response does not lower the rate.
        with ThreadPoolExecutor(4) as writers:
            statuses = Counter(writers.map(write, range(1, written + 1)))
        elapsed = round(time.monotonic() - begun)
        ended.set()
        for thread in threads:
            thread.join()
        cluster.stop()
    print(json.dumps({"writes": statuses, "seconds": elapsed, "seen": len(versions)}))
    print(f"{found['two']} responses of two versions, {found['failed']} of {found.total()} failed")
    return 1 if found["two"] or found["failed"] or statuses[200] < written else 0


if __name__ == "__main__":
    sys.exit(main())
