"""Derives from their reports which gateways applied or rejected a change (contract 16.4)."""

import asyncio
import contextlib
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from itertools import count

from smartgw.base.rights import UNBOUNDED, ServiceRights
from smartgw.control.context import Context
from smartgw.control.health.heartbeat import GatewayReport, ReportedRefusal
from smartgw.state.buckets import BucketKind
from smartgw.state.desired import Desired, StateChange
from smartgw.state.interface import ChangeRefused, authorship
from smartgw.state.kinds import form_of, kind_at, kind_of, readable_forms, subject_of
from smartgw.state.problems import BUCKET_LOST

Reports = Iterable[tuple[GatewayReport, bool]]
"""The last report of each gateway that shares the state, and whether it is up to date."""


@dataclass(slots=True)
class GatewayAnswers:
    """Each gateway's result for one generation. Gateways are named `cluster/gateway`.

    Attributes:
        final: No more results are expected, because any silent gateways stopped reporting long ago.
    """

    acked: list[str] = field(default_factory=list)
    refused: dict[str, ReportedRefusal] = field(default_factory=dict)
    silent: list[str] = field(default_factory=list)
    final: bool = True

    def for_tenant(self, own: Collection[str], others: Collection[str]) -> "GatewayAnswers":
        """Return the results, redacted for a tenant.

        The platform's gateways are numbered instead of named. Rejection details are removed,
        because they name apps.

        Args:
            own: The tenant's remote gateways, which keep their names.
            others: The remote gateways of other tenants, which are omitted.
        """
        numbers = count(1)
        shown = {
            name: name if name in own else f"platform/{next(numbers)}"
            for name in (*self.acked, *self.refused, *self.silent)
            if name not in others
        }
        return GatewayAnswers(
            [shown[name] for name in self.acked if name in shown],
            {
                shown[name]: refusal.model_copy(update={"detail": ""})
                for name, refusal in self.refused.items()
                if name in shown
            },
            [shown[name] for name in self.silent if name in shown],
        )

    def members(self) -> dict[str, object]:
        """Return the results as JSON values."""
        refused = [
            {"gateway": name, "reason": refusal.reason, "detail": refusal.detail}
            for name, refusal in self.refused.items()
        ]
        return {"acked": self.acked, "refused": refused, "silent": self.silent}


def answers_to(
    generation: int, lift: int, reports: Reports, earlier: Collection[int] = ()
) -> GatewayAnswers:
    """Return the results so far. `lift` is the state's generation offset.

    A rejection of any of the `earlier` generations also counts.
    """
    answers = GatewayAnswers()
    for report, current in sorted(reports, key=lambda pair: pair[0].name):
        state, answered = report.state, report.answered(lift)
        if answered is None or answered < generation:
            answers.silent.append(report.name)
            answers.final = answers.final and not current
        elif state is not None and (refusal := state.refusal(generation, *earlier)) is not None:
            answers.refused[report.name] = refusal
        else:
            answers.acked.append(report.name)
    return answers


def check_readable(desired: Desired, change: StateChange, reports: Reports) -> None:
    """Raise ChangeRefused if a running gateway is too old to read a record in the change.

    A record that the gateway already cannot read may still change, so that a key can always be
    revoked. A tenant may operate a remote gateway, so its report blocks only tenants' writes.
    """
    needed: dict[tuple[str, int, tuple[str, ...]], str] = {}
    for key, record in change.items():
        if record is not None:
            before, kind, form = desired.record(key), kind_of(key), form_of(record)
            if form > max(int(kind_at(key).baseline), 0 if before is None else form_of(before)):
                needed.setdefault((kind, form, desired.tenants_of(record)), key)
    reporting = [report for report, current in reports if current] if needed else []
    author = authorship()
    rights = UNBOUNDED if author is None else author.rights
    if rights.sees(None):
        reporting = [report for report in reporting if not report.tenants]
    for (kind, form, tenants), key in needed.items():
        # A remote gateway can block only its own tenants' writes.
        getting = (one for one in reporting if not one.tenants or {*one.tenants} & {*tenants})
        too_old = [one for one in getting if (one.reads or {}).get(kind, 0) < form]
        older = sorted({one.name if _may_name(rights, one) else "a gateway" for one in too_old})
        if older:
            message = (
                f"{', '.join(older[:10])} runs a version that is too old to read "
                f"{subject_of(key)}; upgrade or stop it first"
            )
            raise ChangeRefused("gateway_too_old", message, {"gateways": older})


def check_not_lost(desired: Desired, change: StateChange, reports: Reports, bucket: str) -> None:
    """Raise ChangeRefused for the first write to a bucket that other gateways report as lost.

    A gateway that starts without a local copy mistakes a lost bucket for a new installation. Its
    first write would make the other gateways adopt that bucket and drop their copies.
    """
    is_data = BucketKind.STATE.is_data
    if any(map(is_data, desired.records)) or not any(map(is_data, change)):
        return
    # A tenant may run a remote gateway, so its report must not block writes.
    trusted = (report for report, current in reports if current and not report.tenants)
    for problem in (problem for report in trusted for problem in report.problems):
        if problem.id == BUCKET_LOST.id and problem.name == bucket and problem.ended is None:
            message = (
                "the shared state was lost, and a write now would discard the copies that other "
                "gateways still serve; an operator must run smartgw restore first"
            )
            raise ChangeRefused("bucket_lost", message)


def _may_name(rights: ServiceRights, report: GatewayReport) -> bool:
    """Return whether a caller may see a gateway's name. Tenants see only their own gateways."""
    return all(map(rights.sees, report.tenants or (None,)))


class Acknowledgements:
    """Reports the changes that this gateway applied, and waits for other gateways' results."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._heartbeat = heartbeat = context.heartbeat
        self._awaited: list[int] = []
        self._reported = asyncio.Event()
        heartbeat.reporters.append(self._report)
        heartbeat.on_report.append(self._on_report)
        context.acceptance.on_report = heartbeat.report_now
        if context.durable is not None:
            context.durable.checks += (self._check_change,)

    async def wait(
        self,
        generation: int,
        seconds: float,
        earlier: Collection[int] = (),
        tenants: Collection[str | None] = (),
    ) -> GatewayAnswers:
        """Wait up to `seconds` for all gateways to apply or reject a generation.

        Args:
            earlier: See `collect_acks`.
            tenants: The tenants whose records the change affects, if known. Remote gateways of
                other tenants are not awaited.
        """
        acceptance = self._context.acceptance

        def so_far() -> GatewayAnswers:
            concerned = (pair for pair in self._heartbeat.sharing() if pair[0].gets(tenants))
            return answers_to(generation, acceptance.desired.lift, concerned, earlier)

        requested = generation <= max(self._awaited, default=0)
        self._awaited.append(generation)
        try:
            if not requested:
                acceptance.hurry(generation)
                self._heartbeat.report_now()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    while not so_far().final:
                        await self._reported.wait()
        finally:
            self._awaited.remove(generation)
        return so_far()

    def _check_change(self, desired: Desired, change: StateChange) -> None:
        reports = self._heartbeat.sharing
        check_readable(desired, change, reports())
        check_not_lost(desired, change, reports(), self._context.settings.state.bucket)

    def _report(self) -> dict[str, object]:
        return {
            "reads": readable_forms(),
            "state": self._context.acceptance.report,
            "awaits": max(self._awaited, default=0),
        }

    def _on_report(self, report: GatewayReport) -> None:
        if report.name != self._heartbeat.name and self._heartbeat.shares_state(report):
            self._context.acceptance.hurry(report.awaits)
            if report.state is not None and self._context.durable is not None:
                self._context.durable.lift(report.state.lift)
        self._reported.set()
        self._reported = asyncio.Event()
