"""An OpenTelemetry collector that records the spans that it receives over OTLP/HTTP."""

from collections.abc import Iterable

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.common.v1.common_pb2 import KeyValue
from opentelemetry.proto.trace.v1.trace_pb2 import Span

from tests.support.apps.upstreams import Connection, Upstream


class Collector(Upstream):
    """Responds with 401 unless a request has exactly this Authorization header.

    Attributes:
        resource: The resource attributes of the latest export.
    """

    def __init__(self, authorization: str = "") -> None:
        self.authorization = authorization
        self.spans: list[Span] = []
        self.resource: dict[str, str | int] = {}
        super().__init__(self._collect)

    @property
    def url(self) -> str:
        return f"{self.address}/v1/traces"

    def _collect(self, connection: Connection) -> None:
        while True:
            request = connection.request()
            if request.header("authorization") != self.authorization:
                connection.reply(b"", "401 Unauthorized")
            elif request.raw_target != b"/v1/traces":
                connection.reply(b"", "404 Not Found")
            else:
                export = ExportTraceServiceRequest.FromString(bytes(request.body))
                for group in export.resource_spans:
                    self.resource = attributes(group.resource.attributes)
                    self.spans += [span for scope in group.scope_spans for span in scope.spans]
                connection.reply(b"")


def attributes(pairs: Iterable[KeyValue]) -> dict[str, str | int]:
    """Return string and integer attributes by name."""
    return {pair.key: pair.value.string_value or pair.value.int_value for pair in pairs}
