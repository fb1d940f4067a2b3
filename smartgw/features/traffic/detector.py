"""Detects failing hosts and rate-limited clients in the last minute's traffic."""

import shlex
from collections.abc import Callable, Iterator, Mapping
from itertools import chain
from typing import Final

from smartgw.base.errors import Reason
from smartgw.control.health.problems import (
    CLIENTS_RATE_LIMITED,
    HOST_FAILING,
)
from smartgw.features.traffic.history import SeriesKey
from smartgw.features.traffic.recorder import Recorder, Row, Table
from smartgw.features.traffic.tally import Tally
from smartgw.telemetry.problem import Finding, Severity, Subject, SubjectKind
from smartgw.telemetry.traffic_counts import TrafficCounts

CONSECUTIVE_FAILURES: Final = 5
"""The number of consecutive failures after which the load balancer throttles a host."""
RATE_LIMIT_QUIET_SECONDS: Final = 5.0
"""A client is no longer reported once none of its requests has been rate limited for this long."""
APPS_PER_CHECK: Final = 100
"""Apps evaluated per check. The rest wait for later checks, to avoid stalling traffic."""
CauseOf = Callable[[str, str], str]


class Detector:
    """Evaluates the traffic of each app in turn. Times are monotonic.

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
        self._due: dict[str, None] = {}
        self._rate_limited_at: dict[str, float] = {}
        self._findings: dict[str, list[Finding]] = {}

    def add(self, counts: TrafficCounts, now: float) -> None:
        """Schedule the evaluation of the apps in counts that the recorder has just added."""
        for app_id, _ in chain(counts.hosts, counts.refused, counts.unanswered):
            self._due[app_id] = None
        for app_id, _ in counts.refused:
            self._rate_limited_at[app_id] = now

    def findings(self, now: float) -> list[Finding]:
        """Evaluate the next apps, and return the findings about all apps."""
        self._rate_limited_at = {
            app_id: time
            for app_id, time in self._rate_limited_at.items()
            if now - time < RATE_LIMIT_QUIET_SECONDS
        }
        self._due.update(dict.fromkeys(self._findings))
        for app_id in [*self._due][:APPS_PER_CHECK]:
            del self._due[app_id]
            self._findings.pop(app_id, None)
            if findings := list(self._evaluate(app_id)):
                self._findings[app_id] = findings
        return list(chain.from_iterable(self._findings.values()))

    def _evaluate(self, app_id: str) -> Iterator[Finding]:
        minute = self._recorder.minute
        app = self._recorder.key_of(app_id)
        if app_id in self._rate_limited_at and (clients := minute.counts(Table.RATE_LIMITED, app)):
            cause = self._cause_of(Reason.RATE_LIMITED, app_id)
            limit = self._limit_of(app_id)
            requests = minute.total(Table.HEALTH, app).requests
            yield _rate_limited_finding(app_id, clients, requests, limit, cause)
        # Hosts in other clusters are evaluated by those clusters' gateways.
        yield from self._failing_hosts(app, minute.rows(Table.HOSTS, app))

    def _failing_hosts(self, app: SeriesKey, hosts: Mapping[str, Tally]) -> Iterator[Finding]:
        """Yield a finding for each host whose latest requests have all failed while another works.

        The load balancer sends such a host so few requests that the app's error rate stays low.
        """
        minute = self._recorder.minute
        abandoned = minute.counts(Table.ABANDONED, app)
        working = {name for name, host in hosts.items() if _has_successes(host, abandoned[name])}
        with_errors = {name for name, host in hosts.items() if host.failed}
        for host_id in sorted(with_errors.union(minute.rows(Table.UNANSWERED, app))):
            errors, unanswered = self._failure_streak(app, host_id)
            if len(working) > (host_id in working) and errors + unanswered >= CONSECUTIVE_FAILURES:
                yield _failing_host_finding(app[1], host_id, errors, unanswered)

    def _failure_streak(self, app: SeriesKey, host_id: str) -> tuple[int, int]:
        """Count a host's 5xx and missing responses since the last step in which it succeeded."""
        tables = (Table.HOSTS, Table.ABANDONED, Table.UNANSWERED)
        columns = [self._recorder.recent(Row(table, app, host_id)) for table in tables]
        errors = 0
        missing = 0
        for served, abandoned, unanswered in zip(*columns, strict=True):
            if _has_successes(served, abandoned.requests):
                break
            errors += served.failed
            missing += unanswered.requests
        return errors, missing


def _has_successes(host: Tally, abandoned: int) -> bool:
    return host.requests > host.failed + abandoned


def _failing_host_finding(app_id: str, host_id: str, errors: int, unanswered: int) -> Finding:
    kinds = (("a 5xx status", errors), ("no response", unanswered))
    facts = {
        "host": host_id,
        "app": app_id,
        "failed": errors + unanswered,
        "what": " or ".join(kind for kind, count in kinds if count),
    }
    subject = Subject(SubjectKind.HOST, host_id)
    return Finding(HOST_FAILING, facts, subject, requests=errors + unanswered)


def _rate_limited_finding(
    app_id: str, clients: Mapping[str, int], requests: int, limit: int, plugin_cause: str
) -> Finding:
    quoted = shlex.quote(app_id)
    if plugin_cause:
        note = f" ({plugin_cause})"
        fix = f"the plugin's limit in the app's rules: smartgw apps rules show {quoted}"
    elif app_id:
        note = f" (limit: {limit} per minute)"
        fix = f"the limit: smartgw apps set {quoted} --limit N"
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
