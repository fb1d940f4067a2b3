"""Samples requests for tracing and exports their spans to a collector."""

import asyncio
import json
import logging
import random
import time
from collections import deque
from typing import TYPE_CHECKING, Any, Final

from smartgw.base.http_client import new_session
from smartgw.proxy.log_line import TARGET, Entry
from smartgw.telemetry.traces import Trace, attributes, parse_traceparent
from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.tasks import BackgroundService

if TYPE_CHECKING:
    from smartgw.settings.gateway import Settings

MAX_QUEUED_TRACES: Final = 2_048
"""Maximum requests queued for export. When the queue is full, the oldest are dropped."""
EXPORT_BATCH_SIZE: Final = 256
EXPORT_INTERVAL_SECONDS: Final = 2.0
"""Seconds between exports to the collector."""
TIMEOUT: Final = 10.0

_log = logging.getLogger(__name__)


class Tracer(BackgroundService):
    """Exports spans over OTLP/HTTP. Created only if `traces.url` is set."""

    def __init__(self, settings: "Settings") -> None:
        self._resource = {
            "service.name": "smartgw",
            "service.namespace": settings.cluster,
            "service.instance.id": settings.gateway,
        }
        self._waiting: deque[tuple[Trace, Entry]] = deque(maxlen=MAX_QUEUED_TRACES)
        self._resolver = CachingResolver()
        self.configure(settings)

    def configure(self, settings: "Settings") -> None:
        """Apply the collector's URL and the sample rate."""
        self._url = settings.traces.url or ""
        self._sample_rate = settings.traces.sample_rate
        if not self._url:
            self._waiting.clear()

    def start(self) -> None:
        """Start exporting in the background."""
        self._task = asyncio.create_task(self._run(), name="traces")

    def sample(self, traceparent: bytes | None, *, forwarded: bool) -> Trace | None:
        """Return the request's trace, or None if it is not sampled.

        A forwarded request without a `traceparent` header was not sampled by the first gateway, so
        it is not sampled here either.
        """
        parent = None if traceparent is None else parse_traceparent(traceparent)
        if parent is not None:
            trace_id, span, sampled = parent
            return Trace(trace_id, span, random.getrandbits(64)) if sampled else None
        if forwarded or random.random() >= self._sample_rate:
            return None
        return Trace(f"{random.getrandbits(128) | 1:032x}", "", random.getrandbits(64))

    def finish(self, trace: Trace, entry: Entry) -> None:
        """Queue the spans of a finished request for export."""
        self._waiting.append((trace, entry))

    async def _run(self) -> None:
        # Imported lazily, because workers need no HTTP client unless tracing is enabled.
        import aiohttp

        timeout = aiohttp.ClientTimeout(total=TIMEOUT)
        failing = False
        async with new_session(self._resolver.resolve, timeout=timeout) as session:
            while True:
                await asyncio.sleep(
                    EXPORT_INTERVAL_SECONDS
                    if failing or len(self._waiting) < EXPORT_BATCH_SIZE
                    else 0
                )
                if not self._waiting:
                    continue
                try:
                    body, headers = self._body(), {"Content-Type": "application/json"}
                    async with session.post(self._url, data=body, headers=headers) as response:
                        response.raise_for_status()
                except (aiohttp.ClientError, OSError, TimeoutError) as error:
                    if not failing:
                        _log.warning(
                            "failed to export traces to %s, dropping spans: %s",
                            self._url,
                            error or "no answer",
                        )
                    failing = True
                except Exception:  # one bad trace must not stop all later exports
                    if not failing:
                        _log.exception("unexpected error while exporting traces, dropping spans")
                    failing = True
                else:
                    failing = False

    def _body(self) -> bytes:
        offset = time.time() - time.monotonic()
        spans: list[Any] = []
        for _ in range(min(len(self._waiting), EXPORT_BATCH_SIZE)):
            trace, entry = self._waiting.popleft()
            started, duration = entry[:2]
            spans += trace.spans(started, started + duration, _span_attributes(entry), offset)
        resource = {"attributes": attributes(self._resource)}
        scope_spans = [{"scope": {"name": "smartgw"}, "spans": spans}]
        return json.dumps(
            {"resourceSpans": [{"resource": resource, "scopeSpans": scope_spans}]}
        ).encode()


def _span_attributes(entry: Entry) -> dict[str, Any]:
    """Return a request's span attributes, limited to data that the access log includes."""
    return {
        "http.request.method": entry[3].decode("latin-1"),
        "server.address": entry[4].decode("latin-1"),
        "url.path": entry[TARGET].partition(b"?")[0].decode("latin-1"),
        "http.response.status_code": entry[7],
        "smartgw.request_id": entry[10].decode("latin-1"),
        "smartgw.app": entry[11],
        "error.type": entry[13],
    }
