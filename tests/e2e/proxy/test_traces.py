"""Exporting request traces to an OpenTelemetry collector."""

import json
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from smartgw.telemetry.traces import parse_traceparent
from tests.support.federation import Federation
from tests.support.gateway import wait_until
from tests.support.upstreams import Upstream, serve

pytestmark = pytest.mark.smoke

TRACE_ID, PARENT_SPAN_ID = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"


@pytest.mark.parametrize(
    ("sent", "sampled"),
    [
        (f"00-{TRACE_ID}-{PARENT_SPAN_ID}-01", True),
        (f"00-{TRACE_ID}-{PARENT_SPAN_ID}-02", False),
        (f"cc-{TRACE_ID}-{PARENT_SPAN_ID}-01-what-comes-later", True),
        (f"00-{TRACE_ID}-{PARENT_SPAN_ID}-01-more", None),
        (f"ff-{TRACE_ID}-{PARENT_SPAN_ID}-01", None),
        (f"00-{'0' * 32}-{PARENT_SPAN_ID}-01", None),
        (f"00-{TRACE_ID}-{'0' * 16}-01", None),
        (f"00-{TRACE_ID.upper()}-{PARENT_SPAN_ID}-01", None),
        (f"00-{TRACE_ID}-{PARENT_SPAN_ID}-01, 00-{TRACE_ID}-{PARENT_SPAN_ID}-01", None),
    ],
)
def test_traceparent_parsing(sent: str, sampled: bool | None) -> None:
    """`traceparent` is parsed according to W3C Trace Context."""
    assert parse_traceparent(sent.encode()) == (
        None if sampled is None else (TRACE_ID, PARENT_SPAN_ID, sampled)
    )


def test_trace_spans_two_clusters(tmp_path: Path) -> None:
    """Each gateway adds a request span and an attempt span, each a child of the previous
    span, and the host receives the last span id. Unsampled requests are forwarded unchanged.
    """
    collector = Upstream(serve)
    traces = {"url": f"{collector.address}/v1/traces", "sample_rate": 0}
    try:
        with Federation(tmp_path, ("c1", "c2"), settings={"traces": traces}) as federation:
            app = federation.app("c2")
            host, gateway = federation.host("c2", app), federation.gateways["c1"]
            sent = [f"00-{TRACE_ID}-{PARENT_SPAN_ID}-{flags}" for flags in ("00", "01")]
            for number, value in enumerate(sent):
                answer = gateway.request(
                    federation.hostname(app), f"/{number}?secret", "GET", f"Traceparent: {value}"
                )
                assert answer.status == 200
            assert gateway.request(federation.hostname(app)).status == 200
            wait_until(lambda: len(collected_spans(collector)) == 4, description="four spans")
            first, second, third = host.upstream.requests[-3:]
    finally:
        collector.close()
    assert [request.header("traceparent") for request in (first, third)] == [sent[0], ""]
    spans = {span["parentSpanId"]: span for span in collected_spans(collector)}
    parent = PARENT_SPAN_ID
    for kind, expected in (
        (2, {"url.path": "/1", "smartgw.app": app, "http.response.status_code": "200"}),
        (3, {"server.address": "c2"}),
        (2, {"url.path": "/1", "smartgw.app": app, "http.response.status_code": "200"}),
        (3, {"server.address": host.host_id}),
    ):
        span = spans[parent]
        attributes = {
            attribute["key"]: next(iter(attribute["value"].values()))
            for attribute in span["attributes"]
        }
        assert (span["traceId"], span["kind"]) == (TRACE_ID, kind)
        assert expected.items() <= attributes.items()
        assert int(span["startTimeUnixNano"]) <= int(span["endTimeUnixNano"])
        parent = span["spanId"]
    assert second.header("traceparent") == f"00-{TRACE_ID}-{parent}-01"


def test_a_request_that_reaches_no_host_has_only_a_server_span(tmp_path: Path) -> None:
    """Responses from the gateway itself are traced, and later exports still happen."""
    with closing(Upstream(serve)) as collector:
        traces = {"url": f"{collector.address}/v1/traces", "sample_rate": 0}
        with Federation(tmp_path, ("c1",), settings={"traces": traces}) as federation:
            gateway = federation.gateways["c1"]
            header = f"Traceparent: 00-{TRACE_ID}-{PARENT_SPAN_ID}-01"
            assert gateway.request("unknown.example", "/", "GET", header).status == 404
            wait_until(lambda: len(collected_spans(collector)) == 1, description="the first span")
            assert gateway.request("unknown.example", "/", "GET", header).status == 404
            wait_until(lambda: len(collected_spans(collector)) == 2, description="the second span")
    assert [span["kind"] for span in collected_spans(collector)] == [2, 2]


def collected_spans(collector: Upstream) -> list[dict[str, Any]]:
    """Return all spans that the collector has received."""
    return [
        span
        for request in collector.requests
        if request.complete
        for resource in json.loads(request.body)["resourceSpans"]
        for scope in resource["scopeSpans"]
        for span in scope["spans"]
    ]
