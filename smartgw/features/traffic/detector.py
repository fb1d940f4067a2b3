"""Detects rate-limited clients in the last minute's traffic."""

from collections.abc import Callable, Mapping
from typing import Final

from smartgw.base.errors import Reason
from smartgw.control.health.problems import CLIENTS_RATE_LIMITED
from smartgw.features.traffic.recorder import Recorder, TallyTable
from smartgw.telemetry.problem import Finding, Severity, Subject, SubjectKind
from smartgw.telemetry.traffic_counts import TrafficCounts
from smartgw_hosts.shell import shell

RATE_LIMIT_QUIET_SECONDS: Final = 5.0
"""A client is no longer reported once none of its requests has been rate limited for this long."""
MAX_APPS: Final = 100
"""The maximum number of apps that are reported, so that a check cannot stall traffic."""
type CauseOf = Callable[[str, str], str]


class Detector:
    """Reports the apps that are rate limiting clients. Times are monotonic.

    Args:
        limit_of: Returns an app's rate limit.
        cause_of: Returns the latest cause of an error, by reason and app id.
    """

    def __init__(
        self,
        recorder: Recorder,
        *,
        limit_of: Callable[[str], int],
        cause_of: CauseOf,
    ) -> None:
        self._recorder = recorder
        self._limit_of = limit_of
        self._cause_of = cause_of
        self._rate_limited_at: dict[str, float] = {}

    def add(self, counts: TrafficCounts, now: float) -> None:
        """Note the rate-limited apps in counts that the recorder has just added."""
        for app_id, _ in counts.refused:
            self._rate_limited_at[app_id] = now

    def findings(self, now: float) -> list[Finding]:
        """Return a finding for each app that has just rate limited a client."""
        self._rate_limited_at = {
            app_id: time
            for app_id, time in self._rate_limited_at.items()
            if now - time < RATE_LIMIT_QUIET_SECONDS
        }
        minute = self._recorder.minute
        findings = []
        for app_id in [*self._rate_limited_at][:MAX_APPS]:
            app = self._recorder.key_of(app_id)
            if clients := minute.counts(TallyTable.RATE_LIMITED, app):
                cause = self._cause_of(Reason.RATE_LIMITED, app_id)
                limit = self._limit_of(app_id)
                requests = minute.total(TallyTable.HEALTH, app).requests
                findings.append(_rate_limited_finding(app_id, clients, requests, limit, cause))
        return findings


def _rate_limited_finding(
    app_id: str, clients: Mapping[str, int], requests: int, limit: int, plugin_cause: str
) -> Finding:
    if plugin_cause:
        note = f" ({plugin_cause})"
        fix = shell(t"the plugin's limit in the app's rules: smartgw apps rules show {app_id}")
    elif app_id:
        note = f" (limit: {limit} per minute)"
        fix = shell(t"the limit: smartgw apps set {app_id} --limit N")
    else:
        note = ""
        fix = "the limit that the responses name. To list the limits: smartgw config show"
    refused = sum(clients.values())
    client = max(clients, key=clients.__getitem__)
    share = round(100 * clients[client] / refused)
    facts = {
        "app": app_id or "The gateway's API",
        "refused": refused,
        "requests": requests,
        "client": client,
        "share": share,
        "limit": note,
        "fix": fix,
    }
    # A single client only hurts itself. Many clients may mean that all traffic comes through an
    # untrusted proxy.
    severity = Severity.INFO if share >= 50 else Severity.WARNING
    subject = Subject(SubjectKind.APP, app_id)
    return Finding(
        type=CLIENTS_RATE_LIMITED,
        facts=facts,
        subject=subject,
        severity=severity,
        requests=refused,
    )
