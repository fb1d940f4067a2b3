"""Decides whether a gateway is ready for traffic (contract 11.3)."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from smartgw.base.telemetry.problem import Problem

FILL_SECONDS = 300.0
"""The longest wait for a table that fills: hosts that come and go could keep it so."""


class Phase(StrEnum):
    """The phase of a drain."""

    SERVING = "serving"
    UNREADY = "unready"
    DRAINING = "draining"
    LEAVING = "leaving"
    DRAINED = "drained"


@dataclass(frozen=True, slots=True)
class Readiness:
    """The gateway is ready if nothing is `missing`. `missing` and `degraded` are lines for people.

    `state` is the digest of the shared state, to compare gateways; None without it.
    """

    ready: bool
    missing: tuple[str, ...]
    degraded: tuple[str, ...]
    state: Mapping[str, Any] | None = None


class FirstFill:
    """Waits for the routing table to catch up with the hosts, but only the first time."""

    def __init__(self) -> None:
        self._until = float("inf")

    def missing(self, filling: bool, now: float) -> tuple[str, ...]:
        """Return what is missing. Ask when hosts and state are known; `now` is monotonic."""
        self._until = min(self._until, now + FILL_SECONDS if filling else now)
        return ("table: the apps of the hosts are taken in",) if now < self._until else ()


def judge(
    *,
    phase: Phase,
    ending: bool,
    known: bool,
    connected: bool,
    serving: bool,
    without_table: Sequence[str],
    undecided: Sequence[str],
    problems: Sequence[Problem],
    state: Mapping[str, Any] | None = None,
) -> Readiness:
    """Return what is missing for traffic, and the present problems.

    Args:
        ending: the drain ends the process.
        known: the routing table is complete, or hosts from before the restart serve.
        serving: a process carries traffic.
        without_table: what is missing for the routing table if it is not known.
        undecided: why the shared state or the hosts are not in force yet, or empty.
        problems: those of this gateway. They never make it unready (17.1).
    """
    missing: list[str] = []
    if phase is not Phase.SERVING:
        how = "drained" if phase is Phase.DRAINED else "draining"
        why = "for the gateway is ending" if ending else "by an operator; smartgw drain --undo"
        missing.append(f"drain: {how} {why}")
    if not known:
        missing.append("table: a heartbeat interval has not been listened to yet")
        missing += without_table
    missing += undecided
    if not known and not connected:
        missing.append("bus: not connected")
    if not serving:
        missing.append("workers: none serves")
    degraded = tuple(f"{problem.id}: {problem.message}" for problem in problems)
    return Readiness(not missing, tuple(missing), degraded, state)
