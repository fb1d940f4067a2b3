"""Kills and restarts an app's owner cluster twice under load (contract 5).

In `python -m tests.e2e.drills.owner [--seconds 120]`, clients of the other two clusters read from
and write to the app. Reads must never fail. A write may fail only while the owner is down, and must
then report correctly whether any of it was sent. The drill prints its result last.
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
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from smartgw_hosts.protocol.messages import MessageKind
from tests.support.faulty_networks import respond_as
from tests.support.federation import Federation
from tests.support.gateway import DEFAULT_TIMEOUTS, Gateway, Host, wait_until

OWNER, OTHERS = "c2", ("c1", "c3")
CLIENTS, THINK_SECONDS = 8, 0.02


@dataclass
class Load:
    """Sends reads and writes for one app through the non-owner clusters."""

    clusters: Federation
    app: str
    stopped: bool = False
    reads: Counter[str] = field(default_factory=Counter)
    failed_reads: list[str] = field(default_factory=list)
    writes: Counter[int] = field(default_factory=Counter)
    # Each entry has the start time, end time, target, reported send status and full error.
    failed_writes: list[tuple[float, float, str, str, str]] = field(default_factory=list)

    async def run(self) -> None:
        """Send requests until the load is stopped."""
        await asyncio.gather(
            *(
                self._client(entry_cluster, method)
                for entry_cluster in OTHERS
                for method in ("GET", "POST") * CLIENTS
            )
        )

    async def _client(self, entry_cluster: str, method: str) -> None:
        reader = writer = None
        number = 0
        while not self.stopped:
            await asyncio.sleep(THINK_SECONDS)
            number += 1
            target = f"/{entry_cluster}/{id(asyncio.current_task()):x}/{number}"
            begun = time.monotonic()
            try:
                if writer is None:
                    reader, writer = await asyncio.open_connection(
                        *self.clusters.gateways[entry_cluster].public
                    )
                assert reader is not None
                async with asyncio.timeout(40):
                    status, headers = await self._send_request(reader, writer, method, target)
            except (OSError, EOFError, TimeoutError) as error:
                status, headers = 0, {"x-smartgw-request-sent": repr(error)}
            if headers.get("connection") == "close" or not status:
                if writer is not None:
                    writer.close()
                writer = None
            self._record(method, target, begun, status, headers)
        if writer is not None:
            writer.close()

    async def _send_request(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, method: str, target: str
    ) -> tuple[int, dict[str, str]]:
        length = "Content-Length: 2\r\n" if method == "POST" else ""
        head = f"{method} {target} HTTP/1.1\r\nHost: {self.clusters.hostname(self.app)}\r\n{length}"
        writer.write(head.encode() + b"\r\n" + (b"hi" if length else b""))
        lines = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")
        headers = {k.lower(): v for k, _, v in (line.partition(": ") for line in lines[1:])}
        headers["body"] = (await reader.readexactly(int(headers["content-length"]))).decode()
        return int(lines[0].split()[1]), headers

    def _record(
        self, method: str, target: str, begun: float, status: int, headers: dict[str, str]
    ) -> None:
        if method == "GET":
            self.reads[headers.get("x-host-of", "nobody")] += 1
            if status != 200:
                self.failed_reads.append(f"{target}: {status}")
            return
        self.writes[status] += 1
        if status != 200:
            sent = headers.get("x-smartgw-request-sent", "")
            detail = f"{status} sent={sent} {headers.get('body', '').strip()}"
            self.failed_writes.append((begun, time.monotonic(), target, sent, detail))


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser("owner", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=120.0)
    seconds = parser.parse_args(argv).seconds
    with tempfile.TemporaryDirectory() as folder:
        settings = {**DEFAULT_TIMEOUTS, "rate_limits": {"requests": 1_000_000}}
        with Federation(Path(folder), settings=settings) as clusters:
            app = clusters.app(OWNER)
            hosts = {
                cluster_id: clusters.host(cluster_id, app, respond_as(cluster_id))
                for cluster_id in clusters.gateways
            }
            load = Load(clusters, app)
            thread = threading.Thread(target=lambda: asyncio.run(load.run()))
            thread.start()
            downtimes = []
            try:
                for _ in range(2):
                    time.sleep(seconds / 6)
                    downtimes.append(_kill_and_restart(clusters, hosts[OWNER], seconds / 6))
                time.sleep(seconds / 3)
            finally:
                load.stopped = True
                thread.join()
            return _report(load, hosts, downtimes)


def _kill_and_restart(clusters: Federation, host: Host, seconds: float) -> tuple[float, float]:
    """Kill and restart the owner's gateway and host, and return the downtime interval."""
    gateway = clusters.gateways[OWNER]
    killed = time.monotonic()
    host.cluster.heartbeating.discard(host)
    gateway.kill()
    host.upstream.kill()
    time.sleep(seconds)
    host.upstream.listen()
    _restart(gateway)
    host.cluster.heartbeating.add(host)
    host.publish(MessageKind.ANNOUNCE)
    # A successful read proves little, because other clusters serve reads until the owner's host is
    # verified again.
    wait_until(
        lambda: gateway.request(host.hostname, "/back").header("x-host-of") == OWNER,
        description="the owner back",
    )
    return killed, time.monotonic()


def _restart(gateway: Gateway) -> None:
    """Restart the gateway on the same port, which one of our connections may briefly occupy."""
    for _ in range(50):
        with contextlib.suppress(RuntimeError):
            gateway.start()
            return
        time.sleep(0.5)
    raise TimeoutError(f"does not start:\n{gateway.log()[-1000:]}")


def _report(load: Load, hosts: dict[str, Host], downtimes: list[tuple[float, float]]) -> int:
    arrivals = Counter(
        (cluster_id, request.raw_target.decode())
        for cluster_id, host in hosts.items()
        for request in host.upstream.requests
        if request.method == "POST"
    )
    wrong = [
        f"{target} came {n} times to {cluster_id}"
        for (cluster_id, target), n in arrivals.items()
        if n > 1
    ]
    wrong += [
        f"{target} was written at {cluster_id}"
        for cluster_id, target in arrivals
        if cluster_id != OWNER
    ]
    for begun, ended, target, sent, detail in load.failed_writes:
        # A request reported as sent may have been lost in transit, but one reported as unsent must
        # not have arrived.
        if sent not in ("none", "partial", "full") and not detail.startswith("503"):
            wrong.append(f"{target}: does not say how much had left: {detail}")
        elif sent == "none" and arrivals[OWNER, target]:
            wrong.append(f"{target}: came, and nothing of it had left: {detail}")
        if not any(start <= ended and begun <= end for start, end in downtimes):
            last = max((end for _, end in downtimes if end < begun), default=0.0)
            wrong.append(f"{target}: {begun - last:.3f} s after the owner was back: {detail}")
    print(f"reads by who served them: {dict(load.reads)}; writes by status: {dict(load.writes)}")
    for line in [*load.failed_reads[:10], *wrong[:20]]:
        print(line)
    print(
        f"{load.reads.total()} reads, {len(load.failed_reads)} failed; "
        f"{load.writes.total()} writes, {len(load.failed_writes)} failed, {len(wrong)} wrongly"
    )
    return 1 if load.failed_reads or wrong else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
