"""Turns the reports of gateways into the events of a rollout (contract 16.11, 16.13).

Every gateway listens all the time, so any of them can take the lead without asking the others.
"""

from collections.abc import Collection
from typing import Final

from smartgw.control.health.heartbeat import (
    FORGOTTEN,
    MAX_GATEWAYS,
    SILENT,
    GatewayReport,
    ReportedRollout,
)
from smartgw.features.rollouts.data.traffic import SideCount, total
from smartgw.features.rollouts.machine import ActRefused, RolloutMachine, is_pause_over
from smartgw.features.rollouts.records import Rollout, RolloutState, WaveStatus, takes_part

_REPORTS_A_SECOND: Final = 25
"""Of all gateways together, during a rollout. Each gateway verifies each of them."""
_MISSED: Final = 3
"""Reports that may be missing before what a gateway has said is doubted."""


class Hearing:
    """The last word of each gateway, as the gateway `own` has heard it. Times are monotonic."""

    def __init__(self, own: str, now: float) -> None:
        self._own = own
        self._heard: dict[str, tuple[GatewayReport, float]] = {}
        self._listening = now

    def take(self, report: GatewayReport, now: float) -> None:
        """Keep a report in place of the last one."""
        self._heard.pop(report.name, None)
        self._heard[report.name] = report, now
        if len(self._heard) > MAX_GATEWAYS:
            # Remote gateways, which tenants register, must not push out the platform's.
            remote = (name for name, (one, _) in self._heard.items() if one.tenants)
            del self._heard[next(remote, next(iter(self._heard)))]

    def interrupt(self, now: float) -> None:
        """Note that the bus or the state is away. Nobody's silence until now counts."""
        self._listening = now

    def present(self, tenants: Collection[str] | None, now: float) -> list[str]:
        """Return the gateways that report, take requests, and belong in a rollout of `tenants`."""
        return [
            name
            for name, (report, at) in self._heard.items()
            if now - at < SILENT and not (report.leaving or report.drained)
            if takes_part(report.tenants, tenants)
        ]

    def leader(self, now: float) -> str | None:
        """Return the gateway that has said last that it leads, or None."""
        newest = reversed(self._heard.values())
        return next((one.name for one, at in newest if one.leads and now - at < SILENT), None)

    def said(self, rollout: Rollout) -> dict[str, ReportedRollout]:
        """Return what each member has said of the present step of a rollout."""
        return {
            name: one
            for name, (report, _) in self._heard.items()
            if name in rollout.progress.members
            for one in report.rollouts
            if (one.id, one.step) == (rollout.id, rollout.progress.step)
        }

    def traffic(self, rollout: Rollout) -> tuple[SideCount, SideCount]:
        """Return the requests of the present step under the new rules, and under the old ones.

        While nobody has the old ones, the ten minutes before the rollout stand for them.
        """
        said = self.said(rollout).values()
        old = total(SideCount(*one.old) for one in said)
        before = total(SideCount(*one.before) for one in said)
        return total(SideCount(*one.new) for one in said), old if old.requests else before

    def tell(self, machine: RolloutMachine, rollout: Rollout, now: float) -> None:
        """Give the machine all that has happened in the present step of a rollout."""
        progress, said, patience = (
            rollout.progress,
            self.said(rollout),
            rollout.strategy.ack_timeout,
        )
        lately = _MISSED * report_seconds(len(progress.members))
        quiet = {name: self._quiet(name, now) for name in progress.members}
        answers = {
            name: WaveStatus.REFUSED if one.refusal else WaveStatus.ACKED
            for name, one in said.items()
            if now - self._heard[name][1] < patience
        }
        # If many fall silent and none is heard, this gateway is the one that is cut off.
        others = [seconds for name, seconds in quiet.items() if name != self._own]
        hears = len(others) < 2 or min(others) < lately or progress.state.undone
        if hears:
            # Before the start they report less often, so silence counts from their first answer.
            silent = (
                name
                for name, member in progress.members.items()
                if member.answer is not WaveStatus.PENDING or progress.step > 1
            )
            answers |= {name: WaveStatus.SILENT for name in silent if quiet[name] >= patience}
        elif min(others) >= patience:
            # They may come back one by one.
            self.interrupt(now)
        for name in self.present(None if rollout.by_operator else rollout.tenants, now):
            if now - self._heard[name][1] < patience:  # else it may have been removed
                machine.join(name)
        new, old = self.traffic(rollout)
        machine.compare(new, old)
        for name in progress.members:
            if quiet[name] >= FORGOTTEN or self._has_left(name, rollout, now - lately):
                machine.leave(name)
        if machine.progress.step != progress.step:
            return  # what was said is no answer to the new step
        machine.hear(answers, {name: one.refusal for name, one in said.items()})
        if hears and now - self._listening >= patience:
            machine.expire()
        if progress.state is RolloutState.PAUSED and self._is_sure(rollout, now - lately):
            machine.promote_if_due(new.requests)

    def why_not_promoted(self, rollout: Rollout, unix_time: float) -> str:
        """Return why an overdue promotion is waiting for traffic, or an empty string."""
        if not is_pause_over(rollout.strategy, rollout.progress, unix_time):
            return ""
        new, _ = self.traffic(rollout)
        needed = rollout.strategy.min_requests
        if new.requests >= needed:
            return ""
        return (
            f"{new.requests:,} of the {needed:,} requests needed for automatic promotion "
            f"(min_requests) have tried the new rules in wave {rollout.progress.wave}; wait for "
            f"more traffic, or promote it manually with: smartgw rollouts promote {rollout.id}"
        )

    def remote_gateways(self) -> dict[str, Collection[str]]:
        """Return the tenants of each remote gateway that has reported."""
        return {name: one.tenants for name, (one, _) in self._heard.items() if one.tenants}

    def remove(self, machine: RolloutMachine, rollout: Rollout, gateway: str, now: float) -> None:
        """Take an operator's word that a silent gateway is gone. Raises ActRefused."""
        progress, least = rollout.progress, min(SILENT, rollout.strategy.ack_timeout)
        if progress.state.over:
            raise ActRefused("rollout_finished", f"the rollout is over: {progress.state}")
        if gateway not in progress.members:
            message = f"the rollout has no gateway {gateway!a}; write cluster/gateway"
            raise ActRefused("not_in_rollout", message)
        if self._quiet(gateway, now) < least:
            message = f"{gateway} has not been silent for {least:g} s; drain it if it runs"
            raise ActRefused("gateway_still_reporting", message)
        machine.leave(gateway)

    def _quiet(self, gateway: str, now: float) -> float:
        _, at = self._heard.get(gateway, (None, self._listening))
        return now - max(at, self._listening)

    def _has_left(self, gateway: str, rollout: Rollout, before: float) -> bool:
        """After a handover, the next process of a gateway goes on reporting under its name."""
        report, at = self._heard.get(gateway, (None, 0.0))
        if report is None:
            return False
        ended = report.leaving and at < before
        return ended or report.drained or not takes_part(report.tenants, rollout.tenants)

    def _is_sure(self, rollout: Rollout, since: float) -> bool:
        """Return whether all that have taken the change still say so. One may have died of it."""
        said = self.said(rollout)
        return not rollout.progress.untried and all(
            name in said and self._heard[name][1] >= since
            for name, member in rollout.progress.members.items()
            if member.answer is WaveStatus.ACKED
        )


def report_seconds(gateways: int) -> float:
    """Return the time between two reports of a gateway during a rollout."""
    return max(1.0, gateways / _REPORTS_A_SECOND)
