"""Detects gateway errors caused by a change to an app or its rules.

An error is attributed to a change only if the changed records can cause it, its rate has increased,
and the app recently served similar requests. The last condition prevents false alarms from
scanners, which request paths that never worked. Times are monotonic.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from smartgw.base.errors import ERROR_SPECS, ROUTING_ERRORS, Reason
from smartgw.base.table_quota import TableQuota
from smartgw.features.apps.problems import CHANGE_FAILING
from smartgw.features.apps.queries import effective_rules, get_app
from smartgw.features.apps.records import PLATFORM, App, app_of_key, app_of_rules_key
from smartgw.features.traffic.detector import MIN_REQUESTS
from smartgw.features.traffic.recorder import MINUTE_STEPS, STEP_SECONDS, Recorder, Table
from smartgw.routing.access_policy import AccessPolicy
from smartgw.routing.model_catalog import ModelCatalog
from smartgw.state.config_state import ConfigState
from smartgw.telemetry.failed_requests import FailedRequest
from smartgw.telemetry.problem import Finding, Subject, SubjectKind
from smartgw.telemetry.traffic_counts import MAX_KEYS, TrafficCounts, section_bit

MIN_ERRORS: Final = 10
MIN_SHARE: Final = 0.1
"""Minimum fraction of an app's requests in the last minute that a change must break."""
OUTAGE_SHARE: Final = 0.9
"""Fraction of failing requests at which an app is considered down."""
ONSET_SECONDS: Final = 90.0
"""How long a change must run without errors to be considered safe. A lowered rate limit takes a
minute to cause errors.
"""
WATCH_SECONDS: Final = 900.0
"""After this time, a change is reported only if its app is down. Other errors may be intended."""
SECTION_SECONDS: Final = 600.0
"""Successfully served path sections are remembered for one to two times this interval."""
_MAX_PATHS: Final = 16
_MAX_LATER: Final = 3


@dataclass(frozen=True, slots=True)
class AppChange:
    """What a change did to one app.

    Attributes:
        app_id: The app, or None for the plugins of all apps.
        reasons: The errors that the change can cause.
        names: The labels and hostnames that may no longer lead to the app.
    """

    app_id: str | None
    generation: int
    reasons: frozenset[str]
    names: tuple[str, ...] = ()


@dataclass(slots=True)
class _Counts:
    """An app's request counts for a time window.

    Attributes:
        errors: Gateway errors by reason.
        regressed: The estimated subset of `errors` for path sections that used to work.
        paths: Samples of the paths that no route matched.
    """

    start: float = 0.0
    requests: int = 0
    errors: Counter[str] = field(default_factory=Counter)
    regressed: Counter[str] = field(default_factory=Counter)
    paths: Counter[str] = field(default_factory=Counter)


@dataclass(slots=True)
class _WatchedChange:
    """A recent change of an app, and the app's requests since then.

    Attributes:
        baseline: The requests before the change.
        sections: The sections that the app served before the change; see `section_bit`.
        since: When counting began, at this change or at the last of `later`.
        later: The generations that changed the app again while its requests were failing.
        failed_at: When the change was last found to break requests.
    """

    change: AppChange
    tenant: str
    baseline: _Counts
    sections: int
    since: float
    later: tuple[int, ...] = ()
    failed_at: float | None = None
    steps: deque[_Counts] = field(default_factory=deque)

    def step(self, now: float) -> _Counts:
        """Return the counters for the current time slot."""
        if not self.steps or now >= self.steps[-1].start + STEP_SECONDS:
            self.steps.append(_Counts(now))
        return self.steps[-1]

    def minute(self, now: float) -> _Counts:
        """Return the totals for the last minute, and discard older counts."""
        while self.steps and now >= self.steps[0].start + STEP_SECONDS * MINUTE_STEPS:
            self.steps.popleft()
        total = _Counts()
        for step in self.steps:
            total.requests += step.requests
            if step.errors:
                total.errors.update(step.errors)
                total.regressed.update(step.regressed)
                total.paths.update(step.paths)
        return total

    def failures_caused(self, counts: _Counts) -> Counter[str]:
        """Return the number of requests that failed because of the change, by reason."""
        # If the app is down, no evidence from earlier traffic is needed, unless the requested paths
        # are so varied that they suggest a scanner.
        repeated = 3 * max(counts.paths.values(), default=0) >= counts.paths.total() > 0
        failures: Counter[str] = Counter()
        for reason, errors in counts.errors.items():
            share = errors / max(counts.requests, errors, 1)
            baseline_share = self.baseline.errors[reason] / max(self.baseline.requests, 1)
            regressed = counts.regressed[reason]
            if reason in ROUTING_ERRORS and repeated and share >= OUTAGE_SHARE:
                regressed = errors
            # The increase is significant if the error rate has doubled, or has moved halfway from
            # its baseline to 100%.
            if share >= min(2 * baseline_share, (1 + baseline_share) / 2):
                failures[reason] = min(regressed, round((share - baseline_share) * counts.requests))
        return +failures


class RegressionWatch:
    """Compares the requests of each changed app with those before the change."""

    def __init__(self, now: float, recorder: Recorder) -> None:
        self._recorder = recorder
        self._suspects: dict[str, _WatchedChange] = {}
        self._quota = TableQuota(MAX_KEYS)
        self._sections: dict[str, int] = {}
        self._older_sections: dict[str, int] = {}
        self._rotate_at = now + SECTION_SECONDS

    def watch_change(self, change: AppChange, now: float) -> None:
        """Start watching the apps that a change affects."""
        if change.app_id is not None:
            self._watch(change.app_id, change, now)
            return
        for app_id in self._sections.keys() | self._older_sections.keys():
            self._watch(app_id, change, now)

    def add(self, traffic: TrafficCounts, base_domains: Sequence[str], now: float) -> None:
        """Add the requests that have finished since the last call."""
        if now >= self._rotate_at:
            self._rotate_at = now + SECTION_SECONDS
            self._older_sections = self._sections
            self._sections = {}
        for app_id, sections in traffic.sections.items():
            self._sections[app_id] = self._sections.get(app_id, 0) | sections
        if not self._suspects:
            return
        for (app_id, _), host in traffic.hosts.items():
            if (suspect := self._suspects.get(app_id)) is not None:
                suspect.step(now).requests += host.requests
        for (app_id, reason), samples in self._samples(
            traffic.failed_requests, base_domains
        ).items():
            suspect = self._suspects[app_id]
            errors = traffic.errors.get((app_id, reason), 0)
            step = suspect.step(now)
            if reason == Reason.UNKNOWN_HOST:
                # These requests reached no app, so only their samples are counted.
                errors = len(samples)
                step.requests += errors
            # Counts arrive late, so some of these requests may be older than the change.
            recent = [sample for sample in samples if sample.started >= suspect.since]
            served = suspect.sections | self._sections.get(app_id, 0)
            regressed = sum(
                bool(
                    served
                    & section_bit(sample.method.encode("latin-1"), sample.path.encode("latin-1"))
                )
                for sample in recent
            )
            step.errors[reason] += errors * len(recent) // len(samples)
            step.regressed[reason] += errors * regressed // len(samples)
            if reason in ROUTING_ERRORS:
                for sample in recent[: max(0, _MAX_PATHS - step.paths.total())]:
                    step.paths[sample.path] += 1

    def faults(self, now: float, author_of: Callable[[int], str]) -> Iterator[Finding]:
        """Yield a finding for each app that a change broke, and stop watching harmless changes.

        Args:
            author_of: Returns the author of a generation, or "" if the author is unknown.
        """
        for app_id, suspect in [*self._suspects.items()]:
            counts = suspect.minute(now)
            broken = suspect.failures_caused(counts)
            age = now - suspect.since
            share = MIN_SHARE if age < WATCH_SECONDS else OUTAGE_SHARE
            has_enough_requests = counts.requests >= MIN_REQUESTS
            if has_enough_requests and broken.total() >= max(MIN_ERRORS, share * counts.requests):
                suspect.failed_at = now
                yield _regression_finding(
                    app_id, suspect, counts, broken, author_of(suspect.change.generation)
                )
                continue
            quiet_seconds = now - max(suspect.since, suspect.failed_at or suspect.since)
            if quiet_seconds >= (ONSET_SECONDS if has_enough_requests else WATCH_SECONDS):
                del self._suspects[app_id]
                self._quota.remove(suspect.tenant)

    def _watch(self, app_id: str, change: AppChange, now: float) -> None:
        sections = self._sections.get(app_id, 0) | self._older_sections.get(app_id, 0)
        suspect = self._suspects.get(app_id)
        if suspect is None:
            app = self._recorder.key_of(app_id)
            tenant = app[0]
            if self._quota.available(tenant):
                self._quota.add(tenant)
                minute = self._recorder.minute
                baseline = _Counts(
                    requests=minute.total(Table.HEALTH, app).requests,
                    errors=minute.counts(Table.ERRORS, app),
                )
                self._suspects[app_id] = _WatchedChange(
                    change, tenant, baseline, sections, since=now
                )
            return
        earlier = suspect.change
        counts = suspect.minute(now)
        failing = suspect.failures_caused(counts).total() >= max(1, MIN_SHARE * counts.requests)
        if failing or earlier.generation == change.generation:
            # The earlier change remains the cause, unless this one ends the errors.
            reasons = earlier.reasons | change.reasons
            names = earlier.names or change.names
            suspect.change = AppChange(app_id, earlier.generation, reasons, names)
            if change.generation not in (earlier.generation, *suspect.later):
                suspect.later = (*suspect.later, change.generation)[-_MAX_LATER:]
        else:
            suspect.change = change
            suspect.later = ()
            if counts.requests >= MIN_REQUESTS:
                suspect.baseline = counts
        suspect.sections |= sections
        suspect.since = now
        suspect.steps.clear()

    def _samples(
        self, requests: Iterable[FailedRequest], base_domains: Sequence[str]
    ) -> dict[tuple[str, str], list[FailedRequest]]:
        """Group the failures that a watched change may have caused, by app and reason."""
        former_names = {
            name: app_id
            for app_id, suspect in self._suspects.items()
            for name in suspect.change.names
        }
        samples: dict[tuple[str, str], list[FailedRequest]] = {}
        for request in requests:
            app_id = request.app_id
            if request.kind == Reason.UNKNOWN_HOST:
                label, _, domain = request.hostname.partition(".")
                app_id = former_names.get(request.hostname, "")
                if not app_id and domain in base_domains:
                    app_id = former_names.get(label, "")
            suspect = self._suspects.get(app_id)
            if suspect is not None and request.kind in suspect.change.reasons:
                samples.setdefault((app_id, request.kind), []).append(request)
        return samples


def _regression_finding(
    app_id: str, suspect: _WatchedChange, counts: _Counts, broken: Counter[str], author: str
) -> Finding:
    change = suspect.change
    reason = Reason(broken.most_common(1)[0][0])
    failed = sum(counts.errors[error_reason] for error_reason in broken)
    later = ", ".join(map(str, suspect.later))
    facts = {
        "app": app_id,
        "generation": change.generation,
        "author": f" by {author}" if author else "",
        "failed": failed,
        "requests": counts.requests,
        "status": ERROR_SPECS[reason].status,
        "reason": reason.value,
        "later": f"The app was changed again in generation {later}, which may have to be rolled "
        "back first. "
        if later
        else "",
    }
    subject = Subject(SubjectKind.APP, app_id)
    return Finding(CHANGE_FAILING, facts, subject, requests=failed)


_TIMEOUTS: Final = frozenset((Reason.UPSTREAM_TIMEOUT, Reason.UPSTREAM_UNRESPONSIVE))
_ACCESS_POLICY_ERRORS: Final = frozenset(
    (
        Reason.UNAUTHORIZED,
        Reason.NOT_ALLOWED,
        Reason.ISSUER_UNAVAILABLE,
        Reason.UNKNOWN_HOST,
        Reason.UNKNOWN_OPERATION,
        Reason.MODEL_NOT_FOUND,
        Reason.INVALID_REQUEST_BODY,
        Reason.UNSUPPORTED_ENCODING,
        Reason.BODY_TOO_LARGE,
        Reason.OVER_BUDGET,
        Reason.RATE_LIMITED,
    )
)
_RULES_ERRORS: Final = frozenset(
    (
        *ROUTING_ERRORS,
        *_TIMEOUTS,
        Reason.IP_DENIED,
        Reason.PASSWORD_REQUIRED,
        Reason.UNAUTHORIZED,
        Reason.NOT_ALLOWED,
        Reason.BODY_TOO_LARGE,
        Reason.AUTH_UNAVAILABLE,
        Reason.PLUGIN_FAILED,
        Reason.PLUGIN_HEADERS_TOO_LARGE,
        Reason.LOOP_DETECTED,
        Reason.NO_UPSTREAM,
        Reason.UNRESOLVED_UPSTREAM,
        Reason.UPSTREAM_REFUSED,
        Reason.CONNECT_TIMEOUT,
    )
)


def app_change(
    key: str, before: ConfigState, after: ConfigState, generation: int
) -> AppChange | None:
    """Describe the write of a record, or return None if that write cannot make requests fail."""
    reasons: set[str] = set()
    if (app_id := app_of_rules_key(key)) is not None:
        reasons.update(_RULES_ERRORS)
        if b'"rate_limit"' in (effective_rules(after, app_id) or b""):
            reasons.add(Reason.RATE_LIMITED)
        return AppChange(None if app_id == PLATFORM else app_id, generation, frozenset(reasons))
    if (app_id := app_of_key(key)) is None:
        return None
    old = get_app(before, app_id) or App(app_id)
    new = get_app(after, app_id)
    if new is None or not set(old.claims) <= set(new.claims):
        reasons.add(Reason.UNKNOWN_HOST)
    new = new or App(app_id)
    if _may_reject_more(old.access, new.access):
        reasons.update(_ACCESS_POLICY_ERRORS)
    if new.policy != old.policy:
        reasons.update(_RULES_ERRORS)
    if new.limit != old.limit:
        reasons.add(Reason.RATE_LIMITED)
    if get_app(before, app_id) is None and new.access and new.access.catalog:
        # A new catalog has no earlier limits to return to, so using up a budget is no regression.
        reasons -= {Reason.OVER_BUDGET, Reason.RATE_LIMITED}
    if new.timeouts != old.timeouts:
        reasons.update(_TIMEOUTS)
    if not reasons:
        return None
    names = old.claims if Reason.UNKNOWN_HOST in reasons else ()
    return AppChange(app_id, generation, frozenset(reasons), names)


def _may_reject_more(old: AccessPolicy | None, new: AccessPolicy | None) -> bool:
    """Return whether new access settings can reject a request that the old ones accepted."""
    if old is None or new is None:
        return old != new
    if old.catalog is not None and new.catalog is not None:
        if _affects_existing_models(old.catalog, new.catalog):
            return True
        new = replace(new, catalog=old.catalog)
    if old.llm is not None and new.llm is not None:
        # Prices appear only in usage reports.
        new = replace(new, llm=replace(new.llm, prices=old.llm.prices, explicit=old.llm.explicit))
    return old != new


def _affects_existing_models(old: ModelCatalog, new: ModelCatalog) -> bool:
    """Return whether a model was removed, or its calls are now validated or charged differently."""
    if old.default is not None and old.default != new.default:
        return True
    return any(
        model not in new.models
        or [deployment.llm for deployment in deployments]
        != [deployment.llm for deployment in new.models[model]]
        for model, deployments in old.models.items()
    )
