"""Detects unavailable and untrusted hosts.

The monitor is updated incrementally, so healthy hosts add no cost to a check.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from smartgw.base.wording import pluralize, summarize_names
from smartgw.control.health.events import EventKind, EventLog
from smartgw.features.hosts.problems import (
    HOST_CLOCK_SKEW,
    HOST_DUPLICATE,
    HOST_UNTRUSTED,
    HOSTS_UNREACHABLE,
)
from smartgw.features.hosts.registry.anomalies import Duplicate
from smartgw.features.hosts.registry.records import HostRecord, HostState
from smartgw.telemetry.problem import (
    Finding,
    ProblemKey,
    Severity,
    Subject,
    SubjectKind,
    render_finding,
)
from smartgw_hosts.protocol.challenge import Proof
from smartgw_hosts.protocol.messages import (
    APP_UNHEALTHY,
    APP_UNREACHABLE,
    APP_UNRESPONSIVE,
    RejectionReason,
)
from smartgw_hosts.protocol.release import is_outdated
from smartgw_hosts.tunnel.inventory import split_host_id

_VERIFICATION: Final = "verification: "
_UNTRUSTED: Final = frozenset(
    {
        str(RejectionReason.NOT_ENROLLED),
        str(RejectionReason.WRONG_CLUSTER),
        str(RejectionReason.EXPIRED_ENROLLMENT),
        str(RejectionReason.KEY_CHANGED),
    }
)
_BENIGN_REASONS: Final = frozenset({"left", "verified", "unverified", "restored"})
_FIXES: Final = {
    APP_UNREACHABLE: "start the app. The host process is already running.",
    APP_UNHEALTHY: "read the app's log to see why it fails its health check.",
    APP_UNRESPONSIVE: "check whether the app is frozen or overloaded, and restart it if needed.",
    **{
        f"{_VERIFICATION}{proof}": "another program is listening on the host's port. To find it: "
        "ss -ltnp"
        for proof in (Proof.BAD_STATUS, Proof.BAD_ANSWER, Proof.BAD_SIGNATURE)
    },
    **{
        f"{_VERIFICATION}{proof}": "check that the host is running, and that the gateways can "
        "reach the address that it announces. For that address: smartgw hosts"
        for proof in (Proof.REFUSED, Proof.TIMEOUT, Proof.UNREACHABLE)
    },
}
_HOST_FIX: Final = (
    "check that the host is running and can reach every gateway. If you used --install: "
    "systemctl status 'smartgw-host@*'"
)
_MIXED_FIX: Final = "check the host process and the app. For each host's reason: smartgw hosts"


class HostMonitor:
    """Tracks unhealthy hosts and the last host that each app has lost.

    `cluster` and `release` are those of this gateway. Tunneled hosts have no address here.

    Attributes:
        changes: The number of host changes so far.
        outdated: The hosts that have an older version or whose Python has changed, by ID.
    """

    def __init__(self, cluster: str, events: EventLog, release: str = "") -> None:
        self.changes = 0
        self.outdated: dict[str, HostRecord] = {}
        self._cluster = cluster
        self._events = events
        self._release = release
        self._hosts: dict[str, HostRecord] = {}
        self._unhealthy: dict[str, HostRecord] = {}
        self._revoked: set[str] = set()
        self._last_lost: dict[str, HostRecord] = {}

    @property
    def healthy(self) -> int:
        """The number of healthy hosts."""
        return len(self._hosts) - len(self._unhealthy)

    def apply_changes(self, updates: Iterable[HostRecord], removed: Iterable[str]) -> None:
        """Apply changed and removed hosts."""
        for record in updates:
            before = self._hosts.get(record.host_id)
            self._replace(record.host_id, before, record)
            if before is None or (before.state, before.reason) != (record.state, record.reason):
                description = f"{record.state} ({record.reason})"
                apps = record.apps or (before.apps if before else ())
                self._events.record(EventKind.HOST, record.host_id, description, apps)
        for host_id in removed:
            if (before := self._hosts.get(host_id)) is not None:
                self._replace(host_id, before, after=None)

    def _replace(self, host_id: str, before: HostRecord | None, after: HostRecord | None) -> None:
        self.changes += 1
        if after is not None and after.state is HostState.HEALTHY:
            for app_id in after.apps if self._last_lost else ():
                self._last_lost.pop(app_id, None)
        elif after is not None and after.reason == RejectionReason.NOT_ENROLLED:
            # Starting a revoked host again would not help.
            for app_id in before.apps if before else ():
                if (last := self._last_lost.get(app_id)) and last.host_id == host_id:
                    del self._last_lost[app_id]
        elif before is not None and (
            before.state is HostState.HEALTHY or before.reason == "restored"  # it used to serve
        ):
            self._last_lost.update(dict.fromkeys(before.apps, before))
        if after is None or after.reason != RejectionReason.NOT_ENROLLED:
            self._revoked.discard(host_id)
        elif _was_enrolled(after) or (before is not None and _was_enrolled(before)):
            self._revoked.add(host_id)
        self._unhealthy.pop(host_id, None)
        self.outdated.pop(host_id, None)
        if after is None:
            del self._hosts[host_id]
            return
        self._hosts[host_id] = after
        if after.python_changed or is_outdated(after.release, self._release):
            self.outdated[host_id] = after
        if after.state is not HostState.HEALTHY:
            self._unhealthy[host_id] = after

    # ---- findings ----

    def faults(
        self,
        *,
        skewed: Sequence[HostRecord],
        duplicates: Iterable[Duplicate] = (),
        is_down: Callable[[str], bool] = lambda app_id: False,
        may_stop: Callable[[str], bool] = lambda app_id: False,
    ) -> Iterator[Finding]:
        """Yield findings about hosts. The status feature reports what they mean for apps.

        Args:
            skewed: hosts whose messages are ignored because of clock skew.
            duplicates: hosts that run twice.
            is_down: returns whether an app is reported as down because of this cluster's hosts.
            may_stop: returns whether nobody would miss an app's hosts.
        """
        for entry in duplicates:
            facts: dict[str, object] = {
                "host": entry.host_id,
                "serving": entry.serving,
                "waiting": entry.waiting,
            }
            yield Finding(HOST_DUPLICATE, facts, Subject(SubjectKind.HOST, entry.host_id))
        if skewed:
            facts = {"hosts": _names(skewed), "why": skewed[0].detail}
            yield Finding(HOST_CLOCK_SKEW, facts, self._subject)
        untrusted: defaultdict[str, list[HostRecord]] = defaultdict(list)
        lost: list[HostRecord] = []
        covered: list[HostRecord] = []
        skewed_ids = {record.host_id for record in skewed}
        for record in self._unhealthy.values():
            # A revocation is deliberate, so it leaves nothing for an operator to fix.
            if record.host_id in skewed_ids or record.host_id in self._revoked:
                continue
            if record.reason in _UNTRUSTED:
                untrusted[record.reason].append(record)
            elif _is_lost(record) and not (record.apps and all(map(may_stop, record.apps))):
                is_covered = record.apps and all(map(is_down, record.apps))
                (covered if is_covered else lost).append(record)
        for reason, records in sorted(untrusted.items()):
            yield _untrusted_finding(reason, records, self._cluster)
        if lost:
            yield replace(self._unreachable_finding(lost), cause=_down_app(lost, is_down))
        elif covered:
            cause = _down_app(covered[:1], is_down)
            yield replace(self._unreachable_finding(covered), cause=cause, repeats_cause=True)

    def forget_apps(self, expected: Callable[[str], bool]) -> None:
        """Forget the expired hosts of apps that are not `expected` to return."""
        for app_id, last in self._last_lost.copy().items():
            if last.host_id not in self._hosts and not expected(app_id):
                del self._last_lost[app_id]

    def restart_advice(self, apps: Sequence[str]) -> tuple[str, str] | None:
        """Return a sentence about the hosts that these apps have lost, and the next step."""
        wanted = set(apps)
        if lost := [
            record
            for record in self._unhealthy.values()
            if _is_lost(record) and not wanted.isdisjoint(record.apps)
        ]:
            problem = render_finding(self._unreachable_finding(lost), self._subject)
            return problem.message, problem.next
        if (last := self._last_lost.get(apps[0])) is None:
            return None
        address = last.address.partition("://")[2]
        sentence = f"The last host was {last.host_id}{address and f' at {address}'}."
        agent, container = split_host_id(last.host_id)
        if container:
            return sentence, f"Start a container of the app, and check that its agent {agent} runs."
        return sentence, (
            f"On {address.rpartition(':')[0] or 'its machine'}: start the host again. "
            f"If you used --install: systemctl start smartgw-host@{last.host_id}"
        )

    @property
    def _subject(self) -> Subject:
        return Subject(SubjectKind.CLUSTER, self._cluster)

    def _unreachable_finding(self, records: Sequence[HostRecord]) -> Finding:
        reasons = sorted({entry.reason.removeprefix(_VERIFICATION) for entry in records})
        fixes = {_FIXES.get(entry.reason, _HOST_FIX) for entry in records}
        addresses = sorted(entry.address.partition("://")[2] for entry in records if entry.address)
        # Hosts that were revoked or have never been verified are excluded from the total.
        excluded = sum(
            entry.verified_at is None or entry.host_id in self._revoked
            for entry in self._unhealthy.values()
        )
        facts = {
            "lost": len(records),
            "all": pluralize(len(self._hosts) - excluded, "host"),
            "are": "is" if len(records) == 1 else "are",
            "cluster": self._cluster,
            "hosts": _names(records),
            "at": f" ({summarize_names(addresses)})" if addresses else "",
            "why": ", ".join(reasons),
            "next": fixes.pop() if len(fixes) == 1 else _MIXED_FIX,
        }
        return Finding(HOSTS_UNREACHABLE, facts, self._subject)


def _was_enrolled(record: HostRecord) -> bool:
    """Return whether a host has had an enrollment, without which it gets no apps or challenges."""
    return bool(record.apps) or record.verified_at is not None


def _down_app(hosts: Sequence[HostRecord], is_down: Callable[[str], bool]) -> ProblemKey | None:
    """Return the problem of an app that is down, if it has lost all of these hosts."""
    shared = set(hosts[0].apps).intersection(*(host.apps for host in hosts[1:]))
    app_id = min(filter(is_down, shared), default=None)
    return None if app_id is None else ("app_down", Subject(SubjectKind.APP, app_id))


def _is_lost(record: HostRecord) -> bool:
    """Return whether an unhealthy host used to work, and has neither left nor lost our trust."""
    is_fault = record.reason not in _BENIGN_REASONS and record.reason not in _UNTRUSTED
    return is_fault and record.verified_at is not None


def _untrusted_finding(reason: str, records: Sequence[HostRecord], cluster: str) -> Finding:
    facts = {
        "hosts": _names(records),
        "why": reason,
        "next": "To enroll a host: smartgw hosts enroll HOST --key KEY --app APP",
    }
    # A host that was verified before is legitimate, so losing its enrollment deserves a warning.
    was_verified = any(record.verified_at is not None for record in records)
    severity = Severity.WARNING if was_verified else Severity.INFO
    subject = Subject(SubjectKind.CLUSTER, cluster)
    return Finding(HOST_UNTRUSTED, facts, subject, severity)


def _names(records: Sequence[HostRecord]) -> str:
    return summarize_names(sorted(record.host_id for record in records))
