"""Pinned apps in two real clusters: routing, forwards and the hosts' write guards."""

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from smartgw.features.apps.records import App, app_key
from smartgw.state.kinds import encode
from smartgw_hosts.ownership.clusters import directory_hash, owner
from smartgw_hosts.protocol import challenge
from smartgw_hosts.protocol.placement import Notice, Placement
from tests.support.apps.upstreams import Upstream, serve
from tests.support.clients.raw_http import Downstream, RawResponse
from tests.support.clients.raw_peer import entry, write_list
from tests.support.gateways.gateway import (
    BASE_DOMAIN,
    Cluster,
    Config,
    Gateway,
    Sidecar,
    identity_of,
    seed_file,
    wait_until,
)
from tests.support.hosts.container_agent import container, scripted_agent
from tests.support.hosts.tunnel_hosts import TunnelHostProcess, tunneled_host
from tests.support.processes.servers import WAIT_TIMEOUT, Nats
from tests.support.services.relays import Relay

IDS = ("c1", "c2")


class TwoClusters:
    """Clusters c1 and c2 with one shared state. The gateway of c1 has two workers."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._folder = folder
        self._directory = write_list(folder / "clusters.json", entry("c1", "http://127.0.0.1:1"))
        self._count = 0
        nats = Nats(jetstream=True).start()
        stack.callback(nats.stop)
        self.c1 = Cluster("c1", nats)
        stack.callback(self.c1.stop)
        self.c2 = Cluster("c2", nats)
        stack.callback(self.c2.stop)
        self.first = self.start_gateway(self.c1, {"processes": {"workers": 2}})
        self.second = self.start_gateway(self.c2, {})
        self.gateways = (self.first, self.second)
        self.list_clusters(*IDS)

    def start_gateway(self, cluster: Cluster, changes: Config) -> Gateway:
        name = cluster.cluster_id
        seed = seed_file(self._folder / f"{name}.seed", f"cluster {name}")
        return cluster.gateway(
            {
                "peers": {"file": str(self._directory)},
                "identity": {"seed_file": str(seed)},
                **changes,
            }
        )

    def list_clusters(self, *ids: str, c2_port: int = 0) -> None:
        """Replace the directory, and wait until it applies. Nothing listens at c3's address."""
        ports = {"c1": self.first.port, "c2": c2_port or self.second.port, "c3": 1}
        entries = [entry(name, f"http://127.0.0.1:{ports[name]}") for name in ids]
        write_list(self._directory, *entries)
        for gateway in self.gateways:
            wait_until(
                partial(_has_directory, gateway, directory_hash(ids), entries[-1]["gateways"])
            )

    def app_hashed_to(self, cluster_id: str) -> str:
        """Return a new app ID that the formula gives to a cluster, and to c3 if that is added."""
        while True:
            self._count += 1
            app = f"shop-{self._count}"
            if owner(app, IDS) == cluster_id and owner(app, (*IDS, "c3")) == "c3":
                return app

    def register(self, app: str, **fields: object) -> None:
        status, body = self.first.internal(f"/api/v3/apps/{app}?wait=30", "PUT", fields)
        assert status == 201, body

    def store(self, app: App) -> None:
        """Write a record as a move would, and wait until the connected gateways have it."""
        self.c1.publisher.publish(f"$KV.smartgw.{app_key(app.app_id)}", encode(app))
        for gateway in self.gateways:
            wait_until(partial(_has_epoch, gateway, app))


def _get(gateway: Gateway, path: str) -> Any:
    return json.loads(gateway.internal(path)[1])


def _has_directory(gateway: Gateway, expected: str, last_urls: object) -> bool:
    listed = _get(gateway, "/api/v3/discovery/clusters")
    return bool(
        listed.get("directory_hash") == expected and listed["clusters"][-1]["gateways"] == last_urls
    )


def _has_epoch(gateway: Gateway, app: App) -> bool:
    return bool(_get(gateway, f"/api/v3/apps/{app.app_id}").get("owner_epoch") == app.owner_epoch)


def write(gateway: Gateway, app: str, *headers: str) -> RawResponse:
    return gateway.request(f"{app}.{BASE_DOMAIN}", "/w", "POST", *headers, body=b"once")


def reason_of(response: RawResponse) -> str:
    return "" if response.status == 200 else str(json.loads(response.body)["error"]["reason"])


def write_directly(sidecar: Sidecar) -> int:
    """Send the sidecar a write without a placement, and return the status."""
    with Downstream(("127.0.0.1", sidecar.port)) as client:
        client.send(b"POST /w HTTP/1.1\r\nHost: direct\r\nContent-Length: 0\r\n\r\n")
        return client.read_response("POST").status


@pytest.fixture(scope="module")
def two(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TwoClusters]:
    with ExitStack() as stack:
        yield TwoClusters(tmp_path_factory.mktemp("pinned"), stack)


def test_a_pinned_app_is_served_where_the_formula_would_not_put_it(two: TwoClusters) -> None:
    """Reads and writes succeed through both clusters, and every lookup names the owner."""
    app = two.app_hashed_to("c2")
    two.register(app, owner="c1")
    host = two.c1.host(app=app)
    for gateway in two.gateways:
        assert write(gateway, app, "X-Smartgw-Placement: epoch=99; owner=c2").status == 200
        read = gateway.request(host.hostname)
        assert (read.status, read.header_values("x-failover-cluster")) == (200, [])
        found = _get(gateway, f"/api/v3/discovery/owner?app={app}")
        assert (found["owner"], found["pinned"]) == ("c1", True)
        explained = _get(gateway, f"/api/v3/explain?host={host.hostname}&method=POST")
        assert explained["owner"] == "c1"
        assert [attempt["cluster"] for attempt in explained["attempts"]] == ["c1"]
    placements = [
        request.header_values("x-smartgw-placement") for request in host.upstream.requests
    ]
    assert placements == [[b"epoch=0; owner=c1"], []] * 2


def test_changing_the_directory_moves_no_pinned_app(two: TwoClusters) -> None:
    """A pin survives a new cluster, and writes fail visibly if its cluster is removed."""
    app = two.app_hashed_to("c1")
    two.register(app, owner="c2")
    host, fallback = two.c2.host(app=app), two.c1.host(app=app)
    command = [sys.executable, "-m", "smartgw", "apps", "owner", "--forecast", "--json"]
    command += ["--add=c3", "--remove=c2", "--endpoint", f"127.0.0.1:{two.first.internal_port}"]
    output = subprocess.run(command, capture_output=True, check=True, timeout=WAIT_TIMEOUT)
    forecast = json.loads(output.stdout)
    assert app not in [move["app_id"] for move in forecast["moves"]]
    assert app in forecast["stranded"]
    try:
        two.list_clusters("c1", "c2", "c3")
        assert [write(gateway, app).status for gateway in two.gateways] == [200, 200]
        assert (len(host.upstream.requests), len(fallback.upstream.requests)) == (2, 0)
        two.list_clusters("c1")
        wait_until(lambda: f"apps move {app}" in json.dumps(two.first.problems().get("app_down")))
        assert {reason_of(write(gateway, app)) for gateway in two.gateways} == {"owner_unlisted"}
        assert not fallback.upstream.requests
        assert two.first.request(host.hostname).status == 200
    finally:
        two.list_clusters(*IDS)
    wait_until(lambda: write(two.first, app).status == 200)


def test_any_prefers_local_hosts_and_otherwise_forwards_once(two: TwoClusters) -> None:
    """With `any`, a cluster without hosts forwards, which does not count as a failover."""
    app = two.app_hashed_to("c1")
    two.register(app, owner="any")
    remote = two.c2.host(app=app)
    for gateway in two.gateways:
        response = write(gateway, app)
        assert (response.status, response.header_values("x-failover-cluster")) == (200, [])
    assert len(remote.upstream.requests) == 2
    local = two.c1.host(app=app)
    wait_until(lambda: write(two.first, app).status == 200 and local.upstream.requests)


def test_a_sidecar_follows_pins_moves_and_deletions(two: TwoClusters) -> None:
    """The guard learns from challenges, and accepts a newer write before its next notice."""
    app = two.app_hashed_to("c2")
    two.register(app, owner="c1")
    upstream = Upstream(serve)
    sidecar = Sidecar(two.c1, two.c1.new_host_id(), [app], upstream.port, raw=False)
    sidecar.mode_flags = ["--gateway", f"http://127.0.0.1:{two.first.internal_port}"]
    with ExitStack() as stack:
        stack.callback(upstream.close)
        stack.callback(sidecar.stop)
        sidecar.start()
        assert write_directly(sidecar) == 200
        assert write(two.second, app).status == 200
        two.store(App(app, owner="c1", owner_epoch=1, moving_to="c2"))
        two.store(App(app, owner="c2", owner_epoch=2))
        wait_until(lambda: write_directly(sidecar) == 421)
        two.store(App(app, owner="c1", owner_epoch=4))
        wait_until(lambda: write(two.second, app).status == 200)
        # A new app with the same ID starts over at epoch 0.
        assert two.first.internal(f"/api/v3/apps/{app}?wait=30", "DELETE")[0] in (200, 204)
        two.register(app, owner="c1")
        wait_until(lambda: write(two.second, app).status == 200)


def test_a_pinned_app_does_not_flag_the_other_apps_of_a_tunnel_host(two: TwoClusters) -> None:
    """A host that learns only placements does not report an unknown owner for other apps."""
    app, pinned = two.app_hashed_to("c2"), two.app_hashed_to("c1")
    two.register(pinned, owner="c2")
    upstream = Upstream(serve)
    url = f"http://127.0.0.1:{two.second.port}"
    host = TunnelHostProcess(two.c2, app, two.c2.new_host_id(), upstream.port, url, "--app", pinned)
    with ExitStack() as stack:
        stack.callback(upstream.close)
        stack.callback(host.stop)
        host.start()
        for name in (pinned, app):
            response = write(two.second, name)
            assert (response.status, response.header_values("x-smartgw-owner-unknown")) == (200, [])


@pytest.mark.slow
def test_a_sidecar_recovers_from_a_forged_notice(two: TwoClusters) -> None:
    """Anyone who can reach a host can send it a challenge with a huge generation."""
    app = two.app_hashed_to("c1")
    upstream = Upstream(serve)
    sidecar = Sidecar(two.c1, two.c1.new_host_id(), [app], upstream.port, raw=False)
    with ExitStack() as stack:
        stack.callback(upstream.close)
        stack.callback(sidecar.stop)
        sidecar.start()
        forged = challenge.Challenge(
            nonce=bytes(32),
            gateway_id="forger",
            cluster_id="c1",
            host_id=sidecar.host_id,
            address=f"http://127.0.0.1:{sidecar.port}",
            key=identity_of(sidecar.host_id).public_key,
            issued_ms=int(time.time() * 1000),
        )
        notice = Notice(1 << 60, {app: Placement("c2", 99)})
        with Downstream(("127.0.0.1", sidecar.port)) as client:
            client.send(challenge.request(forged, notice.text(1000)))
            assert client.read_response("POST").status == 200
        assert write_directly(sidecar) == 421
        wait_until(lambda: write(two.first, app).status == 200)


@pytest.mark.slow
def test_an_agent_guards_each_container_by_its_own_app(two: TwoClusters) -> None:
    """A gateway that was cut off can still write to the app that has not moved."""
    moved, staying = two.app_hashed_to("c1"), two.app_hashed_to("c1")
    for app in (moved, staying):
        two.register(app, owner="c2")
    with ExitStack() as stack:
        relay = stack.enter_context(Relay(two.c1.nats.port))
        stale = two.start_gateway(two.c2, {"nats": {"servers": [f"nats://127.0.0.1:{relay.port}"]}})
        stack.callback(stale.stop)
        upstream = Upstream(serve)
        stack.callback(upstream.close)
        agent = stack.enter_context(scripted_agent(two.c2.new_host_id(), two.second, stale))
        containers = container("a", moved, upstream), container("b", staying, upstream)
        agent.serve(*containers)
        assert [write(stale, app).status for app in (moved, staying)] == [200, 200]
        relay.close()
        two.store(App(moved, owner="c1", owner_epoch=2))
        wait_until(lambda: write(stale, moved).status != 200)
        upstream.requests.clear()
        assert reason_of(write(stale, moved)) == "owner_mismatch"
        assert upstream.requests == []
        assert write(stale, staying).status == 200
        # A new process of the agent learns the placements although its containers are the same.
        agent.stop()
        stack.enter_context(scripted_agent(agent.agent_id, two.second, stale)).serve(*containers)
        wait_until(lambda: write(stale, staying).status == 200)
        wait_until(lambda: write(stale, moved).status != 200)
        assert reason_of(write(stale, moved)) == "owner_mismatch"


@pytest.mark.slow
def test_a_gateway_that_was_cut_off_cannot_write_to_the_old_owner(two: TwoClusters) -> None:
    """Tunnel hosts and peers reject its writes, and it rejects writes with a newer epoch."""
    outgoing, incoming, elsewhere = (two.app_hashed_to("c1") for _ in range(3))
    # `register` would wait for the gateway that the previous test has cut off.
    for app, cluster in ((outgoing, "c2"), (incoming, "c1"), (elsewhere, "c1")):
        two.store(App(app, owner=cluster, owner_epoch=1))
    with ExitStack() as stack:
        relay = stack.enter_context(Relay(two.c1.nats.port))
        nats = {"servers": [f"nats://127.0.0.1:{relay.port}"]}
        stale = two.start_gateway(two.c2, {"nats": nats})
        stack.callback(stale.stop)
        old = stack.enter_context(tunneled_host(two.c2, two.second, stale, app=outgoing))
        remote = two.c1.host(app=elsewhere)
        new = two.c2.host(app=incoming)
        assert [write(stale, app).status for app in (outgoing, elsewhere)] == [200, 200]
        relay.close()
        two.store(App(outgoing, owner="c1", owner_epoch=2))
        two.store(App(incoming, owner="c2", owner_epoch=2))
        two.store(App(elsewhere, owner="c1", owner_epoch=4))
        for app in (outgoing, elsewhere):
            wait_until(lambda app=app: write(stale, app).status != 200)  # type: ignore[misc]
        old.upstream.requests.clear()
        remote.upstream.requests.clear()
        for app in (outgoing, elsewhere):
            response = write(stale, app)
            assert reason_of(response) == "owner_mismatch"
            assert response.header("x-smartgw-request-sent") == "none"
        stack.callback(two.list_clusters, *IDS)
        two.list_clusters(*IDS, c2_port=stale.port)
        wait_until(lambda: reason_of(write(two.first, incoming)) == "not_ready")
        new.upstream.requests.clear()
        with ThreadPoolExecutor(4) as pool:
            responses = pool.map(partial(write, two.first), [incoming] * 4)
        assert {response.header("x-smartgw-request-sent") for response in responses} == {"none"}
        assert [*old.upstream.requests, *remote.upstream.requests, *new.upstream.requests] == []
