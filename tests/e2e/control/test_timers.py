"""Timers of a real gateway process, which have to fire without any request or reload."""

import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing

from tests.support.apps.upstreams import Upstream, serve
from tests.support.gateways.gateway import Cluster, Gateway, wait_until
from tests.support.gateways.generations import metric
from tests.support.hosts.raw_tunnel_host import PING, WINDOW_UPDATE, RawHost, frame
from tests.support.hosts.tunnel_hosts import MakeAnyHost, TunnelHostProcess


def test_a_host_loses_its_traffic_when_its_enrollment_expires(
    cluster: Cluster, gateway: Gateway, make_any_host: MakeAnyHost
) -> None:
    """An enrollment expires on time, even if heartbeats continue and nothing changes."""
    host = make_any_host()
    assert gateway.request(host.hostname).status == 200
    cluster.enroll(host.host_id, [host.app], expires=time.time() + 8)

    wait_until(lambda: gateway.reason(host.host_id) == "expired_enrollment")
    wait_until(lambda: gateway.request(host.hostname).status != 200)


def test_the_gateway_drops_a_tunnel_whose_pings_go_unanswered(
    cluster: Cluster, gateway: Gateway
) -> None:
    """The gateway drops a frozen host's tunnel even though its connection stays open."""
    host_id = cluster.new_host_id()
    url = f"http://127.0.0.1:{gateway.port}"
    with (
        closing(Upstream(serve)) as app,
        TunnelHostProcess(cluster, cluster.new_app(), host_id, app.port, url) as host,
    ):
        assert gateway.host_record(host_id)["tunnels"]
        host.freeze()
        wait_until(lambda: not gateway.host_record(host_id).get("tunnels"))
        wait_until(lambda: gateway.state(host_id) != "healthy")


def test_the_gateway_keeps_pinging_a_host_that_only_sends(
    cluster: Cluster, gateway: Gateway
) -> None:
    """Otherwise, the host would hear nothing during a slow download."""
    host = RawHost(cluster, gateway)
    with host.tunnel, ThreadPoolExecutor(1) as reader:
        pings = reader.submit(lambda: [host.next_frame(PING) for _ in range(2)])
        while not wait([pings], timeout=0.5).done:
            host.tunnel.send(frame(WINDOW_UPDATE, 0, 0, (1).to_bytes(4, "big")))
        assert pings.result() == [0, 0]


def test_idle_callers_are_removed_from_the_rate_limit_table(cluster: Cluster) -> None:
    gateway = cluster.gateway({"rate_limits": {"window": 3.0}})

    def caller_is_counted() -> bool:
        gateway.request("unknown.example")
        return metric(gateway, "smartgw_rate_limit_callers") > 0

    try:
        wait_until(caller_is_counted)
        wait_until(lambda: metric(gateway, "smartgw_rate_limit_callers") == 0)
    finally:
        gateway.stop()
