"""Decides whether a gateway is ready for traffic."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from smartgw.telemetry.problem import Problem

FILL_SECONDS = 300.0
"""The maximum wait for the routing table to fill, because host churn could delay it forever."""


class Phase(StrEnum):
    """The phase of a drain."""

    SERVING = "serving"
    UNREADY = "unready"
    DRAINING = "draining"
    LEAVING = "leaving"
    DRAINED = "drained"


ACCEPTING = (Phase.SERVING, Phase.UNREADY)
"""The phases in which a gateway accepts new connections."""


@dataclass(frozen=True, slots=True)
class Readiness:
    """The gateway is ready if nothing is `missing`. `missing` and `degraded` are human-readable.

    `state` is the digest of the shared state, used to compare gateways, or None without shared
    state.
    """

    ready: bool
    missing: tuple[str, ...]
    degraded: tuple[str, ...]
    state: Mapping[str, Any] | None = None


class InitialTableWait:
    """Waits for the routing table to catch up with the hosts, but only the first time."""

    def __init__(self) -> None:
        self._until = float("inf")

    def missing(self, filling: bool, now: float) -> tuple[str, ...]:
        """Return unmet conditions. Call once hosts and state are loaded; `now` is monotonic."""
        self._until = min(self._until, now + FILL_SECONDS if filling else now)
        return ("table: still loading the hosts' apps",) if now < self._until else ()


def evaluate_readiness(
    *,
    phase: Phase,
    ending: bool,
    known: bool,
    connected: bool,
    serving: bool,
    without_table: Sequence[str],
    undecided: Sequence[str],
    full: Sequence[str],
    problems: Sequence[Problem],
    state: Mapping[str, Any] | None = None,
) -> Readiness:
    """Return the unmet readiness conditions and the current problems.

    Args:
        ending: The process exits after the drain.
        known: The routing table is complete, or hosts restored from before the restart can serve.
        serving: At least one process is serving traffic.
        without_table: What the routing table is still waiting for, if it is not known.
        undecided: Why the shared state or the hosts have not been applied yet, or empty.
        full: The processes that keep refusing connections for lack of memory.
        problems: This gateway's problems, which never make it unready.
    """
    missing: list[str] = []
    if phase is not Phase.SERVING:
        status = "drained" if phase is Phase.DRAINED else "draining"
        cause = "for shutdown" if ending else "by an operator; smartgw gateways undrain"
        missing.append(f"drain: {status} {cause}")
    if not known:
        missing.append("table: waiting one heartbeat interval to discover hosts")
        missing += without_table
    missing += undecided
    if not known and not connected:
        missing.append("nats: not connected")
    if not serving:
        missing.append("workers: no worker is serving")
    missing += full
    degraded = tuple(f"{problem.id}: {problem.message}" for problem in problems)
    return Readiness(not missing, tuple(missing), degraded, state)
