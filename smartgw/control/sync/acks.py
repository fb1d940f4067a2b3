"""Uses gateway reports to determine which gateways applied or rejected a change."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import count
from typing import Final

from smartgw.base.permissions import Permissions
from smartgw.control.health.heartbeat import GatewayReport, ReportedRefusal
from smartgw.control.health.heartbeat_service import Heartbeat
from smartgw.control.sync.applier import ChangeApplier
from smartgw.state.buckets import BucketKind
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangeRefused, Intent
from smartgw.state.kinds import describe_key, kind_at, kind_of, readable_formats
from smartgw.state.problems import BUCKET_LOST
from smartgw.state.store import JetStreamStore

type Reports = Iterable[tuple[GatewayReport, bool]]
"""The last report of each gateway that shares the state, and whether it is up to date."""
_PROBLEM_DELAY_SECONDS: Final = 5.0
"""How much later than its cause a problem may seem to begin, by another machine's clock."""


@dataclass(slots=True)
class AckResults:
    """Each gateway's result for one generation. Gateways are named `cluster/gateway`.

    Attributes:
        final: No more results are expected, because any silent gateways stopped reporting long ago.
    """

    acked: list[str] = field(default_factory=list)
    refused: dict[str, ReportedRefusal] = field(default_factory=dict)
    silent: list[str] = field(default_factory=list)
    final: bool = True

    def for_tenant(self, own: Collection[str], others: Collection[str]) -> AckResults:
        """Return the results, redacted for a tenant.

        The platform's gateways are numbered instead of named. Rejection details are removed,
        because they name apps.

        Args:
            own: The tenant's remote gateways, which keep their names.
            others: The remote gateways of other tenants, which are omitted.
        """
        numbers = count(1)
        display_names = {
            name: name if name in own else f"platform/{next(numbers)}"
            for name in (*self.acked, *self.refused, *self.silent)
            if name not in others
        }
        return AckResults(
            [display_names[name] for name in self.acked if name in display_names],
            {
                display_names[name]: refusal.model_copy(update={"detail": ""})
                for name, refusal in self.refused.items()
                if name in display_names
            },
            [display_names[name] for name in self.silent if name in display_names],
        )

    def as_json(self) -> dict[str, object]:
        """Return the results as JSON values."""
        refused = [
            {"gateway": name, "reason": refusal.reason, "detail": refusal.detail}
            for name, refusal in self.refused.items()
        ]
        return {"acked": self.acked, "refused": refused, "silent": self.silent}


def collect_acks(generation: int, reports: Reports, earlier: Collection[int] = ()) -> AckResults:
    """Return the results so far.

    A rejection of any of the `earlier` generations also counts.
    """
    results = AckResults()
    for report, current in sorted(reports, key=lambda pair: pair[0].name):
        state = report.state
        if state is None or state.answered < generation:
            results.silent.append(report.name)
            results.final = results.final and not current
        elif (refusal := state.refusal(generation, *earlier)) is not None:
            results.refused[report.name] = refusal
        else:
            results.acked.append(report.name)
    return results


def check_readable(
    state: ConfigState, change: StateChange, reports: Reports, permissions: Permissions
) -> None:
    """Raise ChangeRefused if a running gateway is too old to read a record in the change.

    A record that the gateway already cannot read may still change, so that a key can always be
    revoked. A tenant may operate a remote gateway, so its report blocks only tenants' writes.
    """
    needed: dict[tuple[str, range, tuple[str, ...]], str] = {}
    for key, record in change.items():
        if record is not None:
            version_of = kind_at(key).version_of
            stored = state.record(key)
            # A gateway that does not know the kind counts as reading up to version 0.
            outdated = range(0 if stored is None else version_of(stored), version_of(record))
            needed.setdefault((kind_of(key), outdated, state.tenants_of(record)), key)
    reporting = [report for report, current in reports if current] if needed else []
    if permissions.can_access(None):
        reporting = [report for report in reporting if not report.tenants]
    for (kind, outdated, tenants), key in needed.items():
        # A remote gateway can block only its own tenants' writes.
        recipients = (
            candidate
            for candidate in reporting
            if not candidate.tenants or {*candidate.tenants} & {*tenants}
        )
        too_old = [
            candidate for candidate in recipients if candidate.reads.get(kind, 0) in outdated
        ]
        older = sorted(
            {
                candidate.name if _may_name(permissions, candidate) else "a gateway"
                for candidate in too_old
            }
        )
        if older:
            raise ChangeRefused(
                "gateway_too_old",
                f"{', '.join(older[:10])} runs a version that is too old to read "
                f"{describe_key(key)}; upgrade or stop it first",
                {"gateways": older},
            )


def check_not_lost(state: ConfigState, change: StateChange, reports: Reports, bucket: str) -> None:
    """Raise ChangeRefused for a write to a bucket that lacks another gateway's changes.

    A gateway that never had those changes cannot notice their loss. Its writes would build on
    outdated records, and conflict with the copies that the other gateways serve.
    """
    if not any(map(BucketKind.STATE.is_data, change)):
        return
    # Other gateways report the loss until they have read the restored bucket.
    repaired_until = state.restored_at + _PROBLEM_DELAY_SECONDS
    for report, is_current in reports:
        # A tenant may run a remote gateway, so its report must not block writes. A live gateway
        # has found an intact replica.
        if not is_current or report.tenants or report.mode == "live":
            continue
        for problem in report.problems:
            is_loss = problem.id == BUCKET_LOST.id and problem.name == bucket
            if is_loss and problem.ended is None and problem.since > repaired_until:
                raise ChangeRefused(
                    "bucket_lost",
                    "the shared state has lost changes, and a write now would conflict with the "
                    "copies that other gateways still serve; an operator must run smartgw backup "
                    "restore first",
                )


def _may_name(permissions: Permissions, report: GatewayReport) -> bool:
    """Return whether a caller may see a gateway's name. Tenants see only their own gateways."""
    return all(map(permissions.can_access, report.tenants or (None,)))


class AckTracker:
    """Reports the changes that this gateway applied, and waits for other gateways' results.

    Attributes:
        registered: Returns the gateways that the shared state lists, whether they report or not:
            the machines as `cluster/gateway`, and the remote gateways by ID, with their tenants.
    """

    def __init__(
        self,
        heartbeat: Heartbeat,
        applier: ChangeApplier,
        store: JetStreamStore | None,
        bucket: str,
    ) -> None:
        self.registered: Callable[[], Mapping[str, Collection[str]]] = dict
        self._applier = applier
        self._store = store
        self._bucket = bucket
        self._heartbeat = heartbeat
        self._awaited: list[int] = []
        self._reported = asyncio.Event()
        heartbeat.reporters.append(self._report)
        heartbeat.on_report.append(self._on_report)
        applier.on_report = heartbeat.report_now

    async def wait(
        self,
        generation: int,
        seconds: float,
        earlier: Collection[int] = (),
        tenants: Collection[str | None] = (),
    ) -> AckResults:
        """Wait up to `seconds` for all gateways to apply or reject a generation.

        Args:
            earlier: See `collect_acks`.
            tenants: The tenants whose records the change affects, if known. Remote gateways of
                other tenants are not awaited.
        """

        def current_results() -> AckResults:
            affected = (
                pair for pair in self._heartbeat.state_peers() if pair[0].receives_tenants(tenants)
            )
            return collect_acks(generation, affected, earlier)

        requested = generation <= max(self._awaited, default=0)
        self._awaited.append(generation)
        try:
            if not requested:
                self._applier.expedite(generation)
                self._heartbeat.report_now()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    while not current_results().final:
                        await self._reported.wait()
        finally:
            self._awaited.remove(generation)
        return current_results()

    def lagging(
        self, results: AckResults, tenants: Collection[str | None]
    ) -> dict[str, Collection[str]]:
        """Return the other gateways that lack a change, with the tenants of the remote ones.

        Unlike `results`, this includes the gateways that have stopped, or have long been silent.
        """
        reports = {report.name: report for report, _ in self._heartbeat.state_peers()}
        lagging: dict[str, Collection[str]] = {
            name: reports[name].tenants
            for name in (*results.silent, *results.refused)
            if name in reports
        }
        heard = {report.gateway if report.tenants else name for name, report in reports.items()}
        for name, served in self.registered().items():
            is_affected = not (served and tenants) or not {None, *served}.isdisjoint(tenants)
            if is_affected and name not in heard:
                lagging[name] = served
        lagging.pop(self._heartbeat.name, None)
        return lagging

    def check_change(self, state: ConfigState, change: StateChange, intent: Intent) -> None:
        """Raise ChangeRefused if the other gateways' reports rule out a change."""
        check_readable(state, change, self._heartbeat.state_peers(), intent.permissions)
        others = self._heartbeat.reports.last(time.monotonic())
        check_not_lost(state, change, others, self._bucket)

    def _report(self) -> dict[str, object]:
        return {
            "reads": readable_formats(),
            "state": self._applier.report,
            "awaits": max(self._awaited, default=0),
        }

    def _on_report(self, report: GatewayReport) -> None:
        if report.name != self._heartbeat.name and self._heartbeat.shares_state(report):
            self._applier.expedite(report.awaits)
            if report.state is not None and self._store is not None:
                self._store.offset(report.state.generation_offset)
        self._reported.set()
        self._reported = asyncio.Event()
