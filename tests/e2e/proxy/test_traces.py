"""Exporting request traces to an OpenTelemetry collector."""

import signal
from contextlib import closing
from pathlib import Path

import pytest
from opentelemetry.proto.trace.v1.trace_pb2 import Span

from smartgw.telemetry.traces import parse_traceparent
from tests.support.apps.upstreams import Upstream, per_request
from tests.support.clients.raw_http import Downstream
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import Gateway, wait_until
from tests.support.gateways.generations import exit_code
from tests.support.machines.installation import InstalledMachine
from tests.support.services.collector import Collector, attributes

pytestmark = pytest.mark.smoke

TRACE_ID, PARENT_SPAN_ID = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
SAMPLED = f"Traceparent: 00-{TRACE_ID}-{PARENT_SPAN_ID}-01"


@pytest.fixture(autouse=True)
def export_promptly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "20")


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
    collector = Collector()
    traces = {"url": collector.url, "sample_rate": 0}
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
            wait_until(lambda: len(collector.spans) == 4, description="four spans")
            first, second, third = host.upstream.requests[-3:]
    finally:
        collector.close()
    assert [request.header("traceparent") for request in (first, third)] == [sent[0], ""]
    spans = {span.parent_span_id.hex(): span for span in collector.spans}
    parent = PARENT_SPAN_ID
    for kind, expected in (
        (
            Span.SPAN_KIND_SERVER,
            {"url.path": "/1", "smartgw.app": app, "http.response.status_code": 200},
        ),
        (Span.SPAN_KIND_CLIENT, {"server.address": "c2"}),
        (
            Span.SPAN_KIND_SERVER,
            {"url.path": "/1", "smartgw.app": app, "http.response.status_code": 200},
        ),
        (Span.SPAN_KIND_CLIENT, {"server.address": host.host_id}),
    ):
        span = spans[parent]
        assert (span.trace_id.hex(), span.kind) == (TRACE_ID, kind)
        assert expected.items() <= attributes(span.attributes).items()
        assert 0 < span.start_time_unix_nano <= span.end_time_unix_nano
        parent = span.span_id.hex()
    assert second.header("traceparent") == f"00-{TRACE_ID}-{parent}-01"


@pytest.mark.extended
def test_the_environment_configures_the_workers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The variables alone turn tracing on, and a stopping gateway exports its last spans."""
    with closing(Collector(authorization="Bearer s3cret")) as collector:
        for name, value in {
            "OTEL_EXPORTER_OTLP_ENDPOINT": collector.address,
            "OTEL_EXPORTER_OTLP_HEADERS": "Authorization=Bearer%20s3cret,malformed:s3cret",
            "OTEL_SERVICE_NAME": "edge",
            "OTEL_RESOURCE_ATTRIBUTES": "deployment.environment.name=staging",
            "OTEL_TRACES_SAMPLER": "always_on",
            "OTEL_BSP_SCHEDULE_DELAY": "3600000",
        }.items():
            monkeypatch.setenv(name, value)
        settings = {"processes": {"workers": 2, "shutdown_delay": 0}}
        with Federation(tmp_path, ("c1",), settings=settings) as federation:
            gateway = federation.gateways["c1"]
            send_traced_request(gateway)
            gateway.signal(signal.SIGTERM)
            assert exit_code(gateway) == 0
            log = gateway.log()
    # The request reached no host, so it has only a server span.
    assert [span.kind for span in collector.spans] == [Span.SPAN_KIND_SERVER]
    assert (
        collector.resource.items()
        >= {
            "service.name": "edge",
            "service.namespace": "c1",
            "deployment.environment.name": "staging",
        }.items()
    )
    assert "ignoring OTEL_TRACES_SAMPLER: set traces.sample_rate instead" in log
    assert "ignoring a malformed header" in log
    assert "s3cret" not in log


@pytest.mark.extended
def test_the_supervisor_passes_the_environment_on(tmp_path: Path) -> None:
    with closing(Collector(authorization="s3cret")) as collector:
        env = {
            "OTEL_EXPORTER_OTLP_ENDPOINT": collector.address,
            "OTEL_EXPORTER_OTLP_HEADERS": "authorization=s3cret",
        }
        with InstalledMachine(tmp_path, env=env) as machine:
            machine.init()
            with Downstream(("127.0.0.1", machine.ports.http)) as client:
                client.send(
                    f"GET / HTTP/1.1\r\nHost: unknown.example\r\n{SAMPLED}\r\n\r\n".encode()
                )
                client.read_response()
            wait_until(lambda: collector.spans, description="a span")


@pytest.mark.extended
def test_a_collector_that_hangs_delays_no_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Requests finish and the gateway stops while the first export is still waiting."""
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "3600")
    monkeypatch.setenv("OTEL_BSP_MAX_QUEUE_SIZE", "4")
    monkeypatch.setenv("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "4")
    hanging = per_request(lambda connection, _: connection.wait_closed(3600))
    with closing(Upstream(hanging)) as collector:
        settings = {"traces": {"url": collector.address}, "processes": {"shutdown_delay": 0}}
        with Federation(tmp_path, ("c1",), settings=settings) as federation:
            gateway = federation.gateways["c1"]
            send_traced_request(gateway)
            wait_until(lambda: collector.accepted, description="the first export")
            for _ in range(30):
                send_traced_request(gateway)
            gateway.signal(signal.SIGTERM)
            assert exit_code(gateway) == 0
            assert gateway.log().count("Queue full") == 1
    assert collector.accepted == 1


@pytest.mark.extended
def test_the_url_changes_at_runtime(tmp_path: Path) -> None:
    """Tracing can be turned on, moved and turned off repeatedly without new threads."""
    with (
        closing(Collector()) as first,
        closing(Collector()) as second,
        Federation(tmp_path, ("c1",)) as federation,
    ):
        gateway = federation.gateways["c1"]

        def export_to(collector: Collector) -> None:
            before = len(collector.spans)
            gateway.change_settings({"traces": {"url": collector.url}})
            send_traced_request(gateway)
            wait_until(lambda: len(collector.spans) > before, description="a span")

        def threads() -> int:
            return len(list(Path(f"/proc/{gateway.worker_pid}/task").iterdir()))

        export_to(first)
        initial_threads = threads()
        for _ in range(4):
            export_to(second)
            gateway.change_settings({"traces": {"url": None}})
            send_traced_request(gateway)
            export_to(first)
        # The default executor may add a thread or two.
        assert threads() < initial_threads + 4
    assert (len(first.spans), len(second.spans)) == (5, 4)


def send_traced_request(gateway: Gateway) -> None:
    assert gateway.request("unknown.example", "/", "GET", SAMPLED).status == 404
