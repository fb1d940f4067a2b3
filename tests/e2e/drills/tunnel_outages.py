"""Tests tunneled hosts during outages and revocations (contract 13.5, 13.13).

`python -m tests.e2e.drills.tunnel_outages away|revoked` prints its result last.

`away`: with NATS down, a tunnel is cut 100 times and the gateway restarts with and without its last
good state. The host must reconnect, and its app must never be reported as unknown. `revoked`: 100
enrollments and tokens are revoked under load. No request may reach a host once the status shows the
revocation.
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
from tests.support.restarting_gateway import KeepingGateway
from tests.support.servers import Nats
from tests.support.state_stores import BUCKET
from tests.support.tunnel_hosts import TunneledHost, opened
from tests.support.upstreams import serve

CUTS, HOSTS, AT_ONCE = 100, 100, 20


def _enroll(gateway: Gateway, cluster_id: str, name: str, *, by_token: bool) -> tuple[str, str]:
    """Enroll a host for the app of the same name. Return the revocation path and the token."""
    token = ""
    if by_token:
        token = token_text(name, secrets.token_bytes(SECRET_BYTES))
        path = f"/api/v3/enrollment-tokens/{cluster_id}/{name}"
        soon = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 3600))
        wanted = {"digest": digest_of(token.partition(".")[2]), "uses": 1, "expires": soon}
    else:
        path = f"/api/v3/enrollments/{cluster_id}/{name}"
        wanted = {"key": identity_of(name).public_key.text, "expires": None}
    status, body = gateway.internal(path, "PUT", {**wanted, "apps": [name]})
    assert status in (200, 201), body
    return path, token


def away() -> tuple[str, bool]:
    """Run with NATS stopped. Return a summary and whether the check passed."""
    cluster = Cluster(nats=Nats(jetstream=True).start(), enrolled=0)
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.nats.stop)
        stack.callback(cluster.stop)
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()), "state")
        gateway = KeepingGateway(cluster, folder, state={"dir": str(folder), "bucket": BUCKET})
        gateway.start()
        relay = stack.enter_context(Relay(gateway.port))
        _enroll(gateway, cluster.cluster_id, "far", by_token=False)
        urls = [f"http://127.0.0.1:{relay.port}"]
        host = TunneledHost(cluster, "far", "far", serve, urls, tunnels=1)
        stack.callback(host.end)
        wait_until(lambda: gateway.request(host.hostname).status == 200)
        cluster.nats.kill()
        back = 0
        for _ in range(CUTS):
            moment = time.monotonic()
            while opened(gateway, "far", moment)[0]:
                relay.cut(1)  # the newest connection may be a redundant dial
                time.sleep(0.02)
            wait_until(
                lambda moment=moment: opened(gateway, "far", moment) == (0, 1),  # type: ignore[misc]
                description="a new tunnel",
            )
            back += gateway.request(host.hostname).status == 200
        print(f"{back} of {CUTS} cut tunnels came back without the bus", flush=True)
        gateway.terminate()
        gateway.spawn()
        kept = _statuses(gateway, host.hostname, lambda status: status == 200)
        gateway.terminate()
        shutil.rmtree(folder)
        gateway.spawn()
        lost = _statuses(gateway, host.hostname, lambda _: _refused(gateway) > 0)
    figure = f"{back} of {CUTS} came back; started anew the gateway answered {sorted(kept)}, "
    figure += f"without a state on disk {sorted(lost)}"
    return figure, back == CUTS and kept <= {200, 503} and lost == {503}


def _statuses(gateway: Gateway, hostname: str, over: Callable[[int], bool]) -> set[int]:
    """Collect the statuses that clients receive until one satisfies the stop condition."""
    seen = set()

    def is_over() -> bool:
        with contextlib.suppress(OSError, InvalidResponse):
            status = gateway.request(hostname).status
            seen.add(status)
            return over(status)
        return False

    wait_until(is_over)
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
    over = threading.Event()
    sent = ["/0"]

    def ask() -> None:
        while not over.is_set():
            sent.append(f"/{len(sent)}")
            gateway.request(host.hostname, sent[-1])
            time.sleep(0.005)

    client = threading.Thread(target=ask)
    try:
        wait_until(lambda: gateway.request(host.hostname, "/0").status == 200)
        client.start()
        assert gateway.internal(path, "DELETE")[0] == 204
        wait_until(lambda: gateway.host_record(name).get("last_tunnel_end") == "revoked")
        allowed = {target.encode() for target in sent}
        time.sleep(1.0)
        return allowed >= {request.raw_target for request in host.upstream.requests}
    finally:
        over.set()
        client.join()
        host.end()


def revoked() -> tuple[str, bool]:
    """Revoke enrollments and tokens. Return a summary and whether the check passed."""
    cluster = Cluster(nats=Nats(jetstream=True).start(), enrolled=0)
    try:
        # Revoked hosts keep dialing and would exhaust the handshake limits for this address.
        free = {"max_handshakes": 0, "max_handshake_failures": 0}
        gateway = cluster.gateway({"state": {"bucket": BUCKET}, "tunnels": free})
        with ThreadPoolExecutor(AT_ONCE) as pool:
            good = sum(pool.map(lambda n: _revoke(cluster, gateway, n), range(HOSTS)))
    finally:
        cluster.stop()
        cluster.nats.stop()
    return f"{good} of {HOSTS} got no request after status said `revoked`", good == HOSTS


def main(arguments: Sequence[str]) -> int:
    """Run one part."""
    figure, good = {"away": away, "revoked": revoked}[arguments[0]]()
    print(figure)
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
