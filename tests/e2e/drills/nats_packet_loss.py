"""One of three NATS servers drops all packets, as after a power cut (contract 1.7).

Two gateways and two hosts run with the default heartbeat and lease, and all list the failing
server first. One host lists no other server, so it has to use the advertised ones.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time

from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, wait_until
from tests.support.nats_faults import (
    SidecarWithServers,
    Traffic,
    degraded_servers,
    fully_redundant,
    status_output,
)
from tests.support.networks import Network
from tests.support.servers import Nats
from tests.support.state_stores import BUCKET
from tests.support.upstreams import Upstream, serve

OUTAGE_SECONDS = 45.0
FAILING = "10.18.0.2"
MAIN = "10.18.0.1"


def main() -> int:
    if os.geteuid():
        print("skipped: network namespaces need root")
        return 0
    network = Network()
    failing = network.machine(FAILING)
    with network.machine(MAIN).inside(), contextlib.ExitStack() as stack:
        addresses = (FAILING, MAIN, MAIN)
        routes = ", ".join(f'"nats-route://{ip}:{6222 + n}"' for n, ip in enumerate(addresses))
        servers = [Nats(jetstream=True) for _ in addresses]
        for number, server in enumerate(servers):
            stack.callback(server.stop)
            server.configure(
                f"server_name: n{number}\nlisten: 0.0.0.0:{server.port}\n"
                f"cluster {{ name: drill, listen: 0.0.0.0:{6222 + number}, routes: [{routes}] }}"
            )
            with failing.inside() if number == 0 else contextlib.nullcontext():
                server.start()
        urls = [f"nats://{ip}:{one.port}" for ip, one in zip(addresses, servers, strict=True)]
        cluster = Cluster(nats=servers[1], enrolled=2)
        stack.callback(cluster.stop)
        config = {
            "nats": {"servers": urls},
            "state": {"bucket": BUCKET, "replicas": 3},
            "discovery": {"heartbeat_interval": 5.0, "max_missed_heartbeats": 3},
        }
        gateways = cluster.start(Gateway(cluster, config), Gateway(cluster, config))
        app = stack.enter_context(contextlib.closing(Upstream(serve)))
        hosts = [
            stack.enter_context(SidecarWithServers(cluster, "shop", app.port, urls)),
            stack.enter_context(SidecarWithServers(cluster, "wiki", app.port, urls[:1])),
        ]
        wait_until(lambda: all(map(fully_redundant, gateways)))
        time.sleep(15)  # for one lease after its start, a gateway would remove no host anyway

        hostnames = (f"shop.{BASE_DOMAIN}", f"wiki.{BASE_DOMAIN}")
        with (
            Traffic(gateways[0], *hostnames, interval=0.05) as first,
            Traffic(gateways[1], *hostnames, interval=0.05) as second,
        ):
            with network.dropping(failing, FAILING):
                began = time.monotonic()
                wait_until(lambda: all("nats: reconnected" in host.log() for host in hosts))
                print(f"hosts moved after {time.monotonic() - began:.1f} s")
                wait_until(lambda: all(set(degraded_servers(one)) == {"n0"} for one in gateways))
                print(f"both gateways named n0 after {time.monotonic() - began:.1f} s")
                time.sleep(max(0.0, began + OUTAGE_SECONDS - time.monotonic()))
                output = status_output(gateways[0])
                print(output)
            wait_until(lambda: all(fully_redundant(one) and not one.problems() for one in gateways))
        results = first.results + second.results
        print(f"responses: {dict(results)}")
        assert set(results) == {200}
        assert f"NATS server n0 ({FAILING}:{servers[0].port}) is unreachable" in output
        for gateway in gateways:
            for unexpected in (
                "Traceback",
                "hosts_unreachable",
                "host_clock_skew",
                "NATS server n1",
            ):
                assert unexpected not in gateway.log(), gateway.log()
    return 0


if __name__ == "__main__":
    sys.exit(main())
