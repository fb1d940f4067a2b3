"""Deliberate bugs, which prove that the checker can fail. They exist only in a temporary copy."""

import shutil
from dataclasses import dataclass
from pathlib import Path

from tests.support.paths import REPO


@dataclass(frozen=True, slots=True)
class Bug:
    """A change to one source file, the step that exposes it, and the check that must catch it.

    Attributes:
        quiet_seconds: How long the clients must continue after the step.
        busy_apps: Apps that get extra writes, so that the step certainly interrupts some.
    """

    path: str
    correct: str
    wrong: str
    step: str
    check: str
    quiet_seconds: int = 0
    busy_apps: tuple[str, ...] = ()

    def apply(self, source: str) -> str:
        assert source.count(self.correct) == 1, f"{self.path} has changed; update this planted bug"
        return source.replace(self.correct, self.wrong)


BUGS = {
    "retry-sent-write": Bug(
        path="smartgw/transport/exchange.py",
        correct="for method in guard.SAFE_METHODS)",
        wrong="for method in (*guard.SAFE_METHODS, 'POST'))",
        step="freeze-host:sidecar-1",
        check="writes",
        busy_apps=("shop", "cart"),
    ),
    "report-sent-as-unsent": Bug(
        path="smartgw/proxy/local_reply.py",
        correct='Sent: " + _SENT_WORDS[exchange.sent]',
        wrong='Sent: none"',
        step="kill-host:sidecar-1",
        check="writes",
        busy_apps=("blog",),
    ),
    "trust-saved-owner": Bug(
        path="smartgw/proxy/write_fence.py",
        correct="self._missed = missed",
        wrong="self._missed = MissedMoves()",
        # In `east`, the other gateway would tell the hosts, whose write guards would hide the bug.
        step="forced-move-starting:gw-3",
        check="owners",
    ),
    "ignore-revocation": Bug(
        path="smartgw/proxy/auth/api_keys.py",
        correct="if key.revoked is not None:",
        wrong="if False:",
        step="kill-valkey",
        check="revocations",
        quiet_seconds=10,
    ),
    "trust-any-host": Bug(
        path="hosts/smartgw_hosts/protocol/challenge.py",
        correct='Verdict(Proof.BAD_ANSWER, f"invalid response: {error}")',
        wrong="Verdict(Proof.OK)",
        step="impostor",
        check="hosts",
    ),
    "count-limits-locally": Bug(
        path="smartgw/proxy/limits/filter.py",
        correct="self.selector.select(charge, now).charge(",
        wrong="self.selector.local.charge(",
        step="move",
        check="limits",
        quiet_seconds=10,
    ),
    "refund-whole-budget": Bug(
        path="smartgw/proxy/limits/meter.py",
        correct="budget.with_units(change)",
        wrong="budget.with_units(change - 100)",
        step="move",
        check="budgets",
        quiet_seconds=10,
    ),
    "acknowledge-before-sync": Bug(
        path="smartgw/machine/supervisor/nats_config.py",
        correct='"sync_interval": "always"',
        wrong='"sync_interval": "24h"',  # With the default, a periodic sync can hide the bug.
        step="blackout",
        check="changes",
        quiet_seconds=24,  # A gateway that has not recovered would fail the check without the bug.
    ),
    "drain-gateway-slowly": Bug(
        path="smartgw/settings/sections/processes.py",
        correct="drain_timeout: Seconds = Field(\n        default=5.0,",
        wrong="drain_timeout: Seconds = Field(\n        default=25.0,",
        step="restart-gateway:gw-3",
        check="availability",
    ),
    "drain-host-slowly": Bug(
        path="hosts/smartgw_hosts/tasks.py",
        correct="SHUTDOWN_TIMEOUT: Final = 5.0",
        wrong="SHUTDOWN_TIMEOUT: Final = 35.0",
        step="restart-host:sidecar-1",
        check="availability",
    ),
}


def plant(name: str, folder: Path) -> Path:
    """Copy the gateway's and the hosts' source into `folder`, plant a bug, and return `folder`."""
    for package in ("smartgw", "hosts"):
        shutil.copytree(REPO / package, folder / package)
    shutil.copy(REPO / "pyproject.toml", folder)  # A checkout is never compiled in the background.
    path = folder / BUGS[name].path
    path.write_text(BUGS[name].apply(path.read_text()))
    return folder
