"""17.27: exporting request traces to an OpenTelemetry collector."""

import json
from pathlib import Path
from typing import Any

import pytest

from smartgw.base.telemetry.traces import parse_traceparent
from tests.support.federation import Federation
from tests.support.gateway import wait_until
from tests.support.upstreams import Upstream, serve

TRACE, PARENT = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"


@pytest.mark.parametrize(
    ("sent", "sampled"),
    [
        (f"00-{TRACE}-{PARENT}-01", True),
        (f"00-{TRACE}-{PARENT}-02", False),
        (f"cc-{TRACE}-{PARENT}-01-what-comes-later", True),
        (f"00-{TRACE}-{PARENT}-01-more", None),
        (f"ff-{TRACE}-{PARENT}-01", None),
        (f"00-{'0' * 32}-{PARENT}-01", None),
        (f"00-{TRACE}-{'0' * 16}-01", None),
        (f"00-{TRACE.upper()}-{PARENT}-01", None),
        (f"00-{TRACE}-{PARENT}-01, 00-{TRACE}-{PARENT}-01", None),
    ],
)
def test_the_clients_field(sent: str, sampled: bool | None) -> None:
    """17.27: `traceparent` is parsed according to W3C Trace Context."""
    assert parse_traceparent(sent.encode()) == (
        None if sampled is None else (TRACE, PARENT, sampled)
    )


def test_a_request_across_clusters(tmp_path: Path) -> None:
    """17.27: each gateway adds a request span and an attempt span, each a child of the previous
    span, and the host receives the last span id. Unsampled requests are forwarded unchanged.
    """
    collector = Upstream(serve)
    traces = {"url": f"{collector.address}/v1/traces", "sample_rate": 0}
    try:
        with Federation(tmp_path, ("c1", "c2"), settings={"traces": traces}) as made:
            app = made.app("c2")
            host, gateway = made.host("c2", app), made.gateways["c1"]
            sent = [f"00-{TRACE}-{PARENT}-{flags}" for flags in ("00", "01")]
            for number, value in enumerate(sent):
                answer = gateway.request(
                    made.hostname(app), f"/{number}?secret", "GET", f"Traceparent: {value}"
                )
                assert answer.status == 200
            assert gateway.request(made.hostname(app)).status == 200
            wait_until(lambda: len(collected(collector)) == 4, description="four spans")
            first, second, third = host.upstream.requests[-3:]
    finally:
        collector.close()
    assert [request.one("traceparent") for request in (first, third)] == [sent[0], ""]
    spans = {span["parentSpanId"]: span for span in collected(collector)}
    parent = PARENT
    for kind, facts in (
        (2, {"url.path": "/1", "smartgw.app": app, "http.response.status_code": "200"}),
        (3, {"server.address": "c2"}),
        (2, {"url.path": "/1", "smartgw.app": app, "http.response.status_code": "200"}),
        (3, {"server.address": host.host_id}),
    ):
        span = spans[parent]
        told = {one["key"]: next(iter(one["value"].values())) for one in span["attributes"]}
        assert (span["traceId"], span["kind"]) == (TRACE, kind)
        assert facts.items() <= told.items()
        assert int(span["startTimeUnixNano"]) <= int(span["endTimeUnixNano"])
        parent = span["spanId"]
    assert second.one("traceparent") == f"00-{TRACE}-{parent}-01"


def collected(collector: Upstream) -> list[dict[str, Any]]:
    """Return all spans that the collector has received."""
    return [
        span
        for request in collector.requests
        if request.whole
        for resource in json.loads(request.body)["resourceSpans"]
        for scope in resource["scopeSpans"]
        for span in scope["spans"]
    ]
