"""Keeps the state of a cluster's direct hosts, and decides which of them get requests.

The pool is a deterministic state machine without I/O. Its inputs are messages, verdicts,
enrollments and times. It returns actions for its caller to execute. Only healthy hosts get
requests. A host starts as provisional, and needs three things to be healthy:

- An enrollment, which makes it trusted. Its grant is that enrollment, or the reason why it has no
  valid one. Unenrolled hosts are only listed, within limits on their number and memory.
- A passed check, also called a challenge or verification: the host proves at its address that it
  has its key. A ticket identifies each check, and the result is a verdict.
- A lease, which its messages renew. A lease that has run out expires once NATS answers a PING,
  which shows that the heartbeats were not merely held up.

Announcements and heartbeats carry the host's `description`, and leave messages have none. `boot`
identifies the sending process and increases with each start, and `sequence` counts that process's
messages. `claims` is the content of a message whose signature may not be verified yet.

A move is a healthy host's change of address. The new address waits in `pending_address` until it
passes a check, while requests still go to the old one.

NATS is degraded while one of its servers is unreachable or partitioned, so that the heartbeats of a
running host may be lost. Checks then take the place of heartbeats.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from smartgw.features.hosts.registry.clock import WallClock
from smartgw.features.hosts.registry.grants import (
    Grant,
    Grants,
    Host,
    authenticate,
    check_process,
    partition_apps,
    signer,
)
from smartgw.features.hosts.registry.health_checks import CheckIds, HealthCheckSchedule
from smartgw.features.hosts.registry.leases import Leases
from smartgw.features.hosts.registry.records import (
    TRANSITIONS,
    Action,
    HostEvent,
    HostRecord,
    HostState,
    Ignored,
    KnownHost,
    PingNats,
    PoolSettings,
    Remove,
    Update,
    Verify,
)
from smartgw.features.hosts.registry.timers import Timers
from smartgw_hosts.protocol.challenge import Verdict
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.messages import (
    UNREADY_REASONS,
    Description,
    HostMessageRefused,
    Message,
    MessageKind,
    RejectionReason,
    SignedMessage,
)

_PROVISIONAL, _HEALTHY, _UNHEALTHY = HostState.PROVISIONAL, HostState.HEALTHY, HostState.UNHEALTHY


SILENT_HOST_CHALLENGE_RATE = 100.0
"""Maximum total challenges per second to hosts that are silent while NATS is degraded."""
RECORD_BYTES = 1024
"""Estimated memory for an unenrolled host's record, excluding its message."""


class Pool:
    """The hosts of one cluster. Methods that change the state return actions.

    `now` is monotonic time. `wall_ms` and `wall_s` are the system's Unix time, and `wall` is
    `_clock`'s estimate of it, which ignores sudden jumps. `size` is a message's length in bytes.

    Attributes:
        counters: the number of refused messages by reason, and of refused apps.
        on_grant_change: callbacks that get the ID of each host whose enrollment has changed or
            expired, even if the host is not in the pool.
        _checks, _move_checks: the checks of current addresses, and of pending addresses.
        _removals: when to forget each host that is not healthy.
        _silent: the healthy hosts whose lease has run out while NATS was degraded.
        _changed, _actions: the changed host IDs and the other actions, until they are returned.
    """

    def __init__(self, cluster: str, settings: PoolSettings | None = None) -> None:
        self.cluster = cluster
        self.settings = settings or PoolSettings()
        self.counters: dict[str, int] = dict.fromkeys(RejectionReason, 0)
        self.on_grant_change: list[Callable[[str], None]] = []
        self._hosts: dict[str, Host] = {}
        self._grants = Grants(cluster)
        self._clock = WallClock(self.settings.skew)
        self._leases = Leases(self.settings.heartbeat * self.settings.missed)
        # Separate schedules verify `address` and `pending_address`. `address` is not challenged
        # until the first verdict on `pending_address`, and after that only on its regular schedule.
        self._tickets = CheckIds()
        self._checks = HealthCheckSchedule(self._tickets)
        self._move_checks = HealthCheckSchedule(self._tickets)
        self._removals = Timers()
        self._nats_is_degraded = False
        self._silent: set[str] = set()
        self._unenrolled_count = 0
        self._unenrolled_bytes = 0
        self._changed: dict[str, None] = {}  # an ordered set of host IDs
        self._actions: list[Action] = []

    def configure(self, settings: PoolSettings) -> None:
        """Change the settings. Each host's timers adopt them when they are next renewed."""
        self.settings = settings
        self._clock.skew = settings.skew
        self._leases.duration = settings.heartbeat * settings.missed

    # Queries.

    def silent_hosts(self) -> list[str]:
        """Return the healthy hosts that have outlived their lease because NATS is degraded."""
        return sorted(self._silent)

    def has_late_host(self, now: float) -> bool:
        """Return whether a healthy host has missed a heartbeat."""
        return self._leases.has_late(1.5 * self.settings.heartbeat, now)

    def records(self) -> list[HostRecord]:
        """Return all hosts, oldest first."""
        return [host.record for host in self._hosts.values()]

    def record(self, host_id: str) -> HostRecord | None:
        """Return a host, or None if it is unknown."""
        host = self._hosts.get(host_id)
        return None if host is None else host.record

    def last_seen(self, host_id: str) -> float:
        """Return the time of a host's last message. Raises KeyError if it is unknown."""
        return self._hosts[host_id].last_seen

    def is_running(self, host_id: str, now: float) -> bool:
        """Return whether a host is running, even if its app is not ready. Raises KeyError."""
        host = self._hosts[host_id]
        is_app_down = host.record.reason in UNREADY_REASONS and self._counts_as_running(host, now)
        return host.record.state is not _UNHEALTHY or is_app_down

    @property
    def enrollments(self) -> Mapping[str, Enrollment]:
        """The enrollment list by host id. See `Grants.entries`."""
        return self._grants.entries

    def grant(self, host_id: str, now: float, wall_s: float) -> Grant:
        """Return what a host may serve, or why it is not trusted."""
        grant = self._grants.enrolled(host_id, self._clock.peek(now, wall_s))
        if isinstance(grant, Enrollment):
            # An expired enrollment is valid again if the clock has jumped back. Its expiry timer
            # has already fired, so set it again.
            self._grants.watch(host_id)
        return grant

    def is_ticket_valid(self, ticket: int) -> bool:
        """Return whether the verdict for a `Verify` would still count. If not, skip the check."""
        return self._checks.is_valid(ticket) or self._move_checks.is_valid(ticket)

    def signer(self, claims: Message, now: float, wall_ms: int) -> PublicKey | None:
        """Return the key that must have signed a message, or None if no key is acceptable."""
        host, grant = self._look_up(claims, self._clock.peek(now, wall_ms / 1000))
        try:
            return signer(claims, host, grant)
        except HostMessageRefused:
            return None

    def is_new_message(self, claims: Message, now: float, wall_ms: int) -> bool:
        """Return whether an enrolled host's announcement or heartbeat follows all accepted ones.

        This compares only `boot` and `sequence`, so it works even if the host's clock is wrong.
        """
        host, grant = self._look_up(claims, self._clock.peek(now, wall_ms / 1000))
        if claims.description is None or not isinstance(grant, Enrollment):
            return False
        if host is None:
            return True
        return (claims.boot, claims.sequence) > (host.record.boot, host.sequence)

    def idle(self, now: float, wall_s: float) -> bool:
        """Return whether `tick` would do nothing."""
        expiry_is_due = self._grants.next_expiry(self._clock.estimate(now, wall_s)) is not None
        check_is_due = self._checks.any_due(now) or self._move_checks.any_due(now)
        removal_is_due = not self._leases.on_hold(now) and self._removals.first(now) is not None
        ping_is_due = self._leases.needs_ping(now)
        return not (expiry_is_due or check_is_due or removal_is_due or ping_is_due)

    # Inputs.

    def receive(self, signed: SignedMessage, now: float, wall_ms: int) -> list[Action]:
        """Process a message, or refuse it and count the reason."""
        try:
            self._process_message(signed, now, wall_ms / 1000)
        except HostMessageRefused as refused:
            self.counters[refused.reason] += 1
            self._actions.append(Ignored(signed.claims.host_id, refused.reason, refused.detail))
        return self._take_actions()

    def refuse(self, reason: RejectionReason) -> None:
        """Count a message that `messages.decode` refused."""
        self.counters[reason] += 1

    def verdict(self, ticket: int, verdict: Verdict, now: float) -> list[Action]:
        """Process the result of a verification. Ignore an outdated ticket."""
        if (host_id := self._checks.end(ticket)) is not None:
            self._apply_verdict(self._hosts[host_id], verdict, now)
        elif (host_id := self._move_checks.end(ticket)) is not None:
            self._apply_move_verdict(self._hosts[host_id], verdict, now)
        return self._take_actions()

    def suspect(self, host_id: str, now: float) -> list[Action]:
        """Verify a host now, because it refused a connection."""
        host = self._hosts.get(host_id)
        if host is not None and host.record.state is _HEALTHY:
            if host.record.pending_address:
                self._check_move(host, now)  # the host has probably left its old address
            else:
                self._check(host, now)
        return self._take_actions()

    def enroll(
        self,
        enrollments: Iterable[Enrollment],
        now: float,
        wall_s: float,
        *,
        removed: Iterable[str] = (),
    ) -> list[Action]:
        """Add or replace enrollments, and revoke those of the `removed` hosts immediately."""
        wall = self._clock.estimate(now, wall_s)
        for host_id in self._grants.update(enrollments, removed):
            self._apply_enrollment_change(host_id, now, wall)
        return self._take_actions()

    def restore(self, hosts: Iterable[KnownHost], now: float, wall_s: float) -> list[Action]:
        """Add the hosts known before a restart. Call after `enroll` and before NATS connects.

        Hosts without a valid enrollment are skipped. The others are verified before they receive
        requests, and their leases start when NATS connects.
        """
        self._leases.nats_lost(now)  # suspends lease expiry until NATS answers
        wall = self._clock.estimate(now, wall_s)
        for known in hosts:
            grant = self._grants.enrolled(known.host_id, wall)
            is_enrolled = isinstance(grant, Enrollment) and grant.key == known.description.key
            if known.host_id in self._hosts or not is_enrolled:
                continue
            # Add the host as if it had sent a heartbeat. Real sequence numbers start at 1, so none
            # of its real messages looks like a replay.
            message = Message(
                kind=MessageKind.HEARTBEAT,
                host_id=known.host_id,
                boot=known.boot,
                sequence=0,
                time_ms=0,
                description=known.description,
            )
            try:
                self._add_host(message, known.description, grant, size=0, now=now)
            except HostMessageRefused as refused:
                self.counters[refused.reason] += 1
                continue
            self._change(self._hosts[known.host_id], reason="restored")
        return self._take_actions()

    def tick(self, now: float, wall_s: float) -> list[Action]:
        """Process everything that is due. Call it about once a second."""
        wall = self._clock.estimate(now, wall_s)
        while (host_id := self._grants.expired(wall)) is not None:
            self._apply_enrollment_change(host_id, now, wall)
        while (host_id := self._checks.due(now)) is not None:
            self._run_due_check(self._hosts[host_id], now)
        while (host_id := self._move_checks.due(now)) is not None:
            self._check_move(self._hosts[host_id], now)
        # After a NATS outage or a stall, silence does not show that a host is gone.
        if not self._leases.on_hold(now):
            self._remove_inactive(now)
        if self._leases.start_ping(now):
            self._actions.append(PingNats())
        return self._take_actions()

    def nats_lost(self, now: float) -> list[Action]:
        """Keep all hosts until NATS responds again."""
        self._leases.nats_lost(now)
        return self._take_actions()

    def nats_degraded(self, degraded: bool, now: float) -> list[Action]:
        """Record whether a NATS server is unreachable or partitioned.

        While NATS is degraded, missed heartbeats do not prove that a host is down, so challenges
        determine whether a silent host keeps receiving requests.
        """
        self._nats_is_degraded = degraded
        return self._take_actions()

    def nats_answered(self, sent_at: float, now: float) -> list[Action]:
        """Expire the leases that had run out by `sent_at`, now that NATS has answered that PING.

        Call this after processing all messages that arrived before the reply. The reply may also
        end an outage, in which case no lease expires.
        """
        was_down = self._leases.nats_down
        for host_id in self._leases.nats_answered(sent_at, now):
            if self._nats_is_degraded:
                self._challenge_silent_host(self._hosts[host_id], now)
                continue
            missed = f"missed {self.settings.missed} heartbeats"
            self._transition(
                self._hosts[host_id], HostEvent.LEASE_OVER, "lease_expired", now, missed
            )
        has_recovered = was_down and not self._leases.nats_down
        if has_recovered:
            self._spread_overdue_checks(now)
        return self._take_actions()

    def stalled(self, seconds: float, now: float) -> list[Action]:
        """Renew all leases after this process did not run for `seconds`.

        Heartbeats may be lost or still queued, which is not the hosts' fault. After a stall that
        was long enough to lose a message, call this before any other input.
        """
        if seconds > 0:
            self._leases.extend(now)
            self._spread_overdue_checks(now)
        return self._take_actions()

    # Messages.

    def _look_up(self, claims: Message, wall: float) -> tuple[Host | None, Grant]:
        return self._hosts.get(claims.host_id), self._grants.enrolled(claims.host_id, wall)

    def _process_message(self, signed: SignedMessage, now: float, wall_s: float) -> None:
        """Authenticate a message and apply it to its host. Raises HostMessageRefused."""
        host, grant = self._look_up(signed.claims, self._clock.estimate(now, wall_s))
        message = authenticate(signed, host, grant, self._clock, now, wall_s)
        if host is None:
            if message.description is not None:  # an unknown host that leaves needs no record
                self._add_host(message, message.description, grant, signed.size, now)
            return
        # This refuses replays, and other processes that use the same host ID.
        check_process(message, host, self.settings.heartbeat, now)
        if message.description is not None:
            self._update_host(host, message, message.description, grant, signed.size, now)
        else:
            self._process_leave(host, message, now)
        host.time_ms = message.time_ms

    def _process_leave(self, host: Host, message: Message, now: float) -> None:
        """Take a host out of service after its leave message."""
        host.sequence = message.sequence
        host.last_seen = now
        self._change(host, boot=message.boot)
        # An enrolled host keeps its record, so that replaying old messages cannot bring it back.
        event = HostEvent.LEFT if host.trusted else HostEvent.FORGOTTEN
        self._transition(host, event, "left", now)

    def _add_host(
        self, message: Message, description: Description, grant: Grant, size: int, now: float
    ) -> None:
        """Add a new host as provisional, and start its first check if it is enrolled.

        Raises HostMessageRefused if the pool has no room for it.
        """
        trusted = isinstance(grant, Enrollment)
        if trusted:
            cost = 0  # only unenrolled hosts count toward the memory limit
            enrolled_count = len(self._hosts) - self._unenrolled_count
            if enrolled_count >= self.settings.max_hosts:
                raise HostMessageRefused(
                    RejectionReason.TOO_MANY, f"{self.settings.max_hosts} hosts are known"
                )
        else:
            cost = size + RECORD_BYTES
            self._require_unenrolled_capacity(added_hosts=1, added_bytes=cost)
        record = HostRecord(
            host_id=message.host_id,
            boot=message.boot,
            address=description.address,
            key=description.key,
            apps=(),
            refused_apps=(),
            weight=description.weight,
            region=description.region,
            version=description.version,
            release=description.release,
            python_changed=description.python_changed,
            state=_PROVISIONAL,
            reason=str(grant) if isinstance(grant, RejectionReason) else "unverified",
            since=now,
            http2=description.http2,
            one_spelling=description.one_spelling,
            machine=description.machine,
            machine_since=description.machine_since,
        )
        host = Host(record, description, message.sequence)
        self._hosts[message.host_id] = host
        host.time_ms = message.time_ms
        host.trusted = trusted
        self._set_unenrolled_cost(host, cost)
        self._changed[message.host_id] = None
        self._set_apps(host, grant)
        self._removals.set(message.host_id, self._removal_time(host))
        if trusted:
            self._check(host, now)

    def _update_host(
        self,
        host: Host,
        message: Message,
        description: Description,
        grant: Grant,
        size: int,
        now: float,
    ) -> None:
        """Apply an accepted announcement or heartbeat to a known host.

        Raises HostMessageRefused if an unenrolled host's new description exceeds the memory limit.
        """
        record = host.record
        restarted = message.boot != record.boot or description.key != record.key
        changed = restarted or description != host.description
        counts_as_unenrolled = host.cost > 0
        if changed and counts_as_unenrolled:
            cost = size + RECORD_BYTES
            self._require_unenrolled_capacity(added_hosts=0, added_bytes=cost - host.cost)
            self._set_unenrolled_cost(host, cost)
        if restarted:
            # Remember the replaced process, to recognize replays of its messages.
            host.former = record.boot, host.sequence
        host.sequence = message.sequence
        host.last_seen = now
        if record.state is _HEALTHY:
            self._silent.discard(message.host_id)
            self._leases.renew(message.host_id, now)
        if changed:
            self._set_description(host, message.boot, description)
            self._set_apps(host, grant)
        if isinstance(grant, Enrollment) and not host.trusted:
            self._trust(host, grant)
        if restarted:
            # A verdict on the previous process says nothing about this one.
            self._checks.cancel(message.host_id)
            self._drop_move(host)
        if host.trusted and not description.ready:
            self._mark_unready(host, now)
        self._update_address(host, description.address, now)
        if host.trusted and description.ready:
            announced = message.kind is MessageKind.ANNOUNCE
            self._check_if_needed(host, now, announced=announced, restarted=restarted)

    def _set_description(self, host: Host, boot: int, description: Description) -> None:
        """Store a description, and copy it to the record, except for the address and apps."""
        host.description = description
        self._change(
            host,
            boot=boot,
            key=description.key,
            weight=description.weight,
            region=description.region,
            version=description.version,
            release=description.release,
            python_changed=description.python_changed,
            http2=description.http2,
            one_spelling=description.one_spelling,
            machine=description.machine,
            machine_since=description.machine_since,
        )

    def _update_address(self, host: Host, address: str, now: float) -> None:
        """Record the announced address. A healthy host keeps its current one during the move.

        Announcing the current address again cancels a move.
        """
        record = host.record
        last_announced = record.pending_address or record.address
        if address == last_announced:
            return
        self._drop_move(host)
        if record.state is not _HEALTHY:
            # The old address receives no traffic, so replace it immediately.
            self._checks.cancel(record.host_id)
            self._change(host, address=address, verified_at=None)
        elif address != record.address:
            self._change(host, pending_address=address)
            # The host may stop answering at the old address, which must not count as a failure.
            self._checks.hold(record.host_id, now)

    def _check_if_needed(self, host: Host, now: float, *, announced: bool, restarted: bool) -> None:
        """Start a check if the message that a trusted, ready host has just sent calls for one.

        A plain heartbeat does so only for an unverified address with no check in progress or
        planned, so that heartbeats do not defeat the backoff.

        Args:
            announced: the message is an announcement rather than a heartbeat.
            restarted: it comes from another process, or has another key, than the previous one.
        """
        record = host.record
        if record.pending_address is not None:
            if announced or restarted or not self._move_checks.is_pending(record.host_id):
                self._check_move(host, now)
            return
        if record.state is _HEALTHY:
            # All hosts announce themselves when NATS recovers. Avoid checking them all at once.
            recently_recovered = self._leases.recovered_within(self.settings.reverify, now)
            needed = restarted or (announced and not recently_recovered)
        else:
            needed = restarted or announced or not self._checks.is_pending(record.host_id)
        if needed:
            self._check(host, now)

    # Verification.

    def _run_due_check(self, host: Host, now: float) -> None:
        """Start the scheduled check of a host's current address, unless it would be pointless."""
        is_moving = host.record.pending_address is not None
        new_address_failed = bool(host.record.pending_reason)
        if is_moving and not new_address_failed:
            # The host may no longer answer at its old address, so await the new one's verdict.
            self._checks.hold(host.record.host_id, now)
        elif self._counts_as_running(host, now):  # otherwise, its next message starts a check
            self._check(host, now)

    def _check(self, host: Host, now: float) -> None:
        """Challenge a host at its current address, or mark it unhealthy if its app is not ready.

        Nothing is sent now if a check is in progress or the rate limit defers this one.
        """
        record = host.record
        if not host.description.ready:
            self._mark_unready(host, now)
        elif (ticket := self._checks.begin(record.host_id, record.address, now)) is not None:
            self._actions.append(Verify(ticket, record.host_id, record.address, record.key))

    def _challenge_silent_host(self, host: Host, now: float) -> None:
        """Challenge a host in place of the heartbeat that NATS may have lost."""
        host_id = host.record.host_id
        self._silent.add(host_id)
        # The more hosts are silent, the less often each is challenged, to bound the total rate.
        seconds_for_all = len(self._silent) / SILENT_HOST_CHALLENGE_RATE
        interval = max(self.settings.heartbeat, seconds_for_all)
        # When the lease runs out again, it triggers the next challenge.
        self._leases.defer(host_id, now + interval)
        self._check(host, now)

    def _counts_as_running(self, host: Host, now: float) -> bool:
        """Return whether a host's heartbeats allow it to get requests if it passes a check.

        A healthy host qualifies until its lease expires. Any other needs a recent message, unless
        NATS is degraded and may have lost that message.
        """
        return (
            host.record.state is _HEALTHY
            or self._nats_is_degraded
            or self._leases.is_valid(host.last_seen, now)
        )

    def _mark_unready(self, host: Host, now: float) -> None:
        """Stop routing to a host that has reported its app as not ready."""
        reason = host.description.unready_reason
        self._transition(host, HostEvent.UNREADY, reason, now, UNREADY_REASONS[reason])

    def _check_move(self, host: Host, now: float) -> None:
        """Challenge a host at the new address that it has announced, if there is one."""
        record = host.record
        if not record.pending_address:
            return
        ticket = self._move_checks.begin(record.host_id, record.pending_address, now)
        if ticket is not None:
            self._actions.append(Verify(ticket, record.host_id, record.pending_address, record.key))

    def _apply_verdict(self, host: Host, verdict: Verdict, now: float) -> None:
        """Process the verdict for a host's current address."""
        if verdict.ok:
            self._mark_verified(host, now)
            return
        reason = f"verification: {verdict.reason}"
        self._transition(host, HostEvent.DISPROVED, reason, now, verdict.detail)
        if host.record.pending_address is None:
            self._checks.record_failure(host.record.host_id, now)
        else:
            # The old address has failed, so switch to the new one and continue its verification.
            self._promote_pending_address(host)
            self._change(host, verified_at=None)

    def _apply_move_verdict(self, host: Host, verdict: Verdict, now: float) -> None:
        """Process the verdict for a new address. Only a success affects the current address."""
        if verdict.ok:
            self._promote_pending_address(host)
            self._mark_verified(host, now)
        else:
            self._change(host, pending_reason=f"verification: {verdict.reason}")
            self._move_checks.record_failure(host.record.host_id, now)

    def _mark_verified(self, host: Host, now: float) -> None:
        """Make a host healthy after it has passed a check, and schedule its next check."""
        if not self._counts_as_running(host, now):
            # The host responds but has been silent too long. It is checked again on its next
            # message.
            return
        # Bypass `_change`, because a new `verified_at` alone needs no routing update.
        host.record = replace(host.record, verified_at=now)
        self._transition(host, HostEvent.VERIFIED, "verified", now)
        self._checks.record_success(host.record.host_id, self.settings.reverify, now)

    def _spread_overdue_checks(self, now: float) -> None:
        """Spread out the checks that became due during a stall or an outage, to avoid a burst."""
        overdue: list[str] = []
        while (host_id := self._checks.due(now)) is not None:
            overdue.append(host_id)
        for host_id in overdue:
            # A host that is out of service must not wait, so its check stays due for the next tick.
            is_healthy = self._hosts[host_id].record.state is _HEALTHY
            self._checks.postpone(host_id, self.settings.reverify if is_healthy else 0.0, now)

    def _promote_pending_address(self, host: Host) -> None:
        """Make the new address the host's only one, and continue the checks of that address."""
        address = host.record.pending_address
        self._checks.take_over(host.record.host_id, self._move_checks)
        self._change(host, address=address, pending_address=None, pending_reason="")

    def _drop_move(self, host: Host) -> None:
        """Forget a host's unverified new address, if it has one."""
        if host.record.pending_address is not None:
            self._move_checks.cancel(host.record.host_id)
            self._change(host, pending_address=None, pending_reason="")

    # Trust.

    def _apply_enrollment_change(self, host_id: str, now: float, wall: float) -> None:
        """Apply a changed or expired enrollment."""
        for callback in self.on_grant_change:
            callback(host_id)
        host = self._hosts.get(host_id)
        if host is None:
            return
        grant = self._grants.enrolled(host_id, wall)
        if isinstance(grant, RejectionReason):
            self._distrust(host, grant, now)
        elif grant.key == host.record.key:
            self._trust(host, grant)
            # A leave message also sets `last_seen`, so a recent message alone is no sign of life.
            has_left = host.record.reason == "left"
            is_running = not has_left and self._leases.is_valid(host.last_seen, now)
            if is_running and host.record.state is not _HEALTHY:
                self._check(host, now)
        else:
            self._reject_old_key(host, grant, now)

    def _distrust(self, host: Host, reason: RejectionReason, now: float) -> None:
        """Take all apps from a host that has no valid enrollment."""
        if host.trusted:
            host.trusted = False
            self._transition(host, HostEvent.UNTRUSTED, str(reason), now)
        elif host.record.state is _PROVISIONAL:
            self._change(host, reason=str(reason))  # already untrusted, so only update why
        self._set_apps(host, reason)

    def _reject_old_key(self, host: Host, grant: Enrollment, now: float) -> None:
        """Take a host out of service because its ID is now enrolled with another key."""
        if host.record.state is _PROVISIONAL:
            # It has never served, so drop its record to make way for the enrolled host.
            self._transition(host, HostEvent.FORGOTTEN, "", now)
            return
        detail = f"key {grant.key.key_id} is enrolled"
        self._transition(host, HostEvent.UNTRUSTED, str(RejectionReason.KEY_CHANGED), now, detail)
        self._set_apps(host, RejectionReason.KEY_CHANGED)

    def _trust(self, host: Host, grant: Enrollment) -> None:
        """Apply a host's enrollment, and stop counting the host toward the unenrolled limits."""
        host_id = host.record.host_id
        host.trusted = True
        self._grants.watch(host_id)  # `tick` ends the trust when the enrollment expires
        self._set_unenrolled_cost(host, 0)
        if host.record.state is _PROVISIONAL:
            self._change(host, reason="unverified")  # it now lacks only a passed check
        self._set_apps(host, grant)

    def _set_apps(self, host: Host, grant: Grant) -> None:
        """Record which of the announced apps a host may serve under `grant`."""
        apps, refused = partition_apps(host.description.apps, grant)
        if not isinstance(grant, Enrollment):
            self._change(host, apps=apps, refused_apps=refused, granted=(), policy="")
            return
        if refused != host.record.refused_apps:  # don't count the same refusals again
            self.counters[RejectionReason.APP_REFUSED] += len(refused)
        self._change(host, apps=apps, refused_apps=refused, granted=grant.apps, policy=grant.policy)

    def _require_unenrolled_capacity(self, *, added_hosts: int, added_bytes: int) -> None:
        """Raise HostMessageRefused if these additions exceed the limits for unenrolled hosts."""
        too_many = self._unenrolled_count + added_hosts > self.settings.max_provisional
        too_large = self._unenrolled_bytes + added_bytes > self.settings.max_provisional_bytes
        if too_many or too_large:
            raise HostMessageRefused(
                RejectionReason.TOO_MANY, f"{self._unenrolled_count} hosts are provisional"
            )

    def _set_unenrolled_cost(self, host: Host, cost: int) -> None:
        """Set the bytes that a host counts toward the unenrolled-host limits; 0 removes it."""
        was_counted = host.cost > 0
        is_counted = cost > 0
        self._unenrolled_count += int(is_counted) - int(was_counted)
        self._unenrolled_bytes += cost - host.cost
        host.cost = cost

    # Changes.

    def _transition(
        self, host: Host, event: HostEvent, reason: str, now: float, detail: str = ""
    ) -> None:
        """Change a host's state as `TRANSITIONS` defines for an event, and update its timers.

        A healthy host has a lease, and any other has a removal time. `reason` and `detail` explain
        the new state in the status.
        """
        record = host.record
        state = TRANSITIONS[record.state, event]
        if state is None:
            self._forget(host)
            return
        since = record.since if state is record.state else now
        self._change(host, state=state, reason=reason, since=since, detail=detail)
        if state is _HEALTHY:
            # The lease runs from the last message. A silent host has no recent one, and keeps the
            # lease that times its next challenge.
            if record.host_id not in self._silent:
                self._leases.renew(record.host_id, host.last_seen)
            self._removals.cancel(record.host_id)
            return
        self._silent.discard(record.host_id)
        self._leases.drop(record.host_id)
        self._removals.set(record.host_id, self._removal_time(host))
        # A failed challenge is retried. After any other event, an earlier challenge must not make
        # the host healthy again.
        if event is not HostEvent.DISPROVED:
            self._checks.cancel(record.host_id)
            self._drop_move(host)

    def _remove_inactive(self, now: float) -> None:
        """Forget the hosts that have been out of service and without messages for too long."""
        while (host_id := self._removals.pop(now)) is not None:
            host = self._hosts[host_id]
            remove_at = self._removal_time(host)
            if remove_at > now:
                # A message arrived since. The timer is updated lazily, to keep messages cheap.
                self._removals.set(host_id, remove_at)
            else:
                self._transition(host, HostEvent.FORGOTTEN, "", now)

    def _removal_time(self, host: Host) -> float:
        """Return when to forget a host that is not healthy, unless it sends another message."""
        if host.record.state is _PROVISIONAL:
            return host.last_seen + self.settings.provisional_ttl
        return max(host.record.since, host.last_seen) + self.settings.unhealthy_ttl

    def _forget(self, host: Host) -> None:
        """Remove a host that is not healthy. `_take_actions` reports it as removed."""
        host_id = host.record.host_id
        self._set_unenrolled_cost(host, 0)
        self._leases.drop(host_id)
        self._removals.cancel(host_id)
        self._checks.forget(host_id)
        self._move_checks.forget(host_id)
        del self._hosts[host_id]
        self._changed[host_id] = None

    def _change(self, host: Host, **changes: object) -> None:
        """Set fields of a host's record, and note the host as changed if any value differs."""
        before = host.record
        after = replace(before, **changes)  # type: ignore[arg-type]  # replace takes any field by name
        if after != before:
            host.record = after
            self._changed[before.host_id] = None

    def _take_actions(self) -> list[Action]:
        """Return the collected actions: one for each changed host, then the others in order."""
        if not self._changed and not self._actions:
            return []
        actions: list[Action] = []
        for host_id in self._changed:
            host = self._hosts.get(host_id)
            actions.append(Remove(host_id) if host is None else Update(host.record))
        actions += self._actions
        self._changed = {}
        self._actions = []
        return actions
