"""API behavior while NATS or another cluster is unavailable."""

import json
from pathlib import Path
from typing import Any

from tests.support.api import issuer as issuing
from tests.support.api.services import Service, reason
from tests.support.clients.raw_http import RawResponse
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import Cluster, wait_until
from tests.support.processes.servers import Nats


def test_nats_outage_allows_reads_and_rejects_writes(tmp_path: Path) -> None:
    """Traffic and reads continue without NATS; writes get 503 until it recovers."""
    nats = Nats(jetstream=True).start()
    cluster = Cluster(nats=nats)
    try:
        gateway = cluster.gateway(issuing.settings(tmp_path))
        host = cluster.host()
        service = Service(gateway)
        service.put(host.app, limit=70)
        nats.kill()

        def age() -> int:
            return int(service.call("GET", f"/api/v3/apps/{host.app}").header("Age"))

        wait_until(lambda: age() > 0, description="reads to report their age")
        answer = service.call("PUT", f"/api/v3/apps/{host.app}", {"limit": 80})
        assert (answer.status, reason(answer)) == (503, "state_unavailable")
        assert answer.header("Retry-After")
        assert service.call("DELETE", f"/api/v3/apps/{host.app}").status == 503
        assert json.loads(service.call("GET", f"/api/v3/apps/{host.app}").body)["limit"] == 70
        assert gateway.request(host.hostname).status == 200
        assert service.explain(host.hostname)["outcome"] == "served"
        nats.start()
        wait_until(
            lambda: service.call("PUT", f"/api/v3/apps/{host.app}", {"limit": 90}).status == 200
        )
        wait_until(lambda: age() == 0)
    finally:
        cluster.stop()
        nats.stop()


def test_explain_shows_owner_and_failover_order(tmp_path: Path) -> None:
    """`explain` lists the clusters in the order a request would try them."""
    with Federation(tmp_path) as clusters:
        app = clusters.app("c2")
        for cluster_id in ("c1", "c2"):
            clusters.host(cluster_id, app)
        gateway, hostname = clusters.gateways["c1"], clusters.hostname(app)

        def explain(method: str = "GET") -> Any:
            path = f"/api/v3/explain?host={hostname}&method={method}"
            return json.loads(gateway.internal(path)[1])

        def send_request(method: str = "GET") -> RawResponse:
            return gateway.request(hostname, method=method)

        read, write = explain(), explain("POST")
        assert (read["outcome"], read["owner"]) == ("forwarded", "c2")
        assert [attempt["cluster"] for attempt in read["attempts"]] == ["c2", "c1", "c3"]
        assert [attempt["role"] for attempt in read["attempts"]] == ["owner", "local", "peer"]
        assert [attempt["cluster"] for attempt in write["attempts"]] == ["c2"]
        assert not send_request().header_values("X-Failover-Cluster")
        clusters.gateways["c2"].stop()
        assert send_request().header("X-Failover-Cluster") == "c1"
        assert send_request("POST").status in (502, 503, 504)
        # The circuit opens for the failing cluster, which changes the order of attempts.
        for _ in range(20):
            send_request()
        explanation = explain()
        assert [attempt["cluster"] for attempt in explanation["attempts"]] == ["c1", "c3", "c2"]
        assert [attempt["circuit_open"] for attempt in explanation["attempts"]] == [
            False,
            False,
            True,
        ]
