"""What the gateway logs when it cannot export traces, and how it verifies a collector."""

import logging
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.export import SpanExportResult

from smartgw.proxy.trace_exporter import TraceExporter, _context
from smartgw_certs.local import new_local_ca
from tests.support.processes.servers import free_port
from tests.support.services.collector import Collector

SPANS = [ReadableSpan("GET", _context(1, 1), start_time=1, end_time=2)]


@pytest.fixture
def exporter(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> Iterator[TraceExporter]:
    # The SDK does not retry if its first pause, of about a second, would exceed the timeout.
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "0.75")
    for name in ("opentelemetry", "urllib3"):
        monkeypatch.setattr(logging.getLogger(name), "handlers", [])
        monkeypatch.setattr(logging.getLogger(name), "propagate", True)
    caplog.set_level(logging.DEBUG)
    with closing(TraceExporter({})) as instance:
        yield instance


def export(exporter: TraceExporter, url: str) -> bool:
    exporter.set_url(url)
    return exporter._collector.export(SPANS) is SpanExportResult.SUCCESS


@pytest.mark.parametrize(
    ("url", "headers", "reason"),
    [
        ("http://{open}/v1/traces?key=s3cret", "authorization=s3cret", "status 401"),
        ("http://{open}/v1/traces", "authorization=s3cret%0Amore", "InvalidHeader"),
        ("http://s3cret:s3cret@{closed}/s3cret", "", "the connection failed"),
        ("http://s3cret:s3cret/s3cret@{closed}", "", "InvalidURL"),
        ("s3cret:s3cret@{closed}", "", "InvalidSchema"),
    ],
)
def test_a_failure_is_logged_once_and_without_credentials(
    exporter: TraceExporter,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    url: str,
    headers: str,
    reason: str,
) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", headers)
    with closing(Collector(authorization="other")) as collector:
        url = url.format(open=f"127.0.0.1:{collector.port}", closed=f"127.0.0.1:{free_port()}")
        for _ in range(3):
            assert not export(exporter, url)
    (message,) = [record.message for record in caplog.records if record.name.startswith("smartgw")]
    assert reason in message
    assert "s3cret" not in message
    assert not any(logging.getLogger(name).propagate for name in ("opentelemetry", "urllib3"))


class AcceptingHandler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200)
        self.end_headers()


@pytest.mark.parametrize("variable", ["OTEL_EXPORTER_OTLP_CERTIFICATE", "SSL_CERT_FILE"])
def test_a_collector_with_a_private_ca(
    variable: str,
    exporter: TraceExporter,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    tmp_path: Path,
) -> None:
    ca = new_local_ca("collectors", "localhost", time.time())
    (tmp_path / "ca.pem").write_bytes(ca.root)
    (tmp_path / "collector.pem").write_bytes(b"".join(ca.sign(["localhost"], time.time())))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "collector.pem")
    with HTTPServer(("127.0.0.1", 0), AcceptingHandler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            url = f"https://localhost:{server.server_port}"
            assert not export(exporter, f"{url}/untrusted")
            assert "the TLS handshake failed" in caplog.text
            monkeypatch.setenv(variable, str(tmp_path / "ca.pem"))
            monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "30")
            assert export(exporter, f"{url}/trusted")
        finally:
            server.shutdown()
