"""Follows the monitoring guide with a real Prometheus."""

import json
import os
import shlex
from dataclasses import replace

import pytest

from smartgw.machine.supervisor.processes import MAX_LOG_BYTES
from tests.support.gateways.gateway import wait_until
from tests.support.guides.reader import MARKS, Command, Guide, Operator, follow
from tests.support.paths import REPO

pytestmark = [*MARKS, pytest.mark.needs("prometheus", "promtool")]

PRIVATE_ADDRESS = "10.0.0.11"
SHOP = "shop.apps.example.com"
COLLECTOR = """
from aiohttp import web
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

async def export(request):
    for group in ExportTraceServiceRequest.FromString(await request.read()).resource_spans:
        values = [attribute.value.string_value for attribute in group.resource.attributes]
        print(values, [span.trace_id.hex() for span in group.scope_spans[0].spans])
    return web.Response()

app = web.Application()
app.router.add_post("/v1/traces", export)
web.run_app(app, host="127.0.0.1", port=4318)
"""


def test_metrics_alerts_logs_and_traces(operator: Operator) -> None:
    operator.install()
    operator.connect_app("shop", "shop-1")
    with follow("operations/monitoring.md") as guide:
        scrape(operator, guide)
        check_that_the_api_stays_protected(operator)
        fire_an_alert(operator, guide)
        log_requests(operator, guide)
        export_a_trace(operator, guide)


def query(expression: str) -> Command:
    line = f"promtool query instant http://127.0.0.1:9090 {shlex.quote(expression)}"
    return Command(line, "monitor")


def scrape(operator: Operator, guide: Guide) -> None:
    address = operator["gw-1"].address
    edit = guide.next("internal =")
    operator.run(replace(edit, line=edit.line.replace(PRIVATE_ADDRESS, address)))
    for fragment in ("smartgw upgrade", "tokens create", "mkdir", "echo"):
        operator.run(guide.next(fragment))
    settings = "monitoring/prometheus.yml"
    operator.save("monitor", settings, guide.file(settings).replace(PRIVATE_ADDRESS, address))
    rules = "infra/prometheus/rules.yml"
    assert f"`{rules}`" in guide.text
    operator.save("monitor", "monitoring/rules.yml", (REPO / rules).read_text())

    assert "3 rules found" in operator.run(guide.next("promtool check"))
    operator.start(guide.next("--config.file")).wait_for("Server is ready")
    up = guide.next("9090 up")
    for job in ("smartgw", "smartgw-apps"):
        operator.repeat(up, f'{{cluster="east", instance="{address}:9080", job="{job}"}} => 1')
    operator.wait_until_served({SHOP: "shop-1"})
    operator.repeat(query("smartgw_app_requests_total > 0"), 'app="shop"')


def check_that_the_api_stays_protected(operator: Operator) -> None:
    curl = f"curl -s -o /dev/null -w %{{http_code}} http://{operator['gw-1'].address}:9080"
    for arguments, status in {
        "/metrics/apps": "401",
        "/api/v3/apps": "401",
        "/api/v3/apps/shop -X DELETE --oauth2-bearer TOKEN": "403",
        "/metrics -H 'Host: gw-1.example.com'": "403",
    }.items():
        assert operator.type("monitor", curl + arguments) == status, arguments


def fire_an_alert(operator: Operator, guide: Guide) -> None:
    operator.stop_app("shop-1")
    operator.repeat(query("ALERTS"), 'id="app_down"')
    assert "SmartGatewayCritical" in operator.repeat(guide.next("firing"), "app_down")
    operator.start_app("shop-1")
    operator.wait_until_served({SHOP: "shop-1"})


def log_requests(operator: Operator, guide: Guide) -> None:
    for fragment in ("access =", "smartgw upgrade", "curl"):
        operator.run(guide.next(fragment))
    line = operator.repeat(guide.next("grep"), SHOP).splitlines()[-1]
    example = next(text for text in guide.text.splitlines() if text.startswith('{"method"'))
    assert json.loads(example).items() <= json.loads(line).items()

    log = operator["gw-1"].disk / "smartgw/logs/access.log"
    os.truncate(log, MAX_LOG_BYTES + 1)
    wait_until(lambda: log.stat().st_size < MAX_LOG_BYTES)
    assert SHOP in log.with_suffix(".log.1").read_text()
    wait_until(lambda: operator.get(SHOP) == "shop-1" and SHOP in log.read_text())


def export_a_trace(operator: Operator, guide: Guide) -> None:
    collector = operator["gw-1"].start("python -", COLLECTOR)
    collector.wait_for("Running on")
    for fragment in ("config set traces.url", "traceparent"):
        operator.run(guide.next(fragment))
    assert "smartgw" in collector.wait_for("4bf92f3577b34da6a3ce929d0e0e4736")
