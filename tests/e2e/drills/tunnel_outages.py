"""Tests tunneled hosts during outages and revocations (contract 13.5, 13.13).

`python -m tests.e2e.drills.tunnel_outages away|revoked` prints its result last.

`run_without_nats`: with NATS down, a tunnel is cut 100 times and the gateway restarts with and
without its last good state. The host must reconnect, and its app must never be reported as unknown.
`revoked`: 100 enrollments and tokens are revoked under load. No request may reach a host once the
status shows the revocation.
"""

from __future__ import annotations

import contextlib
import secrets
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from smartgw.features.hosts.tokens import SECRET_BYTES, digest_of, token_text
from tests.support.gateway import Cluster, Gateway, identity_of, wait_until
from tests.support.generations import metric
from tests.support.raw_http import InvalidResponse
from tests.support.relays import Relay
from tests.support.restarting_gateway import PersistentGateway
from tests.support.servers import Nats
from tests.support.state_stores import BUCKET
from tests.support.tunnel_hosts import TunneledHost, count_tunnels
from tests.support.upstreams import serve

CUTS, HOSTS, CONCURRENCY = 100, 100, 20


def _enroll(gateway: Gateway, cluster_id: str, name: str, *, by_token: bool) -> tuple[str, str]:
    """Enroll a host for the app of the same name. Return the revocation path and the token."""
    token = ""
    if by_token:
        token = token_text(name, secrets.token_bytes(SECRET_BYTES))
        path = f"/api/v3/enrollment-tokens/{cluster_id}/{name}"
        expiry = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 3600))
        token_record = {"digest": digest_of(token.partition(".")[2]), "uses": 1, "expires": expiry}
    else:
        path = f"/api/v3/enrollments/{cluster_id}/{name}"
        token_record = {"key": identity_of(name).public_key.text, "expires": None}
    status, body = gateway.internal(path, "PUT", {**token_record, "apps": [name]})
    assert status in (200, 201), body
    return path, token


def run_without_nats() -> tuple[str, bool]:
    """Run with NATS stopped. Return a summary and whether the check passed."""
    cluster = Cluster(nats=Nats(jetstream=True).start(), enrolled=0)
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.nats.stop)
        stack.callback(cluster.stop)
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()), "state")
        gateway = PersistentGateway(cluster, folder, state={"dir": str(folder), "bucket": BUCKET})
        gateway.start()
        relay = stack.enter_context(Relay(gateway.port))
        _enroll(gateway, cluster.cluster_id, "far", by_token=False)
        urls = [f"http://127.0.0.1:{relay.port}"]
        host = TunneledHost(cluster, "far", "far", serve, urls, tunnels=1)
        stack.callback(host.stop)
        wait_until(lambda: gateway.request(host.hostname).status == 200)
        cluster.nats.kill()
        reconnected = 0
        for _ in range(CUTS):
            moment = time.monotonic()
            while count_tunnels(gateway, "far", moment)[0]:
                relay.cut(1)  # the newest connection may be a redundant dial
                time.sleep(0.02)
            wait_until(
                lambda moment=moment: count_tunnels(gateway, "far", moment) == (0, 1),  # type: ignore[misc]
                description="a new tunnel",
            )
            reconnected += gateway.request(host.hostname).status == 200
        print(f"{reconnected} of {CUTS} cut tunnels came back without the bus", flush=True)
        gateway.terminate()
        gateway.spawn()
        statuses_with_state = _statuses(gateway, host.hostname, lambda status: status == 200)
        gateway.terminate()
        shutil.rmtree(folder)
        gateway.spawn()
        statuses_without_state = _statuses(gateway, host.hostname, lambda _: _refused(gateway) > 0)
    figure = (
        f"{reconnected} of {CUTS} came back; started anew the gateway answered "
        f"{sorted(statuses_with_state)}, "
    )
    figure += f"without a state on disk {sorted(statuses_without_state)}"
    return figure, reconnected == CUTS and statuses_with_state <= {
        200,
        503,
    } and statuses_without_state == {503}


def _statuses(gateway: Gateway, hostname: str, is_final: Callable[[int], bool]) -> set[int]:
    """Collect the statuses that clients receive until one satisfies the stop condition."""
    seen = set()

    def is_done() -> bool:
        with contextlib.suppress(OSError, InvalidResponse):
            status = gateway.request(hostname).status
            seen.add(status)
            return is_final(status)
        return False

    wait_until(is_done)
    return seen


def _refused(gateway: Gateway) -> float:
    """Return the number of handshakes rejected because no enrollments are known."""
    return metric(gateway, 'smartgw_tunnel_handshakes_rejected_total{reason="not_ready"}')


def _revoke(cluster: Cluster, gateway: Gateway, number: int) -> bool:
    """Revoke one host's access and return whether no later request reached it."""
    name = f"leaver-{number}"
    path, token = _enroll(gateway, cluster.cluster_id, name, by_token=number % 2 == 1)
    urls = [f"http://127.0.0.1:{gateway.port}"]
    host = TunneledHost(cluster, name, name, serve, urls, token=token or None)
    is_final = threading.Event()
    sent = ["/0"]

    def send_requests() -> None:
        while not is_final.is_set():
            sent.append(f"/{len(sent)}")
            gateway.request(host.hostname, sent[-1])
            time.sleep(0.005)

    client = threading.Thread(target=send_requests)
    try:
        wait_until(lambda: gateway.request(host.hostname, "/0").status == 200)
        client.start()
        assert gateway.internal(path, "DELETE")[0] == 204
        wait_until(lambda: gateway.host_record(name).get("last_tunnel_end") == "revoked")
        allowed = {target.encode() for target in sent}
        time.sleep(1.0)
        return allowed >= {request.raw_target for request in host.upstream.requests}
    finally:
        is_final.set()
        client.join()
        host.stop()


def revoked() -> tuple[str, bool]:
    """Revoke enrollments and tokens. Return a summary and whether the check passed."""
    cluster = Cluster(nats=Nats(jetstream=True).start(), enrolled=0)
    try:
        # Revoked hosts keep dialing and would exhaust the handshake limits for this address.
        no_limits = {"max_handshakes": 0, "max_handshake_failures": 0}
        gateway = cluster.gateway({"state": {"bucket": BUCKET}, "tunnels": no_limits})
        with ThreadPoolExecutor(CONCURRENCY) as pool:
            good = sum(pool.map(lambda n: _revoke(cluster, gateway, n), range(HOSTS)))
    finally:
        cluster.stop()
        cluster.nats.stop()
    return f"{good} of {HOSTS} got no request after status said `revoked`", good == HOSTS


def main(arguments: Sequence[str]) -> int:
    """Run one part."""
    figure, good = {"away": run_without_nats, "revoked": revoked}[arguments[0]]()
    print(figure)
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
