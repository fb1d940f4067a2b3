"""Runs raw HTTP/1 cases against a real gateway.

The manifest distinguishes two kinds of case: raw requests (`level`), where a recording upstream
shows what was forwarded, and raw responses (`then`), sent by a hostile upstream. Both upstreams are
behind `smartgw host --raw`, so only the gateway's parser is tested. Cases run in parallel lanes,
each with its own cluster because all cases use the same app. The pass criteria are in
tests/support/cases/corpus_rules.py.
"""

import contextlib
import gzip
import json
import re
import select
import ssl
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.support.apps.upstreams import Connection, Upstream
from tests.support.cases.corpus_rules import Exchange, check_request_case, check_response_case
from tests.support.cases.files import Outcome
from tests.support.clients.raw_http import Downstream, InvalidResponse
from tests.support.clients.tls import TlsDownstream, https_settings
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Sidecar, wait_until
from tests.support.gateways.policy_gateway import PolicyGateway
from tests.support.hosts.tunnel_hosts import TunnelHostProcess
from tests.support.processes.servers import Nats

APP = "app1"
LANES = 4
CASES_PER_LANE = 12
# A case ends after IDLE_TIMEOUT seconds of silence, or MAX_WAIT if nothing arrived at all.
IDLE_TIMEOUT, RESPONSE_TIMEOUT, MAX_WAIT = 0.25, 1.3, 5.0
WOULD_BLOCK_ERRORS = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)

Case = dict[str, Any]


@dataclass(slots=True)
class Result:
    """The result of a case. `fail` is empty if the case passed."""

    file: str
    status: list[int]
    forwarded: int
    fail: list[str] = field(default_factory=list)


def read_case(folder: Path, name: str) -> bytes:
    """Read the bytes of a case, which may be gzipped."""
    path = folder / name
    return path.read_bytes() if path.exists() else gzip.decompress(Path(f"{path}.gz").read_bytes())


class Lane:
    """A gateway and a host behind a raw sidecar, which run cases sequentially.

    With `tls`, clients use HTTPS. With `tunnel`, the host dials the gateway and parses HTTP.
    """

    def __init__(
        self,
        number: int,
        nats: Nats,
        folder: Path,
        cases: Sequence[Case],
        tls: bool,
        tunnel: bool,
    ) -> None:
        self.folder = folder
        self.cases = {int(case["id"]): case for case in cases}
        self.upstream = Upstream(self.script)
        self.cluster = Cluster(f"lane{number}", nats)
        # For an app with allowed origins, the gateway strips the upstream's CORS headers.
        policies = {APP: {"origins": ["https://page.example"]}}
        self._certificates = tempfile.TemporaryDirectory(prefix="smartgw-corpus-")
        self._tls_port, https = https_settings(Path(self._certificates.name))
        self._tls = tls
        self.gateway = PolicyGateway(self.cluster, policies, https if tls else None)
        self.cluster.gateways.append(self.gateway)
        url = f"http://127.0.0.1:{self.gateway.port}"
        self.sidecar = (
            TunnelHostProcess(
                self.cluster, APP, self.cluster.new_host_id(), self.upstream.port, url
            )
            if tunnel
            else Sidecar(self.cluster, self.cluster.new_host_id(), [APP], self.upstream.port)
        )

    def spawn(self) -> None:
        """Start the gateway and sidecar concurrently."""
        self.gateway.spawn()
        self.sidecar.spawn()

    def wait_ready(self) -> None:
        """Wait until the gateway routes to the verified host."""
        wait_until(self.gateway.ready, description="gateway ready")
        wait_until(self.sidecar.ready, description="sidecar verified")

    def stop(self) -> None:
        """Stop all of the lane's processes."""
        self.sidecar.stop()
        self.cluster.stop()
        self.upstream.close()
        self._certificates.cleanup()

    def script(self, connection: Connection) -> None:
        """Record each request. Send the case's response for `/r/<id>`, or else echo the target."""
        while True:
            request = connection.head()
            if request.header_values("expect"):
                connection.send(b"HTTP/1.1 100 Continue\r\n\r\n")
            connection.read_body(request)
            hostile = re.match(rb"/r/(\d+)$", request.raw_target)
            if hostile and int(hostile[1]) in self.cases:
                case = self.cases[int(hostile[1])]
                connection.send(read_case(self.folder, case["file"]))
                if case["then"] == "close":
                    return
            else:
                body = request.raw_target[:200]
                connection.reply(b"" if request.method == "HEAD" else body)

    def connect(self) -> Downstream:
        """Open a client connection."""
        if self._tls:
            return TlsDownstream(("127.0.0.1", self._tls_port), f"{APP}.{BASE_DOMAIN}")
        return self.gateway.downstream(timeout=3.0)

    def clear_recording(self) -> None:
        """Clear the recorded requests."""
        with self.upstream.lock:
            self.upstream.requests.clear()
            self.upstream.errors.clear()

    def canary(self, case_id: int) -> str:
        """Check that a second client gets its own response, and describe any mismatch."""
        received = b""
        marker = f"/canary-{case_id}"
        with contextlib.suppress(OSError, InvalidResponse), self.connect() as client:
            client.send(f"GET {marker} HTTP/1.1\r\nHost: {APP}.{BASE_DOMAIN}\r\n".encode())
            client.send(b"Connection: close\r\n\r\n")
            received = client.read_to_end()
            if b" 200" in received[:20] and marker.encode() in received:
                return ""
        return f"second client's request got {received[:60]!r}"

    def run_request(self, case: Case) -> Result:
        """Run a raw request case."""
        self.clear_recording()
        raw = read_case(self.folder, case["file"])
        half_close = case["name"] == "cl-short-close" or bool(case.get("half_close"))
        exchange = self.send_and_read(raw, half_close)
        time.sleep(0.02)
        with self.upstream.lock:
            exchange.requests = [r for r in self.upstream.requests if r.complete]
            exchange.errors = list(self.upstream.errors)
        fail = check_request_case(case, exchange)
        self.clear_recording()
        if mismatch := self.canary(case["id"]):
            fail.append(mismatch)
        return Result(case["file"], exchange.final_statuses[:4], len(exchange.requests), fail)

    def send_and_read(self, raw: bytes, half_close: bool) -> Exchange:
        """Send all bytes, and read until the gateway closes the connection or goes idle."""
        client = self.connect()
        client.socket.setblocking(False)
        unsent = memoryview(raw)
        started_at = last = time.monotonic()
        while not client.ended:
            waiting = [client.socket] if unsent else []
            readable, writable, _ = select.select([client.socket], waiting, [], 0.02)
            if writable:
                with contextlib.suppress(*WOULD_BLOCK_ERRORS):
                    try:
                        unsent = unsent[client.socket.send(unsent) :]
                    except ConnectionError:
                        unsent = unsent[:0]
                    if half_close and not unsent:
                        client.half_close()
            now = time.monotonic()
            if readable:
                with contextlib.suppress(*WOULD_BLOCK_ERRORS):
                    client.receive()
                client.buffer.clear()
                last = now
            elif client.received:
                if now - last > IDLE_TIMEOUT and not unsent:
                    break
            elif now - started_at > (RESPONSE_TIMEOUT if self.upstream.requests else MAX_WAIT):
                break
        client.close()
        return Exchange(bytes(client.received), closed=bool(client.ended))

    def run_response(self, case: Case) -> Result:
        """Run a raw response case."""
        self.clear_recording()
        request_spec = case["request"]
        lines = [
            f"{request_spec['method']} /r/{case['id']} HTTP/1.1",
            f"Host: {APP}.{BASE_DOMAIN}",
            *(f"{name}: {value}" for name, value in request_spec["headers"]),
        ]
        raw = read_case(self.folder, case["file"])
        with self.connect() as client:
            client.socket.settimeout(MAX_WAIT)
            client.send("\r\n".join(lines).encode("latin1"), b"\r\n\r\n")
            status, fail = check_response_case(case, client, raw)
        with self.upstream.lock:
            request_count = len(self.upstream.requests)
        if mismatch := self.canary(case["id"]):
            fail.append(mismatch)
        return Result(case["file"], status, request_count, fail)

    def run(self, case: Case) -> Result:
        """Run a case of either kind."""
        try:
            return self.run_response(case) if "then" in case else self.run_request(case)
        except OSError as error:
            return Result(case["file"], [], 0, [f"no connection: {error}"])


@contextlib.contextmanager
def lanes(
    count: int, folder: Path, cases: Sequence[Case], tls: bool, tunnel: bool
) -> Iterator[list[Lane]]:
    """Start `count` lanes concurrently on one NATS server."""
    with Nats(jetstream=True) as nats:
        started_lanes = [Lane(number, nats, folder, cases, tls, tunnel) for number in range(count)]
        try:
            for lane in started_lanes:
                lane.spawn()
            for lane in started_lanes:
                lane.wait_ready()
            yield started_lanes
        finally:
            for lane in started_lanes:
                lane.stop()


def run(manifest: Path, *, tls: bool = False, tunnel: bool = False) -> Iterator[Outcome]:
    """Malformed messages are rejected, and all others are forwarded once and intact."""
    cases: list[Case] = json.loads(manifest.read_text())
    results: dict[str, Result] = {}
    waiting = iter(cases)
    lock = threading.Lock()

    def work(lane: Lane) -> None:
        while True:
            with lock:
                case = next(waiting, None)
            if case is None:
                return
            results[case["file"]] = lane.run(case)

    count = max(1, min(LANES, len(cases) // CASES_PER_LANE))
    with lanes(count, manifest.parent, cases, tls, tunnel) as started_lanes:
        threads = [threading.Thread(target=work, args=(lane,)) for lane in started_lanes]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    for case in cases:
        result = results[case["file"]]
        expected = actual = f"{case.get('expect', 'no violation')} (status {case.get('status')})"
        if result.fail:
            violations = "; ".join(result.fail)
            actual = f"{violations} (status {result.status}, forwarded {result.forwarded})"
        yield result.file, expected, actual
