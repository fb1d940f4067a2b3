"""Tests hosts that reach several gateways only through HAProxy (contract 13.6, 13.11).

`python -m tests.e2e.drills.tunnel_replicas change|source` prints its result last.

`change`: sends 1,000 requests to each of three two-worker gateways. Then, under load, a fourth
joins, one leaves, and one is killed and restarted. No read may fail, and only the writes in flight
on the killed gateway may fail. `source`: the load balancer pins each address to one gateway, which
both the host and the status must report.
"""

from __future__ import annotations

import contextlib
import shutil
import sys
import time
from collections import Counter
from collections.abc import Sequence

from tests.e2e.drills.tunnels import CLIENTS, App, Load
from tests.support.gateway import Cluster, Gateway, wait_until
from tests.support.generations import signal_and_wait
from tests.support.raw_http import Downstream, InvalidResponse, RawResponse
from tests.support.servers import Nats, Server, free_port
from tests.support.state_stores import BUCKET
from tests.support.tunnel_hosts import TunnelHostProcess
from tests.support.upstreams import Upstream

GATEWAYS, WORKERS, HOSTS = 3, 2, 2
REQUESTS = 1_000
DOWNTIME_SECONDS = 12.0
"""How long the killed gateway stays down while hosts keep dialing it."""


class Balancer(Server):
    """HAProxy in TCP mode, which sends clients to ready gateways and hosts to all gateways."""

    def __init__(self, gateways: Sequence[Gateway], balance: str) -> None:
        super().__init__()
        self.hosts_port = free_port()
        servers = "".join(
            f" server g{n} 127.0.0.1:{gateway.port} check port {gateway.internal_port}\n"
            for n, gateway in enumerate(gateways)
        )
        self._config = f"""\
defaults
 mode tcp
 timeout connect 2s
 timeout client 1h
 timeout server 1h
 option redispatch 1
 default-server inter 200ms fall 1 rise 1
listen clients
 bind 127.0.0.1:{self.port}
 option httpchk GET /readyz
{servers}
listen hosts
 bind 127.0.0.1:{self.hosts_port}
 balance {balance}
 option httpchk GET /healthz
{servers}
"""

    def command(self) -> list[str]:
        config = self.folder / "haproxy.cfg"
        config.write_text(self._config)
        program = shutil.which("haproxy", path="/usr/sbin:/usr/bin:/usr/local/sbin")
        assert program is not None, "apt-get install haproxy"
        return [program, "-db", "-f", str(config)]

    def ready(self) -> bool:
        with contextlib.suppress(OSError, InvalidResponse), self._connect() as client:
            client.send(b"GET / HTTP/1.1\r\nHost: nobody.test\r\n\r\n")
            return client.read_response().status > 0
        return False

    def _connect(self) -> Downstream:
        return Downstream(("127.0.0.1", self.port))

    def request(self, hostname: str, raw_target: str, method: str) -> RawResponse:
        """Send a request, and retry a read once if the connection closes, as browsers do."""
        for _ in range(2 if method == "GET" else 1):
            with contextlib.suppress(OSError, InvalidResponse), self._connect() as client:
                head = f"{method} {raw_target} HTTP/1.1\r\nHost: {hostname}\r\n"
                client.send(f"{head}Content-Length: 0\r\n\r\n".encode())
                answer = client.read_response(method)
                if answer.complete:
                    return answer
        return RawResponse(0, b"", [], b"")


def _await_hosts(gateway: Gateway) -> None:
    """Wait until every host has tunnels to every worker."""

    def tunnels_by_replica() -> Counter[str]:
        hosts = gateway.hosts().values()
        return Counter(tunnel["replica"] for host in hosts for tunnel in host["tunnels"])

    wait_until(
        lambda: tunnels_by_replica().total() == 2 * HOSTS * WORKERS,
        description=lambda: tunnels_by_replica(),
    )


def change() -> tuple[str, bool]:
    """Add and remove gateways. Return a summary and whether the check passed."""
    cluster, app = Cluster(nats=Nats(jetstream=True).start(), enrolled=HOSTS), App()
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.nats.stop)
        stack.callback(cluster.stop)
        settings = {
            "state": {"bucket": BUCKET},
            "processes": {"workers": WORKERS, "shutdown_delay": 1.0},
            # As with the default settings, a starting gateway discovers the others during this
            # time.
            "discovery": {"heartbeat_interval": 3.0},
        }
        instances = [Gateway(cluster, settings) for _ in range(GATEWAYS + 1)]
        cluster.start(*instances[:GATEWAYS])
        balancer = stack.enter_context(Balancer(instances, "roundrobin"))
        upstream = Upstream(app)
        stack.callback(upstream.close)
        app_id, url = cluster.new_app(), f"http://127.0.0.1:{balancer.hosts_port}"
        for _ in range(HOSTS):
            host = TunnelHostProcess(cluster, app_id, cluster.new_host_id(), upstream.port, url)
            stack.enter_context(host)
        for gateway in cluster.gateways:
            _await_hosts(gateway)
        failed = 0
        for gateway in cluster.gateways:
            for number in range(REQUESTS):
                method = ("GET", "POST")[number % 2]
                failed += gateway.request(host.hostname, "/each", method).status != 200
        print(f"{REQUESTS} requests to each of {GATEWAYS} gateways, {failed} failed", flush=True)
        with Load(balancer, host.hostname) as load:
            cluster.start(instances[GATEWAYS])
            _await_hosts(instances[GATEWAYS])
            load.print_progress("a fourth has joined")
            cluster.gateways.remove(instances[0])
            assert signal_and_wait(instances[0]) == 0
            load.print_progress("one has left")
            instances[1].kill()
            time.sleep(DOWNTIME_SECONDS)
            load.print_progress("one was killed")
            instances[1].start()
            _await_hosts(instances[1])
            load.print_progress("it is back")
            before = len(load.outcomes)
            wait_until(lambda: len(load.outcomes) > before + REQUESTS)
        for gateway in instances:
            gateway.stop()
    figure, good = load.evaluate(app, may_fail=CLIENTS)
    return figure, good and not failed


def source() -> tuple[str, bool]:
    """Let a host reach only one of two gateways. Return a summary and whether it passed."""
    cluster = Cluster(nats=Nats(jetstream=True).start(), enrolled=1)
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.nats.stop)
        stack.callback(cluster.stop)
        instances = cluster.start(
            *(Gateway(cluster, {"state": {"bucket": BUCKET}}) for _ in range(2))
        )
        balancer = stack.enter_context(Balancer(instances, "source"))
        upstream = Upstream(App())
        stack.callback(upstream.close)
        url = f"http://127.0.0.1:{balancer.hosts_port}"
        host = TunnelHostProcess(cluster, "far", cluster.new_host_id(), upstream.port, url)
        stack.callback(host.stop)
        host.spawn()
        wait_until(lambda: "did not reach these gateways" in host.log(), description=host.log)
        wait_until(lambda: any("tunnels_missing" in gateway.problems() for gateway in instances))
    return "the host's log and status name the gateway that was not met", True


def main(arguments: Sequence[str]) -> int:
    """Run one part."""
    figure, good = {"change": change, "source": source}[arguments[0]]()
    print(figure)
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
