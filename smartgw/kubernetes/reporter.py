"""Tells the authors of objects what became of them, through statuses and Events."""

import asyncio
import logging
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from http import HTTPStatus
from typing import Final

from smartgw.kubernetes.ingress_status import IngressStatuses, address_failures
from smartgw.kubernetes.model import CONTROLLER_NAME, ApplyOutcome, Source, Translation
from smartgw.kubernetes.objects import KINDS, Fields, Manifest, Objects, Observed
from smartgw.kubernetes.status import ObjectStatuses
from smartgw.kubernetes.watch import RESOURCES, Watch
from smartgw_hosts.containers.kubernetes.client import ApiError, Client
from smartgw_hosts.containers.model import LabelProblem
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import Tasks, wait_at_most
from smartgw_hosts.tunnel.inventory import MAX_MESSAGE_LENGTH, MAX_PROBLEMS

logger = logging.getLogger(__name__)

_KINDS_WITH_STATUS: Final = (
    "GatewayClass",
    "Gateway",
    "Ingress",
    "HTTPRoute",
    "GRPCRoute",
    "BackendTLSPolicy",
)
_CONCURRENT_WRITES: Final = 8
_EVENT_PAUSE_SECONDS: Final = 0.05
_EVENT_RETRY_SECONDS: Final = 15.0
_EVENT_REPEAT_SECONDS: Final = 900.0
"""Kubernetes deletes an Event after an hour, so a lasting problem is reported again."""


@dataclass(frozen=True, slots=True)
class Report:
    """What has been applied.

    Attributes:
        objects: the input of the translation.
        addresses: the addresses of each Gateway, and of each class that has its own.
        shared_addresses: the addresses of the other classes.
    """

    objects: Objects
    translation: Translation
    outcome: ApplyOutcome
    addresses: Mapping[Source, tuple[str, ...]]
    shared_addresses: tuple[str, ...]

    def manifest(self, source: Source) -> Manifest | None:
        """Return the version of an object that was translated."""
        table = getattr(self.objects, KINDS[source.kind].attribute)
        manifest: Manifest | None = table.get((source.namespace, source.name))
        return manifest

    def warnings(self) -> Iterator[tuple[Source, str, str]]:
        """Yield the object, reason and message of each Event."""
        for verdict in self.translation.verdicts:
            # The other kinds have conditions, which say the same.
            if not verdict.ok and (verdict.source.kind == "Ingress" or verdict.type == "Warning"):
                yield verdict.source, verdict.reason, verdict.message
        for source, verdict in self.outcome.failures.items():
            yield source, verdict.reason, verdict.message
        for source, message in self.outcome.service_errors.items():
            yield source, "NoService", message
        for verdict in address_failures(self.translation, self.outcome):
            yield verdict.source, verdict.reason, verdict.message


def rejections(translation: Translation, outcome: ApplyOutcome) -> list[LabelProblem]:
    """Return the objects that are rejected in whole or in part, for `smartgw status`."""
    verdicts = (
        verdict
        for verdict in translation.verdicts
        if (verdict.type, verdict.ok) in (("Accepted", False), ("PartiallyInvalid", True))
    )
    found = {
        (str(verdict.source), verdict.message[:MAX_MESSAGE_LENGTH])
        for verdict in (*verdicts, *outcome.failures.values())
    }
    return [LabelProblem(*item) for item in sorted(found)[:MAX_PROBLEMS]]


class Reporter:
    """Writes in the background, so that a thousand status updates delay no change of a route."""

    def __init__(self, client: Client, watch: Watch) -> None:
        self._client = client
        self._watch = watch
        self._report: Report | None = None
        self._statuses_due = asyncio.Event()
        self._events_due = asyncio.Event()
        self._written: dict[str, str] = {}
        self._log = RateLimitedLogger(60, logger)

    def publish(self, report: Report) -> None:
        """Bring all statuses and Events in line with `report`, and retry any failed writes."""
        if report != self._report:
            self._report = report
            self._events_due.set()
        self._statuses_due.set()

    def start(self, tasks: Tasks) -> None:
        tasks.when(self._statuses_due, self._write_statuses, name="Kubernetes statuses")
        tasks.supervise(self._record_events, name="Kubernetes events")

    async def _write_statuses(self) -> None:
        assert self._report is not None
        updates = self._updates(self._report)
        async with asyncio.TaskGroup() as tasks:
            for _ in range(_CONCURRENT_WRITES):
                tasks.create_task(self._write_each(updates))

    def _updates(self, report: Report) -> Iterator[tuple[Observed, Fields]]:
        """Yield the objects whose status must change, until `report` is out of date."""
        gateway_api = ObjectStatuses(
            report.translation,
            report.outcome,
            addresses=report.addresses,
            now=datetime.now(UTC),
            controller_name=CONTROLLER_NAME,
        )
        ingresses = IngressStatuses(
            report.translation, report.outcome, report.shared_addresses, report.addresses
        )
        candidates = [
            item for kind in _KINDS_WITH_STATUS for item in self._watch.observed(kind).values()
        ]
        # Skip the versions that we have already replaced, although the mirror still has them.
        self._written = {
            item.manifest.uid: item.version
            for item in candidates
            if self._written.get(item.manifest.uid) == item.version
        }
        for item in candidates:
            if self._report is not report:
                return
            source = item.manifest.source
            if item.manifest.uid in self._written or report.manifest(source) != item.manifest:
                continue
            try:
                status = (ingresses if source.kind == "Ingress" else gateway_api).of(item)
            except Exception as error:
                # Other controllers also write statuses, and one of them must not block the rest.
                text = f"cannot compute the status of {source}"
                self._log(logging.ERROR, "status", text, error=error)
                continue
            if status is not None:
                yield item, status

    async def _write_each(self, updates: Iterator[tuple[Observed, Fields]]) -> None:
        for item, status in updates:
            source = item.manifest.source
            path = RESOURCES[source.kind].path(source.namespace, source.name)
            patch = {"metadata": {"resourceVersion": item.version}, "status": status}
            try:
                await self._client.patch(f"{path}/status", patch)
            except ApiError as error:
                # After a conflict, the newer version arrives through the watch.
                if error.status not in (HTTPStatus.CONFLICT, HTTPStatus.NOT_FOUND):
                    text = f"cannot write the status of {source}: {error}"
                    self._log(logging.WARNING, f"status {error.status}", text)
                    continue
            self._written[item.manifest.uid] = item.version

    async def _record_events(self) -> None:
        due: dict[tuple[Source, str, str], float] = {}
        while True:
            await wait_at_most(self._events_due, _EVENT_RETRY_SECONDS)
            self._events_due.clear()
            report = self._report
            if report is None:
                continue
            due = {warning: due.get(warning, 0.0) for warning in report.warnings()}
            for warning, due_at in due.items():
                if due_at <= time.monotonic():
                    is_recorded = await self._record(report, *warning, is_new=not due_at)
                    delay = _EVENT_REPEAT_SECONDS if is_recorded else _EVENT_RETRY_SECONDS
                    due[warning] = time.monotonic() + delay
                    await asyncio.sleep(_EVENT_PAUSE_SECONDS)

    async def _record(
        self, report: Report, source: Source, reason: str, message: str, *, is_new: bool
    ) -> bool:
        manifest = report.manifest(source)
        if manifest is None:
            return True
        if is_new and source not in report.outcome.failures:  # The applier logs those.
            logger.warning("%s: %s: %r", source, reason, message)
        metadata = {"name": source.name, "uid": manifest.uid}
        if source.namespace:
            metadata["namespace"] = source.namespace
        try:
            await self._client.warn(
                RESOURCES[source.kind], metadata, reason=reason, message=message
            )
        except ApiError as error:
            text = f"cannot record an Event for {source}: {error}"
            self._log(logging.WARNING, f"event {error.status}", text)
            return False
        return True
