"""Tracks the status of every hostname that the gateways serve, and of every claimed domain.

A hostname is evaluated again only when one of its inputs changes or a deadline passes.
"""

import heapq
import math
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import filterfalse
from typing import Final

from smartgw.base.hostnames import is_wildcard
from smartgw.base.reserved_names import Reserved
from smartgw.base.slices import Backlog
from smartgw.control.context import Context
from smartgw.control.live_status import LiveState, Status, Transition
from smartgw.features.apps.domain_keys import DOMAINS
from smartgw.features.apps.labeled_hostnames import hostname_key
from smartgw.features.apps.queries import (
    app_names,
    apps_of_keys,
    changed_apps,
    get_app,
    is_internal_app,
    name_holder,
    serving_app,
)
from smartgw.features.apps.records import LABELED_HOSTNAMES, app_key
from smartgw.features.certificates.advice import failure_code
from smartgw.features.certificates.coverage import Coverage
from smartgw.features.certificates.feature import CertificatesFeature
from smartgw.features.certificates.probes.feature import ProbesFeature
from smartgw.features.certificates.probes.monitor import ProbeMonitor
from smartgw.features.certificates.probes.verdict import Routing
from smartgw.features.domains.feature import DomainsFeature
from smartgw.features.domains.moves import movable_from
from smartgw.features.domains.proofs import DomainProof, delegation_target
from smartgw.features.domains.records import DomainClaim, get_claim
from smartgw.features.domains.settings import DomainsConfig
from smartgw.features.domains.shared_target import SHARED_TARGETS, shared_token
from smartgw.features.status import hostname_verdict as verdict
from smartgw.features.status import switching
from smartgw.features.status.domain_propagation import DomainPropagation
from smartgw.features.status.hostname_problems import HostnameProblems, Name, OrderFailure
from smartgw.routing.table import domain_of
from smartgw.state.config_state import StateDiff
from smartgw.telemetry.metrics import Family

_RECHECK_SECONDS: Final = 60.0
"""How often a name without a valid certificate is evaluated, even if nothing reports a change."""
_REASSESS_SECONDS: Final = 3_600.0
_MAX_STALE_DEADLINES: Final = 1_000
_UNPROBED: Final = Routing()


@dataclass(slots=True, kw_only=True)
class _Entry:
    """The last evaluation of a name. Times are Unix seconds.

    Attributes:
        added: When the claim's state began, or else when the name's record was written.
        is_provisional: Whether the gateway was still loading certificates or discovering hosts.
        certificate: The expiry of its valid certificate, or 0 if it has none.
        order: Why the certificate could not be obtained or loaded, if that is known.
        for_operator: A domain's ownership or routing status with the operator's next step.
        valid_until: When the passage of time may change the result.
        reachability: Whether visitors reach the gateways. `status` also considers the app.
        preparation: Set for a custom domain that is served.
        has_propagated: Whether all gateways have had the domain and a certificate for it. This
            outlasts renewals, during which they still have the previous certificate.
    """

    claim: DomainClaim | None
    added: float
    is_probed: bool = False
    is_provisional: bool = True
    certificate: float = 0.0
    order: OrderFailure | None = None
    for_operator: Status | None = None
    valid_until: float = math.inf
    reachability: Status | None = None
    status: Status | None = None
    preparation: switching.Preparation | None = None
    has_propagated: bool = False


class HostnameStatuses:
    """The status of each hostname. `serving` returns whether an app can serve requests.

    Attributes:
        on_change: Callbacks that get an app's ID when its `reachability` has changed.
    """

    def __init__(
        self,
        context: Context,
        domains: DomainsFeature,
        certificates: CertificatesFeature,
        probes: ProbesFeature,
        serving: Callable[[str], Status | None],
        publish: Callable[[Transition], None],
    ) -> None:
        self.on_change: list[Callable[[str], None]] = []
        self.problems = HostnameProblems()
        self._context = context
        self._serving = serving
        self._publish = publish
        self._certificates = certificates
        self._domains = domains
        self._probes_feature = probes
        self._propagation = DomainPropagation(context, certificates)
        self._propagating: set[str] = set()
        """The domains that other gateways lacked at their last evaluation."""
        self._entries: dict[str, dict[str, _Entry]] = {}
        """By app ID, and then by hostname."""
        self._apps_by_hostname: dict[str, tuple[str, ...]] = {}
        self._counts = Counter[tuple[LiveState, str | None]]()
        self._deadlines: list[tuple[float, str]] = []
        """A heap of each entry's `valid_until` and hostname, which may be outdated."""
        self._created_at = time.time()
        self._settings: tuple[object, ...] = ()
        self._has_started = False
        self._last_tick = 0.0
        self._reserved = Reserved()
        self._backlog = Backlog(lambda: None, delay=0.0)

    @property
    def _probes(self) -> ProbeMonitor:
        monitor = self._probes_feature.monitor
        assert monitor is not None, "the probes feature loads first"
        return monitor

    def load(self) -> None:
        """Subscribe to the inputs."""
        self._probes.on_result.append(self._refresh_hostname)
        self._certificates.on_change.append(self._certificate_changed)
        self._context.monitor.tenant_findings.append(self.problems.findings_for)

    def stop(self) -> None:
        self._backlog.stop()

    # ---- results ----

    def status(self, hostname: str, app_id: str | None) -> Status | None:
        """Return the status of an app's hostname, or None if it has no such name."""
        entry = self._current(Name(hostname, app_id or ""))
        return None if entry is None else entry.status

    def reachability_of(self, hostname: str, app_id: str) -> Status | None:
        """Return whether one of an app's names reaches the gateways, or None for other names."""
        entry = self._current(Name(hostname, app_id))
        return None if entry is None else entry.reachability

    def reachability(self, app_id: str) -> dict[str, Status]:
        """Return whether an app's subdomains and extra hostnames reach the gateways."""
        return {
            hostname: entry.reachability
            for hostname in self._configured_names(app_id)
            if (entry := self._current(Name(hostname, app_id))) and entry.reachability
        }

    def metrics(self) -> Iterator[Family]:
        yield Family(
            "smartgw_hostnames",
            "Hostnames and custom domains by the state and reason of their status.",
            "gauge",
            {
                (("state", state.value), ("reason", reason or "")): count
                for (state, reason), count in {(LiveState.LIVE, None): 0, **self._counts}.items()
            },
        )

    def _current(self, name: Name) -> _Entry | None:
        """Return a name's entry, without waiting for the backlog if the entry is outdated."""
        if self._backlog:
            self._backlog.run_now(self._refresh_hostname, name.hostname)
            self._backlog.run_now(self._refresh_serving, name.hostname)
        entry = self._entries.get(name.app_id, {}).get(name.hostname)
        if (
            entry is None
            or entry.valid_until <= time.time()
            or entry.claim is not self._claim(name)
        ):
            return self._refresh(name)
        return entry

    # ---- inputs ----

    def apply(self, diff: StateDiff) -> None:
        """Apply a change of the shared state."""
        self._backlog.add(self._refresh_record, diff.of(DOMAINS) | diff.of(LABELED_HOSTNAMES))
        self._backlog.add(self._refresh_app, changed_apps(diff))
        self._backlog.add(self._refresh_app, apps_of_keys(diff.of(SHARED_TARGETS)))

    def app_changed(self, app_id: str) -> None:
        """Update an app's hostnames, because the result of `serving` has changed."""
        self._backlog.add(self._refresh_serving, self._entries.get(app_id, ()))

    def tick(self, now: float) -> None:
        """Evaluate the names that startup, new settings, new clusters or a deadline affect."""
        settings = self._context.settings
        is_loaded = self._context.readiness.complete and self._context.reloaded.is_set()
        self._has_started |= is_loaded and not self._certificates.missing()
        inputs = (
            self._has_started,
            settings.base_domains,
            settings.hostnames,
            settings.section(DomainsConfig),
            self._context.view.directory_hash,
        )
        was_clock_set_back = now < self._last_tick - _RECHECK_SECONDS
        self._last_tick = now
        if inputs != self._settings or was_clock_set_back:
            self._settings = inputs
            self._reserved = Reserved.of(settings.base_domains, settings.hostnames)
            self._backlog.add(self._refresh_app, ("", *self._context.apps.ids()))
        if self._propagation.update():
            self._backlog.add(self._refresh_serving, self._propagating)
            self._propagating.clear()
        due = []
        while self._deadlines and self._deadlines[0][0] <= now:
            due.append(heapq.heappop(self._deadlines)[1])
        self._backlog.add(self._refresh_hostname, due)

    async def recheck(self, hostname: str) -> None:
        """Probe a hostname now."""
        # The domain may have been verified a moment ago.
        self._refresh_hostname(hostname)
        await self._probes.probe(hostname)

    def _certificate_changed(self, pattern: str) -> None:
        hostnames = [pattern]
        if pattern.startswith("*"):
            suffix = pattern.removeprefix("*")
            hostnames = [name for name in self._apps_by_hostname if name.endswith(suffix)]
        self._backlog.add(self._refresh_hostname, hostnames)

    # ---- finding the names ----

    def _configured_names(self, app_id: str) -> list[str]:
        """Return an app's subdomains and extra hostnames, or the gateways' own names for ""."""
        settings = self._context.settings
        state = self._context.state
        if not app_id:
            return [*settings.hostnames]
        app = get_app(state, app_id)
        if app is None or is_internal_app(state, app_id):
            return []
        label, hostnames = app_names(state, app)
        names = []
        if label is not None and not self._reserved.has_label(label):
            names = [f"{label}.{base}" for base in settings.base_domains]
        # An app's wildcards and named listeners have no known address to probe.
        if app.listener is None:
            names += filterfalse(is_wildcard, hostnames)
        return names

    def _claim(self, name: Name) -> DomainClaim | None:
        return get_claim(self._context.state, name.hostname, name.app_id)

    def _is_configured(self, name: Name) -> bool:
        """Return whether a name is served without a claim. An app may have a thousand names."""
        hostname, app_id = name
        settings = self._context.settings
        state = self._context.state
        if not app_id:
            return hostname in settings.hostnames
        if get_app(state, app_id) is None or is_internal_app(state, app_id):
            return False
        label, _, parent = hostname.partition(".")
        if parent in settings.base_domains and name_holder(state, label) == app_id:
            return not self._reserved.has_label(label)
        return name_holder(state, hostname) == serving_app(state, hostname) == app_id

    def _refresh_record(self, key: str) -> None:
        try:
            hostname, app_id = (bytes.fromhex(part).decode() for part in key.split(".")[1:])
        except ValueError:
            return  # reported as an unreadable record
        self._refresh(Name(hostname, app_id))

    def _refresh_app(self, app_id: str) -> None:
        if (domain := domain_of(app_id)) is not None:
            self._refresh_hostname(domain)
            return
        known = self._entries.get(app_id, ())
        self._backlog.add(self._refresh_hostname, known)
        added = (name for name in self._configured_names(app_id) if name not in known)
        self._backlog.add(self._refresh_record, (hostname_key(name, app_id) for name in added))

    def _refresh_hostname(self, hostname: str) -> None:
        for app_id in self._apps_by_hostname.get(hostname, ()):
            self._refresh(Name(hostname, app_id))

    def _refresh_serving(self, hostname: str) -> None:
        """Apply a change of `serving`, without reading the hostname's certificate again."""
        for app_id in self._apps_by_hostname.get(hostname, ()):
            entry = self._entries[app_id][hostname]
            if entry.reachability is not None:
                self._conclude(Name(hostname, app_id), entry, entry.reachability, time.time())

    # ---- evaluating a name ----

    def _refresh(self, name: Name) -> _Entry | None:
        hostname, app_id = name
        now = time.time()
        claim = self._claim(name)
        is_configured = (claim is None or not claim.served) and self._is_configured(name)
        if claim is None and not is_configured:
            self._remove(name)
            return None
        entry = self._entries.setdefault(app_id, {}).get(hostname)
        if entry is None:
            records = (hostname_key(hostname, app_id), app_key(app_id))
            stored = next(filter(None, map(self._context.state.stored, records)), None)
            added = now if stored is None else stored.time
            entry = self._entries[app_id][hostname] = _Entry(claim=claim, added=added)
            self._apps_by_hostname[hostname] = (*self._apps_by_hostname.get(hostname, ()), app_id)
        was_served = entry.claim is not None and entry.claim.served
        if was_served != (claim is not None and claim.served):
            # The status of the other claims to a domain depends on which app has it.
            self._backlog.add(self._refresh_hostname, (hostname,))
        entry.claim = claim
        if claim is not None:
            entry.added = claim.since
        deadline = entry.valid_until
        reachability = self._evaluate(name, entry, None if is_configured else claim, now)
        if entry.valid_until not in (deadline, math.inf):
            self._add_deadline(entry.valid_until, hostname)
        previous = entry.reachability
        self._conclude(name, entry, reachability, now)
        entry.is_provisional = not self._has_started
        if entry.reachability != previous and is_configured and app_id:
            for listener in self.on_change:
                listener(app_id)
        return entry

    def _add_deadline(self, deadline: float, hostname: str) -> None:
        heapq.heappush(self._deadlines, (deadline, hostname))
        if len(self._deadlines) > 2 * self._counts.total() + _MAX_STALE_DEADLINES:
            self._deadlines = sorted(
                (entry.valid_until, name)
                for entries in self._entries.values()
                for name, entry in entries.items()
                if entry.valid_until < math.inf
            )

    def _conclude(self, name: Name, entry: _Entry, reachability: Status, now: float) -> None:
        """Combine a name's reachability with its app's status, and report the result."""
        app_id = name.app_id
        claim = entry.claim
        serving = self._serving(app_id) if app_id else None
        if serving is not None and claim is not None:
            serving = verdict.for_domain_owner(serving)
        status = reachability if serving is None else verdict.combine(reachability, serving)
        if not entry.is_provisional:
            reachability = verdict.following(entry.reachability, reachability, now)
            status = verdict.following(entry.status, status, now)
        entry.reachability = reachability
        has_propagated = self._track_propagation(name, entry)
        if entry.preparation is not None:
            add_readiness = partial(
                switching.conclude,
                preparation=entry.preparation,
                is_serving=serving is None or serving.live,
                has_propagated=has_propagated,
            )
            status, reachability = add_readiness(status), add_readiness(reachability)
        # Nobody expects a suspended or retired app to be reachable.
        is_expected = not app_id or self._context.apps.is_active(app_id)
        is_expected = is_expected and (claim is None or claim.admits_visitors)
        # Until the certificates have been read, every name seems to lack one.
        is_expected = is_expected and (self._has_started or not self._certificates.missing())
        self.problems.update(
            name,
            reachability if is_expected else None,
            is_domain=claim is not None,
            order=entry.order,
            for_operator=entry.for_operator,
        )
        self._set_status(name, entry, status)

    def _track_propagation(self, name: Name, entry: _Entry) -> bool:
        """Return whether all gateways have a domain and its certificate."""
        if entry.preparation is None or entry.preparation.certificate_step is not None:
            entry.has_propagated = False
            return False
        if entry.has_propagated:
            return True
        if not self._propagation.is_complete(*name):
            self._propagating.add(name.hostname)
            return False
        # A gateway that is starting may not have heard from the others yet.
        entry.has_propagated = self._has_started
        return True

    def _evaluate(self, name: Name, entry: _Entry, claim: DomainClaim | None, now: float) -> Status:
        """Return whether visitors reach the gateways, and plan the name's next checks."""
        ownership = verdict.live_since(entry.added) if claim is None else self._ownership(claim)
        entry.valid_until = math.inf
        entry.order = None
        entry.preparation = None
        entry.for_operator = None
        if claim is not None:
            checked = claim.checked_by_members(self._context.is_member)
            entry.for_operator = verdict.ownership_for_operator(ownership, checked)
        if entry.for_operator is not None:
            ownership = replace(ownership, operator_step=entry.for_operator.next_step)
        was_probed = entry.is_probed
        self._set_probed(name, entry, is_served=ownership.live)
        if not ownership.live:
            return ownership
        if claim is not None and is_internal_app(self._context.state, name.app_id):
            return verdict.internal_app(entry.added)
        routing = self._probes.results.get(name.hostname, _UNPROBED)
        coverage = self._certificates.coverage(name.hostname)
        app = get_app(self._context.state, name.app_id)
        if app is not None and app.plain_http and verdict.is_without_tls(coverage):
            coverage = None
        history = coverage
        if coverage is not None and _may_precede_dns(claim):
            history = replace(coverage, issued_at=0)  # an order is no sign that it was ever live
        routed = verdict.check_routing(routing, history, now)
        if claim is not None and routed.reason:
            if routed.reason == "unreachable":
                entry.for_operator = routed
            routed = verdict.with_dns_step(
                verdict.check_routing(routing, history, now, for_operator=False),
                claim,
                base=self._context.settings.base_domain,
                shared_token=shared_token(self._context.state, claim),
            )
        if entry.for_operator is not None and routed.reason == entry.for_operator.reason:
            routed = replace(routed, operator_step=entry.for_operator.next_step)
        checks = [ownership, routed]
        certified = None
        if coverage is not None:
            certified = self._certificate_status(entry, claim, coverage, routing, now)
            checks.append(certified)
            entry.valid_until = _next_deadline(coverage, now)
            certificate = coverage.not_after if coverage.is_valid(now) else 0.0
            # Certificates that are merely loaded at startup need no probe.
            is_news = (
                not certificate or routing.failure or coverage.issued_at >= int(self._created_at)
            )
            if was_probed and is_news and certificate != entry.certificate:
                self._probes.probe_soon(name.hostname)
            entry.certificate = certificate
        if claim is not None:
            entry.preparation = switching.prepare(coverage, certified, routing, now)
        # A gateway that has just joined must not report all existing domains as pending.
        is_new_domain = claim is not None and claim.since > self._created_at
        if is_new_domain and entry.is_probed and routing is _UNPROBED:
            checks.append(verdict.awaiting_probe(entry.added))
        return verdict.combine(*checks)

    def _certificate_status(
        self,
        entry: _Entry,
        claim: DomainClaim | None,
        coverage: Coverage,
        routing: Routing,
        now: float,
    ) -> Status:
        """Check a name's certificate, and keep what only the operator may read in its entry."""
        check = partial(verdict.check_certificate, coverage, routing, added=entry.added, now=now)
        status = check()
        if status.reason in (None, "certificate_pending"):
            return status
        entry.order = OrderFailure(failure_code(coverage.error), check(for_operator=True))
        status = replace(status, operator_step=entry.order.status.next_step)
        if claim is None:
            # Only those who run the app read the status of its own hostnames.
            return replace(status, next_step=f"{status.next_step} See also `smartgw status`.")
        if entry.order.code == "no_challenge" and is_wildcard(claim.domain):
            base = self._context.settings.base_domain
            can_delegate = self._can_delegate(claim)
            status = verdict.with_delegation_step(
                status, claim, base=base, can_delegate=can_delegate
            )
            return replace(status, operator_step=None) if can_delegate else status
        return status

    def _can_delegate(self, claim: DomainClaim) -> bool:
        if not claim.token or not is_wildcard(claim.domain):
            return False
        target = delegation_target(claim.token, self._context.settings.base_domain)
        return self._context.extensions.answers_dns_challenge(target)

    def _ownership(self, claim: DomainClaim) -> Status:
        watcher = self._domains.running_watcher
        holder = name_holder(self._context.state, claim.domain)
        return verdict.check_ownership(
            claim.checked_by_members(self._context.is_member),
            base=self._context.settings.base_domain,
            quorum=1 if watcher is None else watcher.quorum,
            held_by_other=holder not in (None, claim.app_id),
            is_movable=movable_from(self._context.state, claim) is not None,
            can_delegate=self._can_delegate(claim),
            shared_token=shared_token(self._context.state, claim),
        )

    def _set_probed(self, name: Name, entry: _Entry, *, is_served: bool) -> None:
        settings = self._context.settings
        hostname, app_id = name
        entry.is_probed = is_served and settings.section(DomainsConfig).probe
        if entry.is_probed:
            # A subdomain needs no DNS record of its own, so it can wait for its routine probe.
            is_subdomain = hostname.partition(".")[2] in settings.base_domains
            tenant = self._context.apps.tenant_of(app_id)
            self._probes.watch(hostname, tenant, at_once=not is_subdomain, is_own=not app_id)
        elif not any(
            self._entries[other][hostname].is_probed for other in self._apps_by_hostname[hostname]
        ):
            self._probes.forget(hostname)

    def _remove(self, name: Name) -> None:
        hostname, app_id = name
        if (entry := self._entries.get(app_id, {}).get(hostname)) is None:
            return
        self._set_probed(name, entry, is_served=False)
        del self._entries[app_id][hostname]
        if not self._entries[app_id]:
            del self._entries[app_id]
        if others := tuple(app for app in self._apps_by_hostname.pop(hostname) if app != app_id):
            self._apps_by_hostname[hostname] = others
        self.problems.update(name, None)
        self._set_status(name, entry, None)

    def _set_status(self, name: Name, entry: _Entry, after: Status | None) -> None:
        before = entry.status
        entry.status = after
        if before and after and _summary(before) == _summary(after):
            return
        if before is not None:
            self._counts[before.state, before.reason] -= 1
        if after is not None:
            self._counts[after.state, after.reason] += 1
        transition = Transition(
            kind="hostname" if entry.claim is None else "domain",
            name=name.hostname,
            app_id=name.app_id or None,
            before=before,
            after=after,
        )
        self._publish(transition)


def _summary(status: Status) -> tuple[object, ...]:
    """Return the fields whose change is a transition."""
    return status.state, status.reason, status.is_ready_to_switch


def _may_precede_dns(claim: DomainClaim | None) -> bool:
    """Return whether a name may be verified and have a certificate without ever pointing here."""
    return claim is not None and claim.proof not in (DomainProof.CNAME, DomainProof.SHARED)


def _next_deadline(coverage: Coverage, now: float) -> float:
    if coverage.is_valid(now):
        deadline = coverage.expiring_at if now < coverage.expiring_at else coverage.not_after
        if coverage.trust is None:
            return deadline
        # An intermediate certificate can expire first, and the trust store can change.
        return min(deadline, (now // _REASSESS_SECONDS + 1) * _REASSESS_SECONDS)
    # Rounded, so that all names without a certificate share one deadline.
    recheck = (now // _RECHECK_SECONDS + 1) * _RECHECK_SECONDS
    return coverage.not_before if now < coverage.not_before < recheck else recheck
