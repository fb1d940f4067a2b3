"""Keeps the state of all hosts, and decides what happens to each (contract 1.2 to 1.9, 2.2).

The pool is a deterministic state machine without I/O. Its inputs are messages, verdicts,
enrollments and times. It returns actions.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, Self

from smartgw_hosts.protocol.challenge import Verdict
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.messages import (
    UNREADY_REASONS,
    BusMessageRefused,
    Description,
    Message,
    MessageFault,
    MessageKind,
    SignedMessage,
)
from smartgw_hosts.registry.clock import WallClock
from smartgw_hosts.registry.grants import Grant, Grants, Host, authenticate, divide, signer
from smartgw_hosts.registry.health_checks import CheckIds, HealthCheckSchedule
from smartgw_hosts.registry.leases import Leases
from smartgw_hosts.registry.records import (
    TRANSITIONS,
    Action,
    AskBus,
    Event,
    HostRecord,
    HostState,
    Ignored,
    KnownHost,
    PoolSettings,
    Remove,
    Update,
    Verify,
)
from smartgw_hosts.registry.timers import Timers

_P, _H, _U = HostState.PROVISIONAL, HostState.HEALTHY, HostState.UNHEALTHY

_PARTS = ("tickets", "clock", "grants", "leases", "checks", "move_checks", "removals")
"""Attributes with a `dump` of their own."""

UNHEARD_RATE = 100.0
"""Maximum challenges per second to all hosts whose heartbeats a degraded NATS does not deliver."""
RECORD_BYTES = 1024
"""Memory for a host without enrollment, in addition to its message."""


class Pool:
    """The hosts of one cluster. Methods that change the state return actions.

    `now` is monotonic time. `wall_ms` and `wall_s` are Unix time. `counters` counts refused
    messages by reason, and refused apps.
    """

    def __init__(self, cluster: str, settings: PoolSettings | None = None) -> None:
        self.cluster = cluster
        self.settings = settings or PoolSettings()
        self.counters: dict[str, int] = dict.fromkeys(MessageFault, 0)
        self._hosts: dict[str, Host] = {}
        self._grants = Grants(cluster, self.settings.trust)
        self._clock = WallClock(self.settings.skew)
        self._leases = Leases(self.settings.heartbeat * self.settings.missed)
        # Separate schedules verify `address` and `pending_address`. `address` is not challenged
        # until the first verdict on `pending_address`, and after that only on its regular schedule.
        self._tickets = CheckIds()
        self._checks = HealthCheckSchedule(self._tickets)
        self._move_checks = HealthCheckSchedule(self._tickets)
        self._removals = Timers()
        self._degraded = False
        self._unheard: set[str] = set()
        self._strangers = 0
        self._stranger_bytes = 0
        self._changed: dict[str, None] = {}
        self._out: list[Action] = []

    @classmethod
    def load(cls, cluster: str, settings: PoolSettings, data: Mapping[str, Any]) -> Self:
        """Return the pool from a `dump`, which may have been converted to JSON.

        Raises ValueError, TypeError, LookupError or AttributeError for invalid data.
        """
        pool = cls(cluster, settings)
        pool.counters = dict(data["counters"])
        pool._degraded = bool(data.get("degraded"))
        pool._unheard = set(data.get("unheard", ()))
        for name in _PARTS:
            getattr(pool, f"_{name}").load(data[name])
        for host in map(Host.load, data["hosts"]):
            pool._hosts[host.record.host_id] = host
            pool._strangers += host.cost > 0
            pool._stranger_bytes += host.cost
        return pool

    # Queries.

    def dump(self) -> Mapping[str, Any]:
        """Return the whole state. Containers are copies, and their values are immutable (1.9)."""
        parts = {name: getattr(self, f"_{name}").dump() for name in _PARTS}
        hosts = [host.dump() for host in self._hosts.values()]
        return {
            "counters": dict(self.counters),
            "hosts": hosts,
            "degraded": self._degraded,
            "unheard": sorted(self._unheard),
            **parts,
        }

    def unheard(self) -> list[str]:
        """Return the healthy hosts that have outlived their lease because NATS is degraded."""
        return sorted(self._unheard)

    def records(self) -> list[HostRecord]:
        """Return all hosts, oldest first."""
        return [host.record for host in self._hosts.values()]

    def record(self, host_id: str) -> HostRecord | None:
        """Return a host, or None if it is unknown."""
        host = self._hosts.get(host_id)
        return None if host is None else host.record

    @property
    def enrollments(self) -> Mapping[str, Enrollment]:
        """The enrollment list by host id. See `Grants.entries`."""
        return self._grants.entries

    def grant(self, host_id: str, key: PublicKey, now: float, wall_s: float) -> Grant:
        """Return what a host with this key may serve, or why it is not trusted."""
        return self._grants.of(host_id, key, self._clock.guess(now, wall_s))

    def wants(self, ticket: int) -> bool:
        """Return whether the verdict for a `Verify` would still count. If not, skip the check."""
        return self._checks.valid(ticket) or self._move_checks.valid(ticket)

    def signer(self, claims: Message, now: float, wall_ms: int) -> PublicKey | None:
        """Return the key that must have signed a message, or None if no signature would be
        valid.
        """
        host, grant = self._look_up(claims, self._clock.guess(now, wall_ms / 1000))
        try:
            return signer(claims, host, grant)
        except BusMessageRefused:
            return None

    def is_news(self, claims: Message, now: float, wall_ms: int) -> bool:
        """Return whether a message from an enrolled host is new, ignoring its timestamp."""
        host, grant = self._look_up(claims, self._clock.guess(now, wall_ms / 1000))
        if claims.description is None or not isinstance(grant, Enrollment):
            return False
        return host is None or (claims.boot, claims.sequence) > (host.record.boot, host.sequence)

    def idle(self, now: float, wall_s: float) -> bool:
        """Return whether `tick` would do nothing."""
        return (
            self._grants.next_expiry(self._clock.believed(now, wall_s)) is None
            and not self._checks.any_due(now)
            and not self._move_checks.any_due(now)
            and (self._leases.on_hold(now) or self._removals.first(now) is None)
            and not self._leases.wants_to_ask(now)
        )

    # Inputs.

    def receive(self, signed: SignedMessage, now: float, wall_ms: int) -> list[Action]:
        """Process a message, or refuse it and count the reason."""
        try:
            self._take_in(signed, now, wall_ms / 1000)
        except BusMessageRefused as refused:
            self.counters[refused.reason] += 1
            self._out.append(Ignored(signed.claims.host_id, refused.reason, refused.detail))
        return self._flush()

    def refuse(self, reason: MessageFault) -> None:
        """Count a message that `messages.decode` refused."""
        self.counters[reason] += 1

    def verdict(self, ticket: int, verdict: Verdict, now: float) -> list[Action]:
        """Process the result of a verification. Ignore an outdated ticket (2.2)."""
        if (host_id := self._checks.end(ticket)) is not None:
            self._judge(self._hosts[host_id], verdict, now)
        elif (host_id := self._move_checks.end(ticket)) is not None:
            self._judge_move(self._hosts[host_id], verdict, now)
        return self._flush()

    def suspect(self, host_id: str, now: float) -> list[Action]:
        """Verify a host now, because it refused a connection (3.7)."""
        host = self._hosts.get(host_id)
        if host is not None and host.record.state is _H:
            (self._check_move if host.record.pending_address else self._check)(host, now)
        return self._flush()

    def enroll(self, enrollments: Iterable[Enrollment], now: float, wall_s: float) -> list[Action]:
        """Replace the enrollment list. Hosts lose removed rights at once (1.4)."""
        wall = self._clock.believed(now, wall_s)
        for host_id in self._grants.replace(enrollments):
            self._reconsider(host_id, now, wall)
        return self._flush()

    def restore(self, hosts: Iterable[KnownHost], now: float, wall_s: float) -> list[Action]:
        """Add the hosts known before a restart. Call after `enroll` and before NATS connects.

        Hosts without a valid enrollment are skipped. The others are verified before they receive
        requests, and their leases start when NATS connects (11.2).
        """
        self._leases.bus_lost(now)
        wall = self._clock.believed(now, wall_s)
        for known in hosts:
            grant = self._grants.of(known.host_id, known.description.key, wall)
            if (
                known.host_id in self._hosts
                or isinstance(grant, MessageFault)
                or grant.key != known.description.key
            ):
                continue
            # Any message of this boot is newer than what was stored.
            said = Message(
                kind=MessageKind.HEARTBEAT,
                host_id=known.host_id,
                boot=known.boot,
                sequence=0,
                time_ms=0,
                description=known.description,
            )
            try:
                self._meet(said, known.description, grant, 0, now)
            except BusMessageRefused as refused:
                self.counters[refused.reason] += 1
                continue
            self._change(self._hosts[known.host_id], reason="restored")
        return self._flush()

    def tick(self, now: float, wall_s: float) -> list[Action]:
        """Process everything that is due. Call it about once a second."""
        wall = self._clock.believed(now, wall_s)
        while (host_id := self._grants.expired(wall)) is not None:
            self._reconsider(host_id, now, wall)
        while (host_id := self._checks.due(now)) is not None:
            host = self._hosts[host_id]
            if host.record.pending_address is not None and not host.record.pending_reason:
                self._checks.hold(host_id, now)
            # A silent host is not challenged again until its next message arrives.
            elif self._may_serve(host, now):
                self._check(host, now)
        while (host_id := self._move_checks.due(now)) is not None:
            self._check_move(self._hosts[host_id], now)
        if not self._leases.on_hold(now):
            self._remove_forgotten(now)
        if self._leases.ask(now):
            self._out.append(AskBus())
        return self._flush()

    def bus_lost(self, now: float) -> list[Action]:
        """Keep all hosts until NATS responds again (1.7)."""
        self._leases.bus_lost(now)
        return self._flush()

    def nats_degraded(self, degraded: bool, now: float) -> list[Action]:
        """Record whether a NATS server is unreachable or partitioned (1.7).

        Missed heartbeats prove nothing then, so challenges decide whether a silent host serves.
        """
        self._degraded = degraded
        return self._flush()

    def bus_answered(self, asked_at: float, now: float) -> list[Action]:
        """Process the reply to a PING that was sent at `sent_at` (1.7).

        Call this after processing all messages that arrived before the reply.
        """
        was_away = self._leases.bus_away
        for host_id in self._leases.bus_answered(asked_at, now):
            if self._degraded:
                self._challenge_unheard(self._hosts[host_id], now)
                continue
            missed = f"missed {self.settings.missed} heartbeats"
            self._move(self._hosts[host_id], Event.LEASE_OVER, "lease_expired", now, missed)
        if was_away and not self._leases.bus_away:
            self._spread_overdue_checks(now)
        return self._flush()

    def stalled(self, seconds: float, now: float) -> list[Action]:
        """Renew all leases after this process did not run for `seconds` (1.7).

        Messages may be lost or still queued. Call this first after a stall, and only if it was long
        enough to lose a message.
        """
        if seconds > 0:
            self._leases.extend(now)
            self._spread_overdue_checks(now)
        return self._flush()

    # Messages.

    def _look_up(self, claims: Message, wall: float) -> tuple[Host | None, Grant]:
        host = self._hosts.get(claims.host_id)
        known = host.record if host is not None else claims.description
        key = None if known is None else known.key
        return host, self._grants.of(claims.host_id, key, wall)

    def _take_in(self, signed: SignedMessage, now: float, wall: float) -> None:
        claims = signed.claims
        host, grant = self._look_up(claims, self._clock.believed(now, wall))
        message = authenticate(signed, host, grant, self._clock, now, wall)
        if host is None:
            if message.description is not None:
                self._meet(message, message.description, grant, signed.size, now)
        elif message.description is not None:
            self._hear(host, message, message.description, grant, signed.size, now)
        else:
            host.sequence = message.sequence
            host.heard = now
            self._change(host, boot=message.boot)
            self._move(host, Event.LEFT if host.trusted else Event.FORGOTTEN, "left", now)

    def _meet(
        self, message: Message, described: Description, grant: Grant, size: int, now: float
    ) -> None:
        """Add a new host after its first message (1.3)."""
        trusted = isinstance(grant, Enrollment)
        if trusted and self._grants.listed(message.host_id):
            cost = 0
            if len(self._hosts) - self._strangers >= self.settings.max_hosts:
                raise BusMessageRefused(
                    MessageFault.TOO_MANY, f"{self.settings.max_hosts} hosts are known"
                )
        else:
            cost = size + RECORD_BYTES
            self._check_room(1, cost)
        record = HostRecord(
            host_id=message.host_id,
            boot=message.boot,
            address=described.address,
            key=described.key,
            apps=(),
            refused_apps=(),
            weight=described.weight,
            region=described.region,
            version=described.version,
            state=_P,
            reason=str(grant) if isinstance(grant, MessageFault) else "unverified",
            since=now,
            http2=described.http2,
        )
        host = self._hosts[message.host_id] = Host(record, described, message.sequence)
        host.trusted = trusted
        self._charge(host, cost)
        self._changed[message.host_id] = None
        self._set_apps(host, grant)
        self._removals.set(message.host_id, self._gone_at(host))
        if trusted:
            self._check(host, now)

    def _hear(
        self,
        host: Host,
        message: Message,
        described: Description,
        grant: Grant,
        size: int,
        now: float,
    ) -> None:
        """Process a message of a known host."""
        record = host.record
        anew = message.boot != record.boot or described.key != record.key
        known = described == host.description and not anew
        if host.cost and not known:
            self._check_room(0, size + RECORD_BYTES - host.cost)
            self._charge(host, size + RECORD_BYTES)
        host.sequence = message.sequence
        host.heard = now
        if record.state is _H:
            self._unheard.discard(message.host_id)
            self._leases.heard(message.host_id, now)
        if not known:
            host.description = described
            self._change(
                host,
                boot=message.boot,
                key=described.key,
                weight=described.weight,
                region=described.region,
                version=described.version,
                http2=described.http2,
            )
            self._set_apps(host, grant)
        if isinstance(grant, Enrollment) and not host.trusted:
            self._trust(host, grant)
        if anew:
            self._checks.void(message.host_id)
            self._drop_move(host)
        if host.trusted and not described.ready:
            self._withdraw(host, now)
        self._place(host, described.address, now)
        if host.trusted and described.ready:
            self._check_if_needed(host, message.kind is MessageKind.ANNOUNCE, anew, now)

    def _place(self, host: Host, address: str, now: float) -> None:
        """Record the announced address. The current one stays in use until it is verified (2.2)."""
        record = host.record
        if address == (record.pending_address or record.address):
            return
        self._drop_move(host)
        if record.state is not _H:
            # The old address receives no traffic, so replace it immediately.
            self._checks.void(record.host_id)
            self._change(host, address=address, verified_at=None)
        elif address != record.address:
            self._change(host, pending_address=address)
            # The host may stop signing for the old address, which must not count as a failure.
            self._checks.hold(record.host_id, now)

    def _check_if_needed(self, host: Host, announced: bool, anew: bool, now: float) -> None:
        """Verify a host that re-announced, restarted, changed address or is unhealthy (2.2)."""
        record = host.record
        if record.pending_address is not None:
            if announced or anew or not self._move_checks.under_way(record.host_id):
                self._check_move(host, now)
            return
        if record.state is _H:
            # All hosts re-announce when NATS recovers, so rely on their regular checks then (1.7).
            calm = self._leases.back_within(self.settings.reverify, now)
            needed = anew or (announced and not calm)
        else:
            needed = anew or announced or not self._checks.under_way(record.host_id)
        if needed:
            self._check(host, now)

    # Verification.

    def _check(self, host: Host, now: float) -> None:
        record = host.record
        if not host.description.ready:
            self._withdraw(host, now)
        elif (ticket := self._checks.begin(record.host_id, record.address, now)) is not None:
            self._out.append(Verify(ticket, record.host_id, record.address, record.key))

    def _challenge_unheard(self, host: Host, now: float) -> None:
        """Challenge a host in place of the heartbeat that NATS may have lost (1.7)."""
        host_id = host.record.host_id
        self._unheard.add(host_id)
        interval = max(self.settings.heartbeat, len(self._unheard) / UNHEARD_RATE)
        self._leases.defer(host_id, now + interval)
        self._check(host, now)

    def _may_serve(self, host: Host, now: float) -> bool:
        """Return whether a passed challenge would be enough for the host to get requests."""
        return host.record.state is _H or self._degraded or self._leases.fresh(host.heard, now)

    def _withdraw(self, host: Host, now: float) -> None:
        """Stop requests to a host that reports that its app is not ready (3.7)."""
        reason = host.description.unready_reason
        self._move(host, Event.UNREADY, reason, now, UNREADY_REASONS[reason])

    def _check_move(self, host: Host, now: float) -> None:
        record, address = host.record, host.record.pending_address
        if address and (ticket := self._move_checks.begin(record.host_id, address, now)):
            self._out.append(Verify(ticket, record.host_id, address, record.key))

    def _judge(self, host: Host, verdict: Verdict, now: float) -> None:
        if verdict.ok:
            self._verified(host, now)
            return
        reason = f"verification: {verdict.reason}"
        self._move(host, Event.DISPROVED, reason, now, verdict.detail)
        if host.record.pending_address is None:
            self._checks.failed(host.record.host_id, now)
        else:
            # Switch to the new address and continue its verification.
            self._settle(host)
            self._change(host, verified_at=None)

    def _judge_move(self, host: Host, verdict: Verdict, now: float) -> None:
        """Process the verdict for a new address. Only a success affects the current address."""
        if verdict.ok:
            self._settle(host)
            self._verified(host, now)
        else:
            self._change(host, pending_reason=f"verification: {verdict.reason}")
            self._move_checks.failed(host.record.host_id, now)

    def _verified(self, host: Host, now: float) -> None:
        if not self._may_serve(host, now):
            # The host responds but has been silent too long. It is checked again on its next
            # message.
            return
        self._charge(host, 0)
        # This does not affect routing, so it is not reported as a change.
        host.record = replace(host.record, verified_at=now)
        self._move(host, Event.VERIFIED, "verified", now)
        self._checks.passed(host.record.host_id, self.settings.reverify, now)

    def _spread_overdue_checks(self, now: float) -> None:
        """Spread checks that are overdue after a stall (1.7)."""
        overdue: list[str] = []
        while (host_id := self._checks.due(now)) is not None:
            overdue.append(host_id)
        for host_id in overdue:
            # Unverified hosts are left to the next tick, which processes expiries first.
            serves = self._hosts[host_id].record.state is _H
            self._checks.put_off(host_id, self.settings.reverify if serves else 0.0, now)

    def _settle(self, host: Host) -> None:
        """Make the verified new address the host's only one."""
        address = host.record.pending_address
        self._checks.succeed(host.record.host_id, self._move_checks)
        self._change(host, address=address, pending_address=None, pending_reason="")

    def _drop_move(self, host: Host) -> None:
        if host.record.pending_address is not None:
            self._move_checks.void(host.record.host_id)
            self._change(host, pending_address=None, pending_reason="")

    # Trust.

    def _reconsider(self, host_id: str, now: float, wall: float) -> None:
        """Apply a changed or expired enrollment."""
        host = self._hosts.get(host_id)
        if host is None:
            return
        grant = self._grants.enrolled(host_id, wall)
        if isinstance(grant, MessageFault):
            if host.trusted:
                host.trusted = False
                self._move(host, Event.UNTRUSTED, str(grant), now)
            elif host.record.state is _P:
                self._change(host, reason=str(grant))
            self._set_apps(host, grant)
        elif grant.key == host.record.key:
            self._trust(host, grant)
            if host.record.state is not _H and self._leases.fresh(host.heard, now):
                self._check(host, now)
        elif host.record.state is _P:
            self._move(host, Event.FORGOTTEN, "", now)
        else:
            detail = f"key {grant.key.key_id} is enrolled"
            self._move(host, Event.UNTRUSTED, str(MessageFault.KEY_CHANGED), now, detail)
            self._set_apps(host, MessageFault.KEY_CHANGED)

    def _trust(self, host: Host, grant: Enrollment) -> None:
        """Apply a host's enrollment. It no longer counts towards the limits for unknown hosts."""
        host_id = host.record.host_id
        host.trusted = True
        if self._grants.listed(host_id):
            self._grants.watch(host_id)
            self._charge(host, 0)
        if host.record.state is _P:
            self._change(host, reason="unverified")
        self._set_apps(host, grant)

    def _set_apps(self, host: Host, grant: Grant) -> None:
        apps, refused = divide(host.description.apps, grant)
        if isinstance(grant, Enrollment) and refused != host.record.refused_apps:
            self.counters[MessageFault.APP_REFUSED] += len(refused)
        granted = grant.apps if isinstance(grant, Enrollment) else ()
        self._change(host, apps=apps, refused_apps=refused, granted=granted)

    def _check_room(self, number: int, cost: int) -> None:
        """Reject new unenrolled hosts once the limits are reached. Existing hosts stay (1.5)."""
        if (
            self._strangers + number > self.settings.max_provisional
            or self._stranger_bytes + cost > self.settings.max_provisional_bytes
        ):
            raise BusMessageRefused(
                MessageFault.TOO_MANY, f"{self._strangers} hosts are provisional"
            )

    def _charge(self, host: Host, cost: int) -> None:
        """Set the bytes that a host counts toward the unenrolled-host limits; 0 removes it."""
        self._strangers += (cost > 0) - (host.cost > 0)
        self._stranger_bytes += cost - host.cost
        host.cost = cost

    # Changes.

    def _move(self, host: Host, event: Event, reason: str, now: float, detail: str = "") -> None:
        """Change a host's state as TRANSITIONS defines for this event."""
        record = host.record
        state = TRANSITIONS[record.state, event]
        if state is None:
            self._forget(host)
            return
        since = record.since if state is record.state else now
        self._change(host, state=state, reason=reason, since=since, detail=detail)
        if state is _H:
            if record.host_id not in self._unheard:
                self._leases.heard(record.host_id, host.heard)
            self._removals.cancel(record.host_id)
            return
        self._unheard.discard(record.host_id)
        self._leases.drop(record.host_id)
        self._removals.set(record.host_id, self._gone_at(host))
        if event is not Event.DISPROVED:
            self._checks.void(record.host_id)
            self._drop_move(host)

    def _remove_forgotten(self, now: float) -> None:
        while (host_id := self._removals.pop(now)) is not None:
            host = self._hosts[host_id]
            gone_at = self._gone_at(host)
            if gone_at > now:
                # A message arrived since. The timer is updated lazily, to keep messages cheap.
                self._removals.set(host_id, gone_at)
            else:
                self._move(host, Event.FORGOTTEN, "", now)

    def _gone_at(self, host: Host) -> float:
        """Return the time at which an inactive host is removed."""
        if host.record.state is _P:
            return host.heard + self.settings.provisional_ttl
        return max(host.record.since, host.heard) + self.settings.unhealthy_ttl

    def _forget(self, host: Host) -> None:
        host_id = host.record.host_id
        self._charge(host, 0)
        self._leases.drop(host_id)
        self._removals.cancel(host_id)
        self._checks.forget(host_id)
        self._move_checks.forget(host_id)
        del self._hosts[host_id]
        self._changed[host_id] = None

    def _change(self, host: Host, **changes: object) -> None:
        """Replace the host's record if its content has changed."""
        before = host.record
        after = replace(before, **changes)  # type: ignore[arg-type]  # replace takes any field by name
        if after != before:
            host.record = after
            self._changed[before.host_id] = None

    def _flush(self) -> list[Action]:
        """Return the collected actions: one update for each changed host, then the others in
        order.
        """
        if not self._changed and not self._out:
            return []
        actions: list[Action] = []
        for host_id in self._changed:
            host = self._hosts.get(host_id)
            actions.append(Remove(host_id) if host is None else Update(host.record))
        actions += self._out
        self._changed = {}
        self._out = []
        return actions
