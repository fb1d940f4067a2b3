"""Scrapes a gateway that is set up to report every metric."""

import json
import re
from dataclasses import dataclass
from functools import cache, partial

from tests.support.apps.upstreams import per_request
from tests.support.gateways.budget_gateway import CHAT, model
from tests.support.gateways.gateway import (
    BASE_DOMAIN,
    Cluster,
    Config,
    Gateway,
    seed_file,
    wait_until,
)
from tests.support.processes.servers import Nats


@dataclass(frozen=True, slots=True)
class ScrapedMetric:
    """A metric as it appears in a scrape."""

    name: str
    kind: str
    help: str
    labels: frozenset[str]


@cache
def scrape() -> str:
    """Return `/metrics` followed by `/metrics/apps`.

    The scraped gateway has two workers, uses shared state, serves DNS zones and orders
    certificates.
    """
    nats = Nats(jetstream=True).start()
    cluster = Cluster(nats=nats)
    settings: Config = {
        "processes": {"workers": 2},
        "certs": {"redirect": False},
        "dns": {"listen": ["127.0.0.1:0"], "resolvers": ["127.0.0.1:53"]},
        "listen": {"https": ["127.0.0.1:0"]},
        "acme": {"directories": ["local"]},
        "encryption": {"key_file": str(seed_file(nats.folder / "vault.seed", "vault"))},
    }
    try:
        gateway = cluster.gateway(settings)
        # One metric needs a certificate, and the first is ordered shortly after startup.
        wait_until(lambda: b"_certificate_expiry_seconds " in gateway.internal("/metrics")[1])
        text = gateway.internal("/metrics")[1].decode()
        gateway.internal("/metrics/apps")
        # App metrics are collected only after the first scrape. A request to an app
        # without a host produces an error sample.
        gateway.internal("/api/v3/apps/idle", "PUT", {})
        wait_until(lambda: gateway.request(f"idle.{BASE_DOMAIN}").status == 503)
        wait_until(lambda: b'reason="' in gateway.internal("/metrics/apps")[1])
        _call_a_model(cluster, gateway)
        _call_a_route(cluster, gateway)
        text += gateway.internal("/metrics/apps")[1].decode()
    finally:
        cluster.stop()
        nats.stop()
    return text


def exposition() -> tuple[ScrapedMetric, ...]:
    """Return every metric in scrape order."""
    text = scrape()
    found = []
    for name, help_text in re.findall(r"^# HELP (\S+) (.*)$", text, re.MULTILINE):
        kind = re.search(rf"^# TYPE {name} (\w+)$", text, re.MULTILINE)
        assert kind is not None
        samples = re.findall(rf"^{name}(?:_bucket)?{{(.*)}} ", text, re.MULTILINE)
        labels = frozenset(re.findall(r'(\w+)="', ",".join(samples))) - {"le"}
        found.append(ScrapedMetric(name, kind[1], help_text, labels))
    return tuple(found)


def _call_a_model(cluster: Cluster, gateway: Gateway) -> None:
    """Make a successful and a failed model call, so that the model metrics have all labels."""
    host = cluster.host(per_request(model))
    record = {"protocol": "llm", "plain_http": True}
    status, body = gateway.internal(f"/api/v3/apps/{host.app}?wait=30", "PUT", record)
    assert status in (200, 201), body
    call = {"model": "m", "messages": [{"role": "user", "content": "hi"}], "stream": True}
    answer = gateway.request(host.hostname, CHAT, "POST", body=json.dumps(call).encode())
    assert answer.status == 200, answer.body
    gateway.request(host.hostname, "/v1/rerank", "POST", body=b"{}")
    for sample in (b"gen_ai_server_time_per_output_token_seconds_count", b"error_type="):
        wait_until(partial(_has_app_metric, gateway, sample))


def _call_a_route(cluster: Cluster, gateway: Gateway) -> None:
    """Send a request through a route, so that the upstream metric has its labels."""
    host = cluster.host()
    rules = {"routes": [{"name": "all"}]}
    for path, record in ((host.app, {"plain_http": True}), (f"{host.app}/rules", rules)):
        status, body = gateway.internal(f"/api/v3/apps/{path}?wait=30", "PUT", record)
        assert status in (200, 201), body
    gateway.request(host.hostname)
    wait_until(partial(_has_app_metric, gateway, b"smartgw_upstream_requests_total{"))


def _has_app_metric(gateway: Gateway, text: bytes) -> bool:
    return text in gateway.internal("/metrics/apps")[1]
