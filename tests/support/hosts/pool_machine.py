"""A state machine that checks the host pool against a simple model under random events.

The model records messages and verifications in plain dicts, without timers or tickets. Invariants
are checked after each step, and the whole event stream is replayed at the end.
"""

import pickle
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from smartgw.features.hosts.registry.pool import Pool
from smartgw.features.hosts.registry.records import (
    Action,
    HostRecord,
    HostState,
    Ignored,
    PoolSettings,
    Remove,
    Update,
    Verify,
)
from smartgw_hosts.protocol.challenge import Proof, Verdict
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.messages import MessageKind, SignedMessage
from tests.support.hosts.bus_messages import (
    CLUSTER,
    WALL_CLOCK_START,
    SimulatedHost,
    identity_of,
    signed,
)

LEASE_SECONDS = 15.0
SETTINGS = PoolSettings(max_provisional=2, unhealthy_ttl=60.0)
IDS = ("h1", "h2", "x1", "x2", "x3")
KEYS = ("h1", "h2", "x1", "x2", "x3", "thief")
APPS = ("shop", "blog-1", "admin")
ADDRESSES = ("http://10.0.0.1:80", "http://10.0.0.2:80", "http://10.0.0.3:80")

hosts = st.sampled_from(IDS)
keys = st.sampled_from(KEYS)
kinds = st.sampled_from(MessageKind)
enrollments = st.builds(
    lambda host_id, key, cluster, apps, expires: Enrollment(
        host_id, identity_of(key or host_id).public_key, cluster, apps, expires
    ),
    hosts,
    st.sampled_from(["", "", "", "thief"]),
    st.sampled_from([CLUSTER, CLUSTER, CLUSTER, "c2"]),
    st.sampled_from([("shop",), ("shop", "blog-*"), ("*",)]),
    st.sampled_from([None, None, WALL_CLOCK_START + 40, WALL_CLOCK_START + 200]),
)
proofs = st.sampled_from([Proof.OK, Proof.OK, Proof.OK, Proof.BAD_SIGNATURE, Proof.TIMEOUT])
seconds = st.sampled_from([0.1, 1.0, 1.0, 5.0, 5.0, 14.9, 30.0, 61.0])
PoolEvent = Callable[[Pool], list[Action]]


@dataclass(frozen=True)
class IssuedChallenge:
    """A Verify action, and the number of times its host had become unhealthy by then."""

    verify: Verify
    health_round: int


class PoolMachine(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.pool = Pool(CLUSTER, SETTINGS)
        self.now = 0.0
        self.last_tick = 0.0
        self.history: list[tuple[PoolEvent, list[Action]]] = []
        self.simulated_hosts = {host_id: SimulatedHost(host_id, apps=APPS) for host_id in IDS}
        self.captured: list[SignedMessage] = []
        self.list: dict[str, Enrollment] = {}
        self.issued: dict[int, IssuedChallenge] = {}
        self.answered: set[int] = set()
        # Per host: the last accepted message, when it arrived, and any successful verification
        # since the host was last unhealthy.
        self.last: dict[str, tuple[bytes, int, int]] = {}
        self.last_heard_at: dict[str, float] = {}
        self.ready: dict[str, bool] = {}
        self.proven: dict[str, tuple[str, bytes]] = {}
        self.health_rounds = dict.fromkeys(IDS, 0)
        self.disconnected_since: float | None = None
        self.held_until = 0.0

    # Events sent to the pool, and how the model handles the resulting actions.

    def apply_event(self, event: PoolEvent) -> list[Action]:
        before = {record.host_id: record for record in self.pool.records()}
        actions = event(self.pool)
        self.history.append((event, actions))
        after = {record.host_id: record for record in self.pool.records()}
        for host_id in IDS:
            self.track_transition(host_id, before.get(host_id), after.get(host_id))
        self.check_actions(actions, before, after)
        for action in actions:
            if isinstance(action, Verify):
                assert action.ticket not in self.issued
                self.issued[action.ticket] = IssuedChallenge(
                    action, self.health_rounds[action.host_id]
                )
        return actions

    def deliver(self, message: SignedMessage, now: float, wall_ms: int) -> list[Action]:
        """Deliver a message with a precomputed signature check. A replay checks it on receipt."""
        before = pickle.dumps(self.pool)
        key = self.pool.signer(message.claims, now, wall_ms)
        assert pickle.dumps(self.pool) == before
        checked_message = message if key is None else message.try_key(key)
        original_pool = self.pool
        return self.apply_event(
            lambda pool: pool.receive(
                checked_message if pool is original_pool else message, now, wall_ms
            )
        )

    def track_transition(
        self, host_id: str, before: HostRecord | None, after: HostRecord | None
    ) -> None:
        if after is None:
            self.last.pop(host_id, None)
            self.last_heard_at.pop(host_id, None)
        if after is None or after.state is not HostState.HEALTHY:
            self.proven.pop(host_id, None)
        if before is None:
            return
        lost = after is None or (
            after.state is HostState.UNHEALTHY
            and before.state is not HostState.UNHEALTHY
            and not after.reason.startswith("verification")
        )
        if lost or (after is not None and (after.boot, after.key) != (before.boot, before.key)):
            self.health_rounds[host_id] += 1

    def check_actions(
        self,
        actions: list[Action],
        before: dict[str, HostRecord],
        after: dict[str, HostRecord],
    ) -> None:
        """Check that applying the actions reproduces the pool's records."""
        view = dict(before)
        for action in actions:
            if isinstance(action, Update):
                view[action.record.host_id] = action.record
            elif isinstance(action, Remove):
                del view[action.host_id]
            elif isinstance(action, Verify):
                # An expired enrollment takes effect on the next tick, well within 2 s.
                record, entry = (
                    after[action.host_id],
                    self.active_enrollment(action.host_id, self.last_tick),
                )
                assert entry is not None, "an unenrolled host is never dialed"
                assert action.key == entry.key == record.key
                assert action.address in (record.address, record.pending_address)
                if record.pending_address is not None and not record.pending_reason:
                    assert action.address == record.pending_address, (
                        "N04: the new address is challenged"
                    )
        without_verified_at = partial(replace, verified_at=None)
        assert {k: without_verified_at(v) for k, v in view.items()} == {
            k: without_verified_at(v) for k, v in after.items()
        }

    def active_enrollment(self, host_id: str, at: float) -> Enrollment | None:
        entry = self.list.get(host_id)
        if entry is None or entry.cluster != CLUSTER:
            return None
        return (
            None if entry.expires is not None and entry.expires <= WALL_CLOCK_START + at else entry
        )

    def publish(self, message: SignedMessage, delay: float = 0.0) -> None:
        """Deliver a correctly signed message and compare the result with the model."""
        claims, now = message.claims, self.now
        host_id, description = claims.host_id, claims.description
        before = self.pool.record(host_id)
        wall_ms = round((WALL_CLOCK_START + now - delay) * 1000)
        actions = self.deliver(message, now, wall_ms)
        if any(isinstance(action, Ignored) for action in actions):
            assert len(actions) == 1
            assert self.pool.record(host_id) == before
            return
        last = self.last.get(host_id)
        record = self.pool.record(host_id)
        if description is not None:
            assert record is not None
            key = description.key.value
            assert description.key == record.key
            if last is not None and last[0] == key:
                assert (claims.boot, claims.sequence) > last[1:], "a replay was accepted"
            entry = self.active_enrollment(host_id, self.now)
            assert entry is None or entry.key == description.key, "not the enrolled key"
            self.ready[host_id] = description.ready
        elif before is not None:
            assert record is None or (record.state, record.reason) == (HostState.UNHEALTHY, "left")
            key = before.key.value if record is None else record.key.value
        if record is not None:
            self.last[host_id] = (key, claims.boot, claims.sequence)
            self.last_heard_at[host_id] = now

    # Rules.

    @initialize()
    def enroll_initial_hosts(self) -> None:
        self.enroll(
            [Enrollment(h, identity_of(h).public_key, CLUSTER, ("*",)) for h in ("h1", "h2")]
        )

    @rule(host_id=hosts, kind=kinds)
    def send_message(self, host_id: str, kind: MessageKind) -> None:
        message = self.simulated_hosts[host_id].signed(kind, self.now)
        self.captured.append(message)
        self.publish(message)

    @rule(elapsed=st.sampled_from([1.0, 5.0]))
    def run_normally(self, elapsed: float) -> None:
        """Simulate normal operation, which is the most common case."""
        self.wait(elapsed)
        for host_id in IDS:
            self.heartbeat_and_verify(host_id)

    @rule(host_id=hosts)
    def heartbeat_and_verify(self, host_id: str) -> None:
        message = self.simulated_hosts[host_id].signed(MessageKind.HEARTBEAT, self.now)
        self.captured.append(message)
        self.publish(message)
        for ticket, issued in list(self.issued.items()):
            if issued.verify.host_id == host_id and ticket not in self.answered:
                self.apply_verdict(ticket, Proof.OK)

    @rule(host_id=hosts, address=st.sampled_from(ADDRESSES))
    def move(self, host_id: str, address: str) -> None:
        self.simulated_hosts[host_id].address = address
        self.send_message(host_id, MessageKind.HEARTBEAT)

    @rule(host_id=hosts)
    def restart(self, host_id: str) -> None:
        simulated_host = self.simulated_hosts[host_id]
        simulated_host.boot = simulated_host.boot + 1
        simulated_host.sequence = 0

    @rule(host_id=hosts, ready=st.booleans())
    def set_app_readiness(self, host_id: str, ready: bool) -> None:
        self.simulated_hosts[host_id].ready = ready
        self.send_message(host_id, MessageKind.HEARTBEAT)

    @rule(host_id=hosts, key=st.sampled_from(["", "", "thief"]))
    def rekey(self, host_id: str, key: str) -> None:
        self.simulated_hosts[host_id].signer = key

    @precondition(lambda self: self.captured)
    @rule(data=st.data())
    def replay(self, data: st.DataObject) -> None:
        self.publish(data.draw(st.sampled_from(self.captured)))

    @rule(host_id=hosts, kind=kinds, key=keys, boots=st.integers(-1, 1))
    def forge(self, host_id: str, kind: MessageKind, key: str, boots: int) -> None:
        """A forged leave must not remove a host, nor a forged heartbeat keep one alive."""
        simulated_host = self.simulated_hosts[host_id]
        if identity_of(key) is simulated_host.identity or key == (simulated_host.signer or host_id):
            return
        message = replace(simulated_host, boot=simulated_host.boot + boots, sequence=500).message(
            kind, self.now
        )
        record = self.pool.record(host_id)
        entry = self.active_enrollment(host_id, self.now)
        bound = entry.key if entry is not None else record.key if record is not None else None
        if message.description is None and bound == identity_of(key).public_key:
            return  # Not a forgery, because this key is the one bound to the host.
        forged = signed(message, identity_of(key))
        now, wall_ms = self.now, round((WALL_CLOCK_START + self.now) * 1000)
        actions = self.deliver(forged, now, wall_ms)
        assert not actions or isinstance(actions[0], Ignored)
        assert self.pool.record(host_id) == record

    @rule(host_id=hosts, kind=kinds, delay=st.sampled_from([-600.0, -31.0, 31.0, 600.0]))
    def send_with_clock_skew(self, host_id: str, kind: MessageKind, delay: float) -> None:
        """N07: A message outside the clock skew window is rejected."""
        message = self.simulated_hosts[host_id].signed(kind, self.now + delay)
        record = self.pool.record(host_id)
        now, wall_ms = self.now, round((WALL_CLOCK_START + self.now) * 1000)
        actions = self.deliver(message, now, wall_ms)
        assert [type(action) for action in actions] == [Ignored]
        assert self.pool.record(host_id) == record

    @precondition(lambda self: self.issued)
    @rule(data=st.data(), proof=proofs)
    def give_verdict(self, data: st.DataObject, proof: Proof) -> None:
        """Deliver a verdict for any past challenge, including duplicate, late and stale ones."""
        self.apply_verdict(data.draw(st.sampled_from(sorted(self.issued))), proof)

    @rule(data=st.data(), proof=proofs)
    def give_pending_verdict(self, data: st.DataObject, proof: Proof) -> None:
        if pending := [ticket for ticket in self.issued if self.pool.is_ticket_valid(ticket)]:
            self.apply_verdict(data.draw(st.sampled_from(pending)), proof)

    def apply_verdict(self, ticket: int, proof: Proof) -> None:
        issued, now = self.issued[ticket], self.now
        host_id, address = issued.verify.host_id, issued.verify.address
        before = self.pool.record(host_id)
        counts = (
            before is not None
            and ticket not in self.answered
            and issued.health_round == self.health_rounds[host_id]
            and address in (before.address, before.pending_address)
        )
        # Once a new address is announced, challenges in flight to the old address are ignored.
        held = (
            before is not None
            and before.pending_address is not None
            and address == before.address
            and not self.pool.is_ticket_valid(ticket)
        )
        self.answered.add(ticket)
        pending = {t for t in self.issued if self.pool.is_ticket_valid(t)} - {ticket}
        actions = self.apply_event(lambda pool: pool.verdict(ticket, Verdict(proof), now))
        after = self.pool.record(host_id)
        if before is None or after is None or held or not counts:
            assert actions == [], "a stale verdict is ignored"
            assert after == before
        elif proof is Proof.OK:
            if before.state is not HostState.HEALTHY and after.state is HostState.HEALTHY:
                held = self.disconnected_since is not None or now < self.held_until
                assert held or now < self.last_heard_at[host_id] + LEASE_SECONDS, (
                    "healthy with an expired lease"
                )
            if (after.state, after.address) == (HostState.HEALTHY, address):
                self.proven[host_id] = (address, issued.verify.key.value)
        elif address == before.pending_address:
            changed = replace(after, pending_reason=before.pending_reason)
            assert changed == before, "N04: old url keeps its own state"
        elif before.pending_address is not None:
            assert after.address == before.pending_address, "N04: a move is never dropped"
            assert all(self.pool.is_ticket_valid(t) for t in pending)

    @rule(
        entries=st.lists(enrollments, min_size=2, max_size=5, unique_by=lambda entry: entry.host_id)
    )
    def enroll(self, entries: list[Enrollment]) -> None:
        self.list = {entry.host_id: entry for entry in entries}
        now = self.now
        removed = sorted(self.pool.enrollments.keys() - self.list.keys())
        self.apply_event(
            lambda pool: pool.enroll(entries, now, WALL_CLOCK_START + now, removed=removed)
        )

    @rule(host_id=hosts)
    def suspect(self, host_id: str) -> None:
        before, now = self.pool.record(host_id), self.now
        self.apply_event(lambda pool: pool.suspect(host_id, now))
        assert self.pool.record(host_id) == before

    @rule(elapsed=seconds)
    def wait(self, elapsed: float) -> None:
        """Advance time in small steps, like the listener's ticks, without any messages."""
        self.now += elapsed
        self.tick()

    @rule()
    def tick(self) -> None:
        before, now = {r.host_id: r for r in self.pool.records()}, self.now
        self.last_tick = now
        self.apply_event(lambda pool: pool.tick(now, WALL_CLOCK_START + now))
        for host_id, record in before.items():
            after = self.pool.record(host_id)
            if record.state is HostState.HEALTHY:
                assert after is not None
                assert after == record or self.active_enrollment(host_id, self.now) is None, (
                    "silence alone changed a host"
                )
        if self.disconnected_since is not None or now < self.held_until:
            assert len(self.pool.records()) == len(before), "nothing expires"
        else:
            for record in self.pool.records():
                if record.state is HostState.PROVISIONAL:
                    assert self.last_heard_at[record.host_id] > now - SETTINGS.provisional_ttl
                assert record.state is HostState.HEALTHY or (
                    max(self.last_heard_at[record.host_id], record.since)
                    > now - SETTINGS.unhealthy_ttl
                )

    @rule()
    def disconnect_nats(self) -> None:
        self.disconnected_since = now = self.now
        self.apply_event(lambda pool: pool.nats_lost(now))

    @rule(ago=st.sampled_from([0.0, 0.0, 1.0, 20.0]))
    def receive_nats_pong(self, ago: float) -> None:
        """A lease expires only after NATS answers a PING sent after the lease was due."""
        before, now, ping_sent_at = (
            {r.host_id: r for r in self.pool.records()},
            self.now,
            self.now - ago,
        )
        self.apply_event(lambda pool: pool.nats_answered(ping_sent_at, now))
        held = self.disconnected_since is not None or ping_sent_at < self.held_until
        for host_id, record in before.items():
            due = self.last_heard_at[host_id] + LEASE_SECONDS <= ping_sent_at
            after = self.pool.record(host_id)
            assert after is not None
            if record.state is HostState.HEALTHY and due and not held:
                assert (after.state, after.reason) == (HostState.UNHEALTHY, "lease_expired")
            else:
                assert after == record
        if self.disconnected_since is not None and ping_sent_at >= self.disconnected_since:
            self.disconnected_since = None
            self.held_until = now + LEASE_SECONDS

    @rule()
    def stall(self) -> None:
        """A 12 s stall does not evict any host."""
        self.now += 12.0
        self.held_until = self.now + LEASE_SECONDS
        before, now = self.pool.records(), self.now
        self.apply_event(lambda pool: pool.stalled(12.0, now))
        assert self.pool.records() == before

    # Invariants.

    @invariant()
    def healthy_is_enrolled_and_proven(self) -> None:
        """A healthy host is enrolled and verified with its enrolled key."""
        for record in self.pool.records():
            if record.state is HostState.HEALTHY:
                entry = self.active_enrollment(record.host_id, self.last_tick)
                assert entry is not None
                assert entry.key == record.key
                assert self.proven[record.host_id] == (record.address, record.key.value)
                assert record.verified_at is not None
                assert self.ready[record.host_id], "its app takes no connections"

    @invariant()
    def apps_are_allowed(self) -> None:
        """A host serves only its enrolled apps, and every other app has a reason."""
        for record in self.pool.records():
            entry = self.list.get(record.host_id)
            for app in record.apps:
                assert entry is not None
                assert entry.allows(app)
            claimed = {*record.apps, *(app for app, _ in record.refused_apps)}
            assert claimed == set(APPS)
            assert all(reason for _, reason in record.refused_apps)

    @invariant()
    def states_show_reason_and_since(self) -> None:
        """Every state has a reason and a start time."""
        for record in self.pool.records():
            assert record.reason
            assert 0.0 <= record.since <= self.now
            assert record.pending_address is None or record.state is HostState.HEALTHY
            assert record.pending_address != record.address

    @invariant()
    def provisional_hosts_are_capped(self) -> None:
        """Provisional hosts are capped in number and never evict another host."""
        provisional = [
            record
            for record in self.pool.records()
            if record.state is HostState.PROVISIONAL and record.reason != "unverified"
        ]
        assert len(provisional) <= SETTINGS.max_provisional

    @invariant()
    def pending_challenges_are_bounded(self) -> None:
        """At most one challenge is pending per address, and at most two per host."""
        pending = [a.verify for t, a in self.issued.items() if self.pool.is_ticket_valid(t)]
        assert len({(verify.host_id, verify.address) for verify in pending}) == len(pending)
        for host_id in IDS:
            assert sum(verify.host_id == host_id for verify in pending) <= 2

    def teardown(self) -> None:
        """Replaying the recorded messages offline produces the same table."""
        replayed_pool = Pool(CLUSTER, SETTINGS)
        for event, actions in self.history:
            assert event(replayed_pool) == actions
        assert replayed_pool.records() == self.pool.records()
        assert replayed_pool.counters == self.pool.counters


PoolMachine.TestCase.settings = settings(stateful_step_count=60)
