"""Problems cover every hostname, and tenants see only their own."""

import time
from pathlib import Path

from smartgw.client.client import ApiClient, ApiEndpoint
from smartgw_certs.local import LEAF_LIFETIME
from tests.support.clients.tls import https_settings, write_certificate
from tests.support.gateways.gateway import Cluster, wait_until
from tests.support.gateways.rollout_gateways import call
from tests.support.processes.servers import Nats


def test_expired_certificates_are_one_critical_problem(tmp_path: Path) -> None:
    settings = https_settings(tmp_path)[1]
    write_certificate(tmp_path, now=time.time() - LEAF_LIFETIME.total_seconds() - 60)
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        try:
            gateway = cluster.gateway(settings)

            def messages(token: str) -> str:
                client = ApiClient(ApiEndpoint(f"http://127.0.0.1:{gateway.internal_port}", token))
                return "\n".join(
                    f"{item['severity']}: {item['message']} {item['next_step']}"
                    for item in client.get("/api/v3/problems")["problems"]
                    if item["subject"]["kind"] == "hostnames" and not item["resolved_at"]
                )

            for tenant in ("acme", "globex"):
                call(gateway, "PUT", f"tenants/{tenant}", {})
                call(gateway, "PUT", f"apps/{tenant}", {"tenant": tenant})
            operator = gateway.operator_token()
            wait_until(lambda: "critical: A new certificate is needed for 2" in messages(operator))
            assert b'reason="certificate_expired",state="down"}' in gateway.internal("/metrics")[1]

            created = call(gateway, "POST", "tokens", {"name": "acme", "tenant": "acme"})
            seen = messages(created["token"])
            assert seen.startswith("critical: A new certificate is needed for acme.smart-app.test.")
            assert "The certificate expired at" in seen
            assert "globex" not in seen

            write_certificate(tmp_path)
            wait_until(lambda: not messages(operator))
        finally:
            cluster.stop()


def test_a_plain_http_app_needs_no_certificate(tmp_path: Path) -> None:
    unrelated = write_certificate(tmp_path, "other", ["other.example.org"])
    settings = https_settings(tmp_path, files=[unrelated])[1]
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        try:
            gateway = cluster.gateway(settings)
            call(gateway, "PUT", "apps/shop", {})
            cluster.host(app="shop")

            def status() -> tuple[str, str | None]:
                found = call(gateway, "GET", "apps/shop")["status"]
                return found["state"], found["reason"]

            wait_until(lambda: status()[1] == "certificate_missing", description=status)
            call(gateway, "PUT", "apps/shop?force=true", {"plain_http": True})
            wait_until(lambda: status() == ("live", None), description=status)
        finally:
            cluster.stop()
