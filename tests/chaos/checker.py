"""Checks a history against the guarantees in docs/guarantees.md.

Each check yields one value for every fact that it examines: None if the fact is in order, and
otherwise a description of the violation. Counting the facts shows when a check had nothing to do.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import product
from math import inf
from typing import get_args

from tests.chaos import topology
from tests.chaos.history import (
    AppStatus,
    Delivery,
    Event,
    History,
    Problem,
    Request,
    RequestKind,
    visitor_name,
)
from tests.chaos.schedule import DISK_REPLACEMENTS, FAULTS, STOPS, Step
from tests.chaos.topology import BALANCED_APP, GATEWAYS, HOSTS, MEMBERS, MOVED_APPS
from tests.support.workload.client import PROTOCOLS
from tests.support.workload.unruly import KINDS

Verdicts = Iterator[str | None]

DETECTION_SECONDS = 15
"""How long a new fault may affect requests that have a healthy alternative."""
RECOVERY_SECONDS = 20
"""How long a machine may take to return to service after a fault has healed."""
RESTART_SECONDS = 15
"""An orderly restart must interrupt new requests for less than this."""
PROPAGATION_SECONDS = 2
"""How long a change may take to reach a connected gateway."""
LASTING_SECONDS = 30
"""The duration from which `status` must name a fault."""
STATUS_SECONDS = 20
"""How long an app's status may disagree with its clients."""
MAX_STATUS_SECONDS = 35
"""The same, however many gateways fail meanwhile: a gateway's last report lasts 15 seconds."""
BUDGET_COPY_SECONDS = 10
"""The most recent charges that a Valkey failure may lose: one interval to save, and one to copy."""
FORCED_MOVE_SECONDS = 5
"""How long a running gateway may take to learn of a forced move, once it can reach another."""
MAX_SPOILED_SHARE = 0.05
"""The fraction of its app's reads that a half-broken host may get once it is detected."""
RETURN_SECONDS = 60
"""How long a repaired host may go without requests."""
STALL_SECONDS = 5
"""A read or write that takes this long has waited for a stalled disk or a dropped packet."""

_MIN_READS_FOR_SHARE = 150
_LEFTOVER_SECONDS = 10
_HARMLESS = ("burst", "clone-host", "small-mtu", "half-broken-host")
"""Steps that excuse no error, apart from those that a half-broken host itself produces."""
_RESTARTS = ("restart-gateway", "restart-host")
_OUTAGES = frozenset(
    (
        "kill-gateway",
        "kill-gateway-twice",
        "kill-worker",
        "kill-host",
        "freeze-gateway",
        "freeze-worker",
        "freeze-host",
        "power-loss",
        "packet-loss",
        *DISK_REPLACEMENTS,
        "impostor",
        "join",
        "leave",
        "revoke-host",
        *_RESTARTS,
        *STOPS,
    )
)
"""Steps during which a machine need not serve. Faults of NATS, Valkey and disks are no excuse."""
_GATEWAY_FAILURES = (
    "freeze-gateway",
    "kill-gateway",
    "kill-gateway-twice",
    "power-loss",
    *DISK_REPLACEMENTS,
)
_MAX_CLOCK_SKEW = 30
_HOST_PROBLEMS = ("hosts_unreachable", "app_down", "tunnels_missing")
_MACHINE_PROBLEMS = (
    "gateway_not_reporting",
    "cluster_unreachable",
    "machine_down",
    "changes_blocked",
    "nats_down",
    "nats_degraded",
)
_SPECIFIC_PROBLEMS = {
    "full-disk": ("disk_full", "process_failing"),
    "freeze-valkey": ("redis_down", "process_failing"),
    "freeze-worker": ("process_failing",),
    "clock-step": ("host_clock_skew",),
    "clone-host": ("host_duplicate",),
    "half-broken-host": ("host_avoided",),
}
_ABOUT_THE_REPORTER = (
    "disk_full",
    "process_failing",
    "nats_down",
    "changes_blocked",
    "redis_down",
)
_MAX_SAMPLE_GAP_SECONDS = 10
_LEAK_SECONDS = 180
_LEAK_THRESHOLDS = {"memory_mib": 40, "descriptors": 40}


@dataclass(frozen=True, slots=True)
class Result:
    checked: int
    violations: list[str]


def _verdict(holds: object, time: float, violation: str) -> str | None:
    return None if holds else f"at {time:.1f} s: {violation}"


def writes(history: History) -> Verdicts:
    """No write is applied twice or after being reported unsent, and no acknowledged one is lost."""
    deliveries = Counter(delivery.id for delivery in history.deliveries)
    for write in history.of_kind("write", "wake"):
        applied = deliveries[write.id]
        if write.sent == "none":
            yield _verdict(not applied, write.start, f"{write} was reported unsent, but applied")
        else:
            allowed = (1,) if write.status == 200 else (0, 1)
            yield _verdict(applied in allowed, write.start, f"{write} was applied {applied} times")


def owners(history: History) -> Verdicts:
    """After a move, the old owner acknowledges no write, apart from the exceptions of 20.6."""
    for move, acknowledged in _writes_by_move(history):
        # The new owner's first write shows that the move is over before the command has exited.
        arrivals = [delivery.time for _, delivery in acknowledged if _at_new_owner(delivery, move)]
        moved_at = min([move.end, *arrivals])
        for write, delivery in acknowledged:
            if delivery.time + topology.WRITE_SECONDS > moved_at:
                holds = _at_new_owner(delivery, move) or _is_excused(history, move, write, delivery)
                violation = f"{delivery.host} acknowledged {write} after {move.step}"
                yield _verdict(holds, delivery.time, violation)


def responses(history: History) -> Verdicts:
    """Each client gets its own response, and a truncated response never looks complete."""
    for request in history.requests:
        if request.app == "api" or request.status != 200:
            continue
        expected = str(request.id)
        if request.kind in ("stream", "feed"):
            # A feed never ends, so there is always one more event.
            is_feed = request.kind == "feed"
            numbers = range(request.body.count("\n\n") + 1 if is_feed else topology.STREAM_EVENTS)
            expected = "".join(f"data: {request.id} {number}\n\n" for number in numbers)
        elif request.error:
            continue
        is_partial = request.error or request.abandoned
        intact = expected.startswith(request.body) if is_partial else request.body == expected
        yield _verdict(intact, request.start, f"{request} received {request.body!r}")


def hosts(history: History) -> Verdicts:
    """Requests reach only verified, enrolled hosts of their own app, and no clone of a host."""
    requests = {request.id: request for request in history.requests}
    for delivery in history.deliveries:
        request = requests[delivery.id]
        name = delivery.host
        if (name, request.app) == (topology.SLEEPER, topology.SLEEPING_APP):
            continue
        if name == topology.CLONE:
            name = _disconnected_original(history, delivery.time) or name
        host = HOSTS.get(name)
        if host is None or request.app not in host.apps:
            yield _verdict(False, delivery.time, f"{request} reached {delivery.host}")
            continue
        revoked = any(
            event.step.machine == delivery.host
            and delivery.time < event.revoked[1]
            and _must_know(history, _gateways_of(host.cluster), event.revoked[0], request.start)
            for event in history.events
            if event.revoked
        )
        yield _verdict(not revoked, delivery.time, f"{request} reached revoked {delivery.host}")


def changes(history: History) -> Verdicts:
    """In the end, all gateways agree and have every acknowledged change that no restore undid."""
    for change in _lasting_changes(history):
        expected = (True,) if change.kind == "revoke-key" else (True, False)
        lacking = [
            gateway
            for gateway, keys in history.final_keys.items()
            if keys.get(change.key) not in expected
        ]
        yield _verdict(not lacking, change.end, f"{change} of {change.key} is lost on {lacking}")
    for start, end in (event.rewound for event in history.events if event.rewound):
        for change in history.of_kind("create-key"):
            if change.succeeded and start < change.start and change.end < end:
                remains = any(change.key in keys for keys in history.final_keys.values())
                yield _verdict(not remains, change.end, f"the restore did not undo {change}")
    # The gateways keep listing changes from their own copies after NATS has lost them.
    for gateway, problems in history.final_problems.items():
        is_lost = any(problem.id == "bucket_lost" for problem in problems)
        yield _verdict(not is_lost, history.duration, f"{gateway} reports that NATS lost changes")
    versions = {frozenset(keys.items()) for keys in history.final_keys.values()}
    yield _verdict(len(versions) == 1, history.duration, "the gateways list different API keys")


def revocations(history: History) -> Verdicts:
    """A connected gateway rejects a revoked API key within two seconds."""
    revoked_at = {
        change.key: change.end
        for change in history.of_kind("revoke-key")
        if _stays_closed(history, change)
    }
    for use in history.of_kind("use-key"):
        since = revoked_at.get(use.key)
        if since is not None and _must_know(history, [use.gateway], since, use.start):
            violation = f"{use} used {use.key}, revoked {use.start - since:.1f} s earlier"
            yield _verdict(use.status != 200, use.start, violation)


def guards(history: History) -> Verdicts:
    """A connected gateway refuses a removed user, and a path that `ip_filter` has closed."""
    changes = history.of_kind("change-guards")
    unacknowledged = [change.guards for change in changes if not change.succeeded]
    lasting = [change for change in changes if _stays_closed(history, change)]
    for use in history.of_kind("use-password", "use-path"):
        since = next((change.end for change in lasting if change.guards > use.guards), None)
        # A change that was not acknowledged may have been stored after its successors.
        admitting = topology.CHANGES_PER_USER if use.kind == "use-password" else 1
        if since is None or any(0 <= use.guards - number < admitting for number in unacknowledged):
            continue
        if _must_know(history, [use.gateway], since, use.start):
            violation = f"{use} was admitted by guards replaced {use.start - since:.1f} s earlier"
            yield _verdict(use.status != 200, use.start, violation)


def limits(history: History) -> Verdicts:
    """The rate limit holds for the cluster, or for each process while counting is disturbed."""
    admitted = [request for request in history.of_kind("limited") if request.status == 200]
    admitted.sort(key=lambda request: request.start)
    for index, first in enumerate(admitted):
        end = first.start + topology.RATE_WINDOW
        started = admitted[index : bisect_left(admitted, end, key=lambda request: request.start)]
        window = [other for other in started if other.app == first.app and other.end < end]
        disturbances = [
            event
            for event in history.during(first.start - RECOVERY_SECONDS, end)
            if _disturbs_counters(event.step)
        ]
        processes = 4 if _spare_has_joined(history, first.start, end) else 3
        limit = topology.RATE_LIMITS[first.app]
        tolerance = limit * 2 // 100 if limit > 100 else 0
        allowed = limit * processes if disturbances else limit + tolerance
        violation = f"{len(window)} requests were admitted in one window, instead of {allowed}"
        yield _verdict(len(window) <= allowed, first.start, violation)


def budgets(history: History) -> Verdicts:
    """A daily budget is exceeded only by the calls made around a failure of its counters."""
    calls: dict[tuple[str, float], list[Request]] = defaultdict(list)
    for call in history.of_kind("model"):
        day = (history.started_at + call.start) // 86_400
        if call.succeeded and day == (history.started_at + call.end) // 86_400:
            calls[call.key, day].append(call)
    for (key, _), served in calls.items():
        charged = 0
        disturbances: set[float] = set()
        for call in served:
            nearby = history.during(call.start - DETECTION_SECONDS, call.end + BUDGET_COPY_SECONDS)
            starts = {event.start for event in nearby if _disturbs_counters(event.step)}
            disturbances |= starts
            charged += 0 if starts else topology.CALL_TOKENS
        spent = len(served) * topology.CALL_TOKENS
        budget = topology.DAILY_BUDGET
        holds = charged <= budget and spent <= budget * (1 + len(disturbances))
        yield _verdict(holds, served[-1].start, f"key {key} spent {spent} of {budget} tokens")


def availability(history: History) -> Verdicts:
    """A read succeeds if it has a healthy path, and a write or change if nothing is disturbed.

    A burst loses no client and disturbs nothing. An orderly restart is only a short interruption.
    """
    for event in history.events:
        if event.step.kind in _RESTARTS:
            seconds = _interruption(history, event)
            violation = f"{event.step} interrupted new requests for {seconds:.1f} s"
            yield _verdict(seconds < RESTART_SECONDS, event.start, violation)
        elif event.step.kind == "burst" and not _disturbances(history, event.start, event.end):
            errors = Counter(event.lost).most_common(3)
            violation = f"{event.step} lost {len(event.lost)} clients: {errors}"
            yield _verdict(not event.lost, event.start, violation)
    spoiled = _spoiled_reads(history)
    for request in history.requests:
        events = _disturbances(history, request.start, request.end)
        required = _has_healthy_path(request, events) if request.kind == "read" else not events
        if required and request.id not in spoiled:
            yield _verdict(not request.failed, request.start, f"{request} failed")


def avoidance(history: History) -> Verdicts:
    """Reads avoid a half-broken host once it is detected, and return after its repair."""
    spoiled = _spoiled_reads(history)
    reads = {read.id: read for read in history.of_kind("read") if read.app == BALANCED_APP}
    for event in history.events:
        if event.step.kind != "half-broken-host":
            continue
        during = [read for read in reads.values() if event.overlaps(read.start, read.end)]
        had_effect = any(read.failed and read.id in spoiled for read in during)
        yield _verdict(had_effect, event.start, f"{event.step} failed no read")
        avoidable = {
            read.id
            for read in during
            if read.start > event.start + DETECTION_SECONDS
            and _can_compare_hosts(history, read.start, read.end)
        }
        if len(avoidable) >= _MIN_READS_FOR_SHARE:
            share = len(avoidable & spoiled) / len(avoidable)
            violation = f"{event.step} still got {share:.0%} of {len(avoidable)} reads"
            yield _verdict(share <= MAX_SPOILED_SHARE, event.start, violation)
        deadline = event.end + RETURN_SECONDS
        has_returned = any(
            delivery.id in reads and event.end < delivery.time < deadline
            for delivery in history.deliveries
            if delivery.host == event.step.machine
        )
        is_due = deadline <= history.duration and _can_compare_hosts(history, event.end, deadline)
        if has_returned or is_due:
            yield _verdict(has_returned, deadline, f"no read returned after {event.step}")


def stalls(history: History) -> Verdicts:
    """No read or write fails or waits because of a stalled disk or a small MTU."""
    for request in history.of_kind("read", "write"):
        for event in history.during(request.start, request.end):
            if event.step.kind not in ("stalled-disk", "small-mtu"):
                continue
            if all(other is event for other in _disturbances(history, request.start, request.end)):
                seconds = request.end - request.start
                holds = seconds < STALL_SECONDS and not request.failed
                violation = f"{request} took {seconds:.1f} s during {event.step}"
                yield _verdict(holds, request.start, violation)


def workload(history: History) -> Verdicts:
    """Every kind of request, app and new owner worked, so that the other checks mean something."""
    for move, acknowledged in _writes_by_move(history):
        used = {write.gateway for write, delivery in acknowledged if _at_new_owner(delivery, move)}
        faulty = move.step.away_from
        violation = f"{move.owner} acknowledged no write through {faulty or 'any gateway'}"
        holds = faulty in used if faulty else bool(used)
        yield _verdict(holds, move.end, f"after {move.step}, {violation}")
    compared = {sample.app for sample in history.app_statuses if sample.live and sample.works}
    for app in topology.APPS:
        yield _verdict(app in compared, history.duration, f"{app} was never seen live and working")
    for kind in get_args(RequestKind):
        served = any(request.succeeded for request in history.of_kind(kind))
        yield _verdict(served, history.duration, f"no {kind} request succeeded")
    yield _verdict(history.wakes > 1, history.duration, "the sleeping app never slept and woke")
    succeeded = {(each.kind, each.protocol) for each in history.requests if each.succeeded}
    for kind, protocol in product(("read", "write"), PROTOCOLS):
        violation = f"no {kind} succeeded over {protocol}"
        yield _verdict((kind, protocol) in succeeded, history.duration, violation)
    for app, kind, protocol in product(MOVED_APPS.values(), KINDS, PROTOCOLS):
        name = visitor_name(app, kind, protocol)
        yield _verdict(history.visits.get(name), history.duration, f"no visitor achieved a {name}")


def status(history: History) -> Verdicts:
    """`status` names every lasting fault, and reports nothing once all faults have healed."""
    yield from _avoided_hosts_had_faults(history)
    for event in history.events:
        step = event.step
        if min(step.duration, event.end - event.start) < LASTING_SECONDS:
            continue
        is_half_broken = step.kind == "half-broken-host"
        if is_half_broken and not _can_compare_hosts(history, event.start, event.end):
            continue
        if expected := _expected_problems(step):
            named = any(
                problem.id in expected and _names(problem, step)
                for report in history.statuses
                if event.start <= report.time <= event.end + DETECTION_SECONDS
                for problem in report.problems
            )
            yield _verdict(named, event.start, f"no gateway reported {step}")
    for gateway, problems in history.final_problems.items():
        yield _verdict(not problems, history.duration, f"{gateway} still reports {problems}")


def _avoided_hosts_had_faults(history: History) -> Verdicts:
    """A host is named as avoided only if it, or a link to it, has recently had a fault."""
    for report in history.statuses:
        since = report.time - RETURN_SECONDS - LASTING_SECONDS
        steps = [event.step for event in history.during(since, report.time)]
        faulty = {name for step in steps for name in (step.machine, *step.peers) if name in HOSTS}
        for problem in report.problems:
            if problem.id == "host_avoided":
                is_justified = any(name in problem.text for name in faulty)
                violation = f"{report.gateway} blames a healthy host: {problem.text}"
                yield _verdict(is_justified, report.time, violation)


def recoveries(history: History) -> Verdicts:
    """No problem is reported as resolved while the fault that it describes lasts."""
    for event in history.events:
        # A problem that is active after this time cannot be left over from an earlier fault.
        start = event.start + _LEFTOVER_SECONDS
        active: dict[str, set[tuple[str, str]]] = {}
        for report in history.statuses:
            if not start <= report.time <= event.end:
                continue
            resolved = {problem.key for problem in report.resolved}
            for key in active.get(report.gateway, ()):
                violation = f"{report.gateway} reports {key} as resolved during {event.step}"
                yield _verdict(key not in resolved, report.time, violation)
            active[report.gateway] = {
                problem.key for problem in report.problems if _lasts_with(problem, event.step)
            }


def _lasts_with(problem: Problem, step: Step) -> bool:
    """Return whether a problem is true for as long as a fault lasts, whatever else happens."""
    machine = step.machine
    if machine in HOSTS:
        is_gone = step.kind in ("kill-host", "freeze-host", "power-loss")
        return is_gone and problem.id == "hosts_unreachable" and machine in problem.text
    if step.kind == "full-disk":
        return problem.key == ("disk_full", machine)
    if step.kind not in ("power-loss", "freeze-gateway"):
        return False
    cluster = GATEWAYS[machine]
    keys = [("gateway_not_reporting", f"{cluster}/{machine}")]
    if step.kind == "power-loss":
        keys.append(("machine_down", machine))
    if list(_gateways_of(cluster)) == [machine]:
        keys.append(("cluster_unreachable", cluster))
    return problem.key in keys


def liveness(history: History) -> Verdicts:
    """An app's status agrees with what its clients get, once it has had time to follow a change.

    A status describes the whole installation, so it says nothing about a cut or lossy link.
    """
    first_wrong: dict[tuple[str, str], AppStatus] = {}
    sampled_at: dict[tuple[str, str], float] = {}
    for sample in sorted(history.app_statuses, key=lambda sample: sample.time):
        key = sample.gateway, sample.app
        gap = sample.time - sampled_at.get(key, sample.time)
        sampled_at[key] = sample.time
        steps = [event.step for event in history.during(sample.time, sample.time)]
        has_bad_link = any(step.peers or step.kind == "packet-loss" for step in steps)
        # An app that returns errors of its own is still live.
        may_fail_itself = (
            sample.app == BALANCED_APP
            and sample.live
            and any(step.kind == "half-broken-host" for step in steps)
        )
        if has_bad_link or may_fail_itself:
            first_wrong.pop(key, None)
            continue
        first = first_wrong.pop(key, sample)
        # An app that is not probed has no samples while its limit or budget is used up.
        is_unobserved = sample.app not in topology.OPEN_APPS and gap > _MAX_SAMPLE_GAP_SECONDS
        if is_unobserved or first.live != sample.live:
            first = sample
        if sample.live == sample.works:
            yield None
            continue
        first_wrong[key] = first
        text = f"{sample} has been wrong for {sample.time - first.time:.0f} s"
        deadline = _status_deadline(history, first.time, sample.time)
        yield _verdict(sample.time <= deadline, sample.time, text)


def _status_deadline(history: History, wrong_since: float, now: float) -> float:
    """Return when a status must be right. A failed gateway's last report stays in use a while."""
    failures = [
        event.start
        for event in history.during(wrong_since, now)
        if event.step.machine in GATEWAYS and event.step.kind in _GATEWAY_FAILURES
    ]
    return min(max([wrong_since, *failures]) + STATUS_SECONDS, wrong_since + MAX_STATUS_SECONDS)


def operations(history: History) -> Verdicts:
    """Every operation and repair succeeds when it is repeated, and certificates are renewed."""
    for event in history.events:
        yield _verdict(not event.error, event.start, f"{event.step} failed: {event.error}")
    if history.duration > topology.CERTIFICATE_SECONDS:
        yield _verdict(history.certificates > 1, history.duration, "no certificate was renewed")


def resources(history: History) -> Verdicts:
    """No process's memory or descriptors keep growing.

    Faults cause temporary peaks, so this compares the minimum of each third of a process's life.
    """
    for process, samples in history.usage.items():
        if samples[-1].time - samples[0].time < _LEAK_SECONDS:
            continue
        warm = [sample for sample in samples if sample.time > samples[0].time + 30]
        third = len(warm) // 3
        for resource, threshold in _LEAK_THRESHOLDS.items():
            values = [getattr(sample, resource) for sample in warm]
            lows = [min(values[:third]), min(values[third:-third]), min(values[-third:])]
            growing = min(lows[1] - lows[0], lows[2] - lows[1]) > threshold / 2
            yield _verdict(not growing, warm[-1].time, f"{resource} of {process} grew: {lows}")


def logs(history: History) -> Verdicts:
    """No log has a traceback."""
    yield from history.tracebacks
    if not history.tracebacks:
        yield None


CHECKS: tuple[Callable[[History], Verdicts], ...] = (
    workload,
    writes,
    owners,
    responses,
    hosts,
    changes,
    revocations,
    guards,
    limits,
    budgets,
    availability,
    avoidance,
    stalls,
    status,
    recoveries,
    liveness,
    operations,
    resources,
    logs,
)


def check(history: History) -> dict[str, Result]:
    """Return the result of each check, by name."""
    results = {}
    for function in CHECKS:
        verdicts = list(function(history))
        results[function.__name__] = Result(len(verdicts), [text for text in verdicts if text])
    return results


def _disturbances(history: History, start: float, end: float) -> list[Event]:
    """Return the events that may cause errors in a period."""
    events = history.during(start - RECOVERY_SECONDS, end)
    return [event for event in events if event.step.kind not in _HARMLESS]


def _spoiled_reads(history: History) -> set[int]:
    """Return the IDs of the reads that reached a host which was failing them on purpose."""
    reads = {read.id for read in history.of_kind("read") if read.app == BALANCED_APP}
    return {
        delivery.id
        for event in history.events
        if event.step.kind == "half-broken-host"
        for delivery in history.deliveries
        if delivery.id in reads
        and delivery.host == event.step.machine
        and event.start <= delivery.time <= event.end
    }


def _can_compare_hosts(history: History, start: float, end: float) -> bool:
    """Return whether the gateways reach both hosts of `BALANCED_APP`, and keep their scores."""
    for event in _disturbances(history, start, end):
        step = event.step
        if step.machine in HOSTS and BALANCED_APP not in HOSTS[step.machine].apps:
            continue
        if _is_outage(step) or step.peers or step.kind in ("upgrade", "rotate"):
            return False
    return True


def _writes_by_move(history: History) -> Iterator[tuple[Event, list[tuple[Request, Delivery]]]]:
    """Yield each completed move, with its app's acknowledged writes until the next move begins."""
    for move in (event for event in history.events if event.owner):
        app = move.step.app
        starts = [event.start for event in history.events if event.step.app == app]
        until = min((start for start in starts if start > move.start), default=inf)
        by_id = {
            write.id: write
            for write in history.of_kind("write")
            if write.app == app and write.status == 200
        }
        acknowledged = [
            (by_id[delivery.id], delivery)
            for delivery in history.deliveries
            # The check `hosts` covers clones and impostors.
            if delivery.id in by_id
            and delivery.host in HOSTS
            and move.start <= delivery.time < until
        ]
        yield move, acknowledged


def _at_new_owner(delivery: Delivery, move: Event) -> bool:
    return HOSTS[delivery.host].cluster == move.owner


def _is_excused(history: History, move: Event, write: Request, delivery: Delivery) -> bool:
    """Return whether every gateway on a write's path to the old owner may have missed the move."""
    if write.start > max(move.end, _unaware_until(history, move, write.gateway, delivery.time)):
        return False
    senders = _gateways_of(HOSTS[delivery.host].cluster)
    if write.gateway in senders and delivery.host != "tunnel-1":
        senders = [write.gateway]  # Only a request for a tunnel host is forwarded to a sibling.
    return any(
        delivery.time <= _unaware_until(history, move, sender, delivery.time) for sender in senders
    )


def _unaware_until(history: History, move: Event, gateway: str, now: float) -> float:
    """Return until when a gateway may send writes to the old owner, or -inf if it never may.

    A restart after `now` neither excuses nor condemns what the gateway did before.
    """
    events = [event for event in history.during(move.start, inf) if event.step.machine == gateway]
    # The starts from a disk that can predate the move.
    boots = {
        event.booted: event.step.kind
        for event in events
        if event.booted is not None
        and event.start <= now
        and (event.start < move.end or event.step.kind == "old-disk")
    }
    if gateway not in move.skipped and DISK_REPLACEMENTS.isdisjoint(boots.values()):
        return -inf
    isolations = sorted((event.start, event.end) for event in events if _isolates(event.step))
    since = max([move.end, *boots])
    if since > move.end and not any(start <= since <= end for start, end in isolations):
        return -inf  # A starting gateway queries the others before it sends any write.
    for start, end in isolations:
        if start < since + FORCED_MOVE_SECONDS:
            since = max(since, end)
    return since + FORCED_MOVE_SECONDS


def _isolates(step: Step) -> bool:
    """Return whether a step keeps its gateway from both NATS and all other gateways."""
    is_cut_off = step.kind.endswith("partition") and {step.machine, *step.peers} >= set(MEMBERS)
    return is_cut_off or step.kind == "freeze-gateway"


def _disconnected_original(history: History, time: float) -> str | None:
    """Return the host that is being cloned, if one of its gateways may not have heard from it."""
    steps = [event.step for event in history.during(time - RECOVERY_SECONDS, time)]
    for clone in (step for step in steps if step.kind == "clone-host"):
        gateways = _gateways_of(HOSTS[clone.machine].cluster)
        kinds = {step.kind for step in steps if step.machine in gateways}
        if kinds & {"join", "wipe-machine", "packet-loss"}:
            return clone.machine
    return None


def _interruption(history: History, restart: Event) -> float:
    """Return the seconds from the first to the last new request that only a restart has failed.

    While another gateway of its cluster serves, a stopping gateway lets its requests finish. Its
    own address therefore counts only from its exit, which is the end of the event.
    """
    machine = restart.step.machine
    others = (name for name in topology.MEMBERS if name != machine)
    has_sibling = any(GATEWAYS[name] == GATEWAYS.get(machine) for name in others)
    starts = [
        request.start
        for request in history.of_kind("read", "write", "stream")
        if request.failed
        and request.start
        >= (restart.end if has_sibling and request.gateway == machine else restart.start)
        and _disturbances(history, request.start, request.end) == [restart]
    ]
    return max(starts) - min(starts) if starts else 0.0


def _gateways_of(cluster: str) -> list[str]:
    return [name for name in GATEWAYS if GATEWAYS[name] == cluster]


def _spare_has_joined(history: History, start: float, end: float) -> bool:
    joins = sum(event.step.kind == "join" and event.start < end for event in history.events)
    leaves = sum(event.step.kind == "leave" and event.end < start for event in history.events)
    return joins > leaves


def _lasting_changes(history: History) -> Iterator[Request]:
    """Yield the acknowledged changes, except those made between a backup and its restore."""
    for change in history.of_kind("create-key", "revoke-key"):
        kinds = [event.step.kind for event in history.during(change.start, change.end)]
        if change.succeeded and "restore" not in kinds:
            yield change


def _stays_closed(history: History, change: Request) -> bool:
    """Return whether a change was acknowledged, and not while a restore was writing."""
    events = history.during(change.start, change.end)
    return change.succeeded and all(change.end < each.rewound[1] for each in events if each.rewound)


def _must_know(history: History, gateways: Iterable[str], changed_at: float, now: float) -> bool:
    """Return whether the gateways have had an undisturbed period in which to apply a change."""
    gateways = set(gateways)
    disturbed = []
    for event in history.during(changed_at - RECOVERY_SECONDS, now):
        step = event.step
        if not _disturbs_replication(step):
            continue
        concurrent = history.during(event.start, event.end + RECOVERY_SECONDS)
        quorum_at_risk = sum(_disturbs_replication(other.step) for other in concurrent) > 1
        if quorum_at_risk or step.kind not in FAULTS or gateways & {step.machine, *step.peers}:
            disturbed.append((event.start, event.end + RECOVERY_SECONDS))
        else:
            # The failed machine may have been the NATS server from which the gateway was reading.
            disturbed.append((event.start, event.start + DETECTION_SECONDS))
            if step.kind in ("packet-loss", "partition", "one-way-partition", *DISK_REPLACEMENTS):
                disturbed.append((event.start, event.end + RECOVERY_SECONDS))
    calm_since = changed_at
    for start, end in sorted(disturbed):
        if start < calm_since + PROPAGATION_SECONDS:
            calm_since = max(calm_since, end)
    return calm_since + PROPAGATION_SECONDS < now


def _disturbs_replication(step: Step) -> bool:
    unrelated = (*MOVED_APPS, *_HARMLESS, "rollout", "clock-step")
    if step.kind.endswith("valkey") or step.kind in unrelated:
        return False
    return step.machine in GATEWAYS


def _disturbs_counters(step: Step) -> bool:
    """Return whether a step can interrupt the Valkey of `east`, or the connections to it."""
    if step.machine in HOSTS or step.kind.endswith("nats"):
        return False
    if step.kind in (*MOVED_APPS, *_HARMLESS, "rollout", "restore", "clock-step", "kill-worker"):
        return False
    return step.kind == "rotate" or GATEWAYS[step.machine] == "east"


def _is_outage(step: Step) -> bool:
    return step.kind in _OUTAGES or (
        step.kind == "clock-step" and abs(step.amount) > _MAX_CLOCK_SKEW
    )


def _has_healthy_path(read: Request, events: list[Event]) -> bool:
    """Return whether a read's gateway could reach a host, and has had time to find that path."""
    app_hosts = {name: host for name, host in HOSTS.items() if read.app in host.apps}
    down = set()
    cut = set()
    for event in events:
        step = event.step
        if step.machine in HOSTS and step.machine not in app_hosts:
            continue
        if _is_outage(step):
            down.add(step.machine)
        cut |= {frozenset((step.machine, peer)) for peer in step.peers}
        is_orderly = step.kind in ("join", "leave", *_RESTARTS)
        is_sudden = not is_orderly and (_is_outage(step) or step.peers)
        if is_sudden and read.start < event.start + DETECTION_SECONDS:
            return False

    def connected(first: str, second: str) -> bool:
        return not down & {first, second} and frozenset((first, second)) not in cut

    for name, host in app_hosts.items():
        # Within its own cluster, a gateway forwards requests only for tunnel hosts.
        if GATEWAYS[read.gateway] == host.cluster and name != "tunnel-1":
            relays = [read.gateway]
        else:
            relays = [
                relay for relay in (read.gateway, *MEMBERS) if GATEWAYS[relay] == host.cluster
            ]
        if any(connected(read.gateway, relay) and connected(relay, name) for relay in relays):
            return True
    return False


def _names(problem: Problem, step: Step) -> bool:
    # These problems have several causes, and must give the right one.
    causes = {
        "changes_blocked": "too few machines",
        "process_failing": "workers" if step.kind == "freeze-worker" else "supervisor",
    }
    if causes.get(problem.id, "") not in problem.text:
        return False
    if step.machine in problem.text:
        return True
    if f"{GATEWAYS.get(step.machine)}/{step.machine}" not in problem.reporters:
        return False
    # A partition has two ends, and either end may report that it has lost the other.
    others = list(step.peers)
    if problem.id == "cluster_unreachable":
        others += [f"Cluster {GATEWAYS[peer]} " for peer in step.peers if peer in GATEWAYS]
    return problem.id in _ABOUT_THE_REPORTER or any(other in problem.text for other in others)


def _expected_problems(step: Step) -> tuple[str, ...]:
    """Return the problems that may name a fault, or none if the fault need not be reported."""
    if step.kind == "packet-loss":
        return ()  # TCP hides it.
    if step.kind == "small-mtu":
        return ()  # It must have no effect.
    if step.kind == "clock-step" and (not _is_outage(step) or step.machine == "tunnel-1"):
        return ()  # The step is tolerated, and a tunnel host needs no accurate clock.
    if step.kind == "clock-step" and step.machine in GATEWAYS:
        return ()  # A running gateway tolerates steps of its own clock.
    if step.machine not in HOSTS:
        return _SPECIFIC_PROBLEMS.get(step.kind, _MACHINE_PROBLEMS)
    own_gateways = _gateways_of(HOSTS[step.machine].cluster)
    if step.kind == "full-disk" or (step.peers and not set(step.peers) & set(own_gateways)):
        return ()  # A running host needs neither its disk nor another cluster's gateways.
    return _SPECIFIC_PROBLEMS.get(step.kind, _HOST_PROBLEMS)
