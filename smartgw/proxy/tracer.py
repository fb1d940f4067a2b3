"""Samples requests for tracing, and passes the finished ones to the exporter."""

import asyncio
import logging
import os
import random
from collections import deque
from typing import Final

from smartgw.proxy.log_line import Entry
from smartgw.proxy.trace_environment import ignored_variables
from smartgw.telemetry.traces import Trace, parse_traceparent
from smartgw_hosts.tasks import Tasks
lazy from smartgw.proxy.trace_exporter import TraceExporter
lazy from smartgw.settings.gateway import Settings

MAX_EARLY_TRACES: Final = 512
"""Maximum requests that are kept while the exporter loads. The oldest are dropped."""

_log = logging.getLogger(__name__)


class Tracer:
    """Traces a sample of the requests. Created when tracing is first turned on."""

    def __init__(self, settings: Settings) -> None:
        self._resource = {
            "service.name": "smartgw",
            "service.namespace": settings.cluster,
            "service.instance.id": settings.gateway,
        }
        self._url: str | None = None
        self._sample_rate = 0.0
        self._exporter: TraceExporter | None = None
        self._early: deque[tuple[Trace, Entry]] = deque(maxlen=MAX_EARLY_TRACES)
        self._loading = Tasks().once(self._load(), name="trace exporter")

    def configure(self, url: str | None, sample_rate: float) -> None:
        """Apply the collector's URL, which is None while tracing is off, and the sample rate."""
        self._url = url
        self._sample_rate = sample_rate
        if self._exporter is not None:
            self._exporter.set_url(url)

    async def stop(self) -> None:
        """Export the remaining spans, if the collector accepts them promptly."""
        await self._loading
        if self._exporter is not None:
            await asyncio.to_thread(self._exporter.close)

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
        if self._exporter is None:
            self._early.append((trace, entry))
        else:
            self._exporter.add(trace, entry)

    async def _load(self) -> None:
        for warning in ignored_variables(os.environ):
            _log.warning("%s", warning)
        try:
            # Importing the SDK takes too long to do on the event loop.
            exporter = await asyncio.to_thread(self._create_exporter)
        except Exception as error:  # tracing must not keep the gateway from serving
            _log.error("cannot export traces, because OpenTelemetry failed to start: %s", error)
            return
        exporter.set_url(self._url)
        self._exporter = exporter
        while self._early:
            exporter.add(*self._early.popleft())

    def _create_exporter(self) -> TraceExporter:
        return TraceExporter(self._resource)
