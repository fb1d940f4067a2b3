"""Exports the spans of finished requests with the OpenTelemetry SDK.

The SDK is large, so this module is imported only when tracing is turned on.
"""

import logging
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final
from urllib.parse import urlsplit

import requests
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.sdk.util.instrumentation import InstrumentationScope
from opentelemetry.trace import SpanContext, SpanKind, Status, StatusCode, TraceFlags

from smartgw.proxy.log_line import TARGET, Entry
from smartgw.telemetry.traces import Trace
from smartgw_certs.system_trust import TrustAdapter
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

LOG_INTERVAL_SECONDS: Final = 600.0
"""How often the same warning may be logged."""
FLUSH_TIMEOUT: Final = 1.0
"""Seconds that a stopping process waits for the collector to accept the last spans."""

_SCOPE: Final = InstrumentationScope("smartgw")
_SAMPLED: Final = TraceFlags(TraceFlags.SAMPLED)

_log = logging.getLogger(__name__)


class TraceExporter:
    """Queues spans, which one thread of the SDK sends to the collector in batches.

    The SDK's tracer is not used, because it would add work to every step of a request.

    Raises:
        ValueError: An `OTEL_BSP_*` variable is out of range.
    """

    def __init__(self, resource: Mapping[str, str]) -> None:
        handler = _LibraryLogHandler()
        for library in ("opentelemetry", "urllib3"):
            logger = logging.getLogger(library)
            logger.handlers = [handler]
            logger.propagate = False
        # `create` prefers its argument to the environment, but the environment has to win.
        self._resource = Resource.create(resource).merge(OTELResourceDetector().detect())
        self._collector = _Collector()
        self._processor = BatchSpanProcessor(self._collector)

    def set_url(self, url: str | None) -> None:
        """Send all later batches to `url`, or discard them if it is None."""
        self._collector.url = url

    def add(self, trace: Trace, entry: Entry) -> None:
        """Queue a request's server span and a client span per attempt, without blocking.

        When the queue is full, the oldest spans are dropped.
        """
        trace_id = int(trace.trace_id, 16)
        method = entry[3].decode("latin-1")
        # The request's times are monotonic.
        offset = time.time() - time.monotonic()
        started = entry[0]
        end_time = _nanoseconds(started + entry[1] + offset)
        server = _context(trace_id, trace.span_id(0))
        parent = _context(trace_id, int(trace.parent, 16), remote=True) if trace.parent else None
        self._processor.on_end(
            ReadableSpan(
                name=method,
                context=server,
                parent=parent,
                kind=SpanKind.SERVER,
                attributes=_server_attributes(entry),
                status=Status(StatusCode.ERROR if entry[7] >= 500 else StatusCode.UNSET),
                start_time=_nanoseconds(started + offset),
                end_time=end_time,
                resource=self._resource,
                instrumentation_scope=_SCOPE,
            )
        )
        # Each attempt ends when the next one starts. A rejected request has no attempts.
        times = [*(_nanoseconds(start + offset) for start, _ in trace.attempts), end_time]
        for number, (_, target) in enumerate(trace.attempts, 1):
            self._processor.on_end(
                ReadableSpan(
                    name=method,
                    context=_context(trace_id, trace.span_id(number)),
                    parent=server,
                    kind=SpanKind.CLIENT,
                    attributes={"server.address": target},
                    start_time=times[number - 1],
                    end_time=times[number],
                    resource=self._resource,
                    instrumentation_scope=_SCOPE,
                )
            )

    def close(self) -> None:
        """Export the queued spans. Blocks briefly, and not at all if the collector is failing."""
        # The SDK would wait 30 s for a collector that hangs, and takes no shorter timeout.
        thread = threading.Thread(target=self._processor.shutdown, name="traces", daemon=True)
        thread.start()
        if self._collector.url != self._collector.failing_url:
            thread.join(FLUSH_TIMEOUT)


class _Collector(SpanExporter):
    """Exports to the current `url`, so that a new URL needs no new queue or thread."""

    def __init__(self) -> None:
        self.url: str | None = None
        self.failing_url: str | None = None
        self._warn = RateLimitedLogger(LOG_INTERVAL_SECONDS, _log)
        self._session = _Session()
        self._exporter: OTLPSpanExporter | None = None
        self._exporter_url: str | None = None

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        url = self.url
        if url != self._exporter_url:
            self.shutdown()
            self._exporter = OTLPSpanExporter(url, session=self._session) if url else None
            self._exporter_url = url
            # The exporter has set `verify` to the file in OTEL_EXPORTER_OTLP_CERTIFICATE, if any.
            has_ca_file = self._session.verify is not True
            self._session.mount("https://", TrustAdapter(has_ca_file=has_ca_file))
        if url is None or self._exporter is None:
            return SpanExportResult.SUCCESS
        self._session.outcome = "the spans could not be encoded"
        result = self._exporter.export(spans)
        self.failing_url = None
        if result is SpanExportResult.FAILURE:
            self.failing_url = url
            text = f"failed to export traces to {_origin(url)}, dropping spans"
            message = f"{text}: {self._session.outcome}"
            self._warn(logging.WARNING, message, message)
        return result

    def shutdown(self) -> None:
        if self._exporter is not None:
            self._exporter.shutdown()  # type: ignore[no-untyped-call]


class _Session(requests.Session):
    """Remembers how the last request ended, in words that are safe to log.

    The messages of exceptions are not, because they quote URLs and header values.
    """

    def __init__(self) -> None:
        super().__init__()
        # Like the gateway's other clients, ignore proxy variables. This also keeps ~/.netrc and
        # REQUESTS_CA_BUNDLE from overriding the `OTEL_*` variables.
        self.trust_env = False
        self.outcome = ""

    def request(self, *args: Any, **kwargs: Any) -> requests.Response:
        try:
            response = super().request(*args, **kwargs)
        except Exception as error:
            self.outcome = _describe(error)
            raise
        self.outcome = f"the collector responded with status {response.status_code}"
        return response


class _LibraryLogHandler(logging.Handler):
    """Passes on the libraries' warnings about settings and a full queue, without tracebacks.

    Their other messages can contain credentials, and `_Collector` reports the same failures.
    """

    _SAFE_LOGGERS = ("opentelemetry.sdk.", "opentelemetry.exporter.otlp.proto.http._common")

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self._warn = RateLimitedLogger(LOG_INTERVAL_SECONDS, _log)

    def emit(self, record: logging.LogRecord) -> None:
        if record.name == "opentelemetry.util.re":
            message = (
                "ignoring a malformed header in OTEL_EXPORTER_OTLP_HEADERS or "
                "OTEL_EXPORTER_OTLP_TRACES_HEADERS: write name=value, and percent-encode the value"
            )
        elif record.name.startswith(self._SAFE_LOGGERS):
            message = f"OpenTelemetry: {record.getMessage()}"
        else:
            return
        self._warn(logging.WARNING, message, message)


def _describe(error: Exception) -> str:
    match error:
        case requests.exceptions.SSLError():
            return "the TLS handshake failed; check OTEL_EXPORTER_OTLP_CERTIFICATE"
        case requests.Timeout():
            return "the collector did not respond in time"
        case requests.ConnectionError():
            return "the connection failed"
        case requests.RequestException() | ValueError():
            return f"the URL, a header or the response is invalid ({type(error).__name__})"
        case OSError():
            return "a certificate or key file cannot be read"
    return type(error).__name__


def _origin(url: str) -> str:
    """Return a URL's scheme, host and port. Its other parts may contain credentials."""
    try:
        parts = urlsplit(url)
        # An unescaped "/" in a password would make the username look like the host.
        if parts.hostname and "@" not in parts.path + parts.query + parts.fragment:
            return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"
    except ValueError:
        pass
    return "the collector"


def _context(trace_id: int, span_id: int, *, remote: bool = False) -> SpanContext:
    return SpanContext(trace_id, span_id, is_remote=remote, trace_flags=_SAMPLED)


def _nanoseconds(seconds: float) -> int:
    return int(seconds * 1e9)


def _server_attributes(entry: Entry) -> dict[str, str | int]:
    """Return a request's span attributes, limited to data that the access log includes."""
    attributes: dict[str, str | int | None] = {
        "http.request.method": entry[3].decode("latin-1"),
        "server.address": entry[4].decode("latin-1"),
        "url.path": entry[TARGET].partition(b"?")[0].decode("latin-1"),
        "http.response.status_code": entry[7],
        "smartgw.request_id": entry[10].decode("latin-1"),
        "smartgw.app": entry[11],
        "error.type": entry[13],
    }
    return {name: value for name, value in attributes.items() if value}
