"""Drives the host pool with scripted messages and a fake clock."""

from collections.abc import Iterable

from smartgw.features.hosts.registry.pool import Pool
from smartgw.features.hosts.registry.records import (
    Action,
    HostRecord,
    HostState,
    Ignored,
    PoolSettings,
    Update,
    Verify,
)
from smartgw_hosts.protocol.challenge import Proof, Verdict
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.messages import MessageKind, RejectionReason, SignedMessage
from tests.support.hosts.bus_messages import CLUSTER, WALL_CLOCK_START, SimulatedHost, identity_of

OK = Verdict(Proof.OK)
BAD = Verdict(Proof.BAD_SIGNATURE, "not signed by key 0")
ANNOUNCE, HEARTBEAT, LEAVE = MessageKind.ANNOUNCE, MessageKind.HEARTBEAT, MessageKind.LEAVE
HEALTHY, UNHEALTHY, PROVISIONAL = (
    HostState.HEALTHY,
    HostState.UNHEALTHY,
    HostState.PROVISIONAL,
)


def enrollment(
    host_id: str = "h1",
    apps: tuple[str, ...] = ("shop",),
    signer: str = "",
    cluster: str = CLUSTER,
    expires: float | None = None,
) -> Enrollment:
    return Enrollment(host_id, identity_of(signer or host_id).public_key, cluster, apps, expires)


class PoolDriver:
    """Drives a pool the way its listener does. The wall clock follows the monotonic clock."""

    def __init__(
        self,
        *enrollments: Enrollment,
        settings: PoolSettings | None = None,
        wall: float = WALL_CLOCK_START,
    ) -> None:
        self.pool = Pool(CLUSTER, settings)
        self.wall = wall
        self.pool.enroll(enrollments, 0.0, wall)

    def receive(self, message: SignedMessage, now: float = 0.0) -> list[Action]:
        return self.pool.receive(message, now, round((self.wall + now) * 1000))

    def publish(self, host: SimulatedHost, kind: MessageKind, now: float = 0.0) -> list[Action]:
        return self.receive(host.signed(kind, now), now)

    def enroll(self, *enrollments: Enrollment, now: float = 0.0) -> list[Action]:
        """Replace all enrollments."""
        removed = self.pool.enrollments.keys() - {entry.host_id for entry in enrollments}
        return self.pool.enroll(enrollments, now, self.wall + now, removed=removed)

    def tick(self, now: float) -> list[Action]:
        return self.pool.tick(now, self.wall + now)

    def add_healthy_host(self, host: SimulatedHost, now: float = 0.0) -> HostRecord:
        """Announce `host` and verify its key."""
        self.pool.verdict(only_verify_action(self.publish(host, ANNOUNCE, now)).ticket, OK, now)
        record = self.record_for(host)
        assert record.state is HEALTHY
        return record

    def record_for(self, host: SimulatedHost) -> HostRecord:
        record = self.pool.record(host.host_id)
        assert record is not None
        return record

    def assert_rejected(
        self, message: SignedMessage, reason: RejectionReason, now: float = 0.0
    ) -> None:
        """Assert that the message is counted under `reason` and changes nothing."""
        records, count = self.pool.records(), self.pool.counters[reason]
        (ignored,) = self.receive(message, now)
        assert isinstance(ignored, Ignored)
        assert ignored.reason is reason
        assert self.pool.counters[reason] == count + 1
        assert self.pool.records() == records


def only_verify_action(actions: Iterable[Action]) -> Verify:
    (matching_action,) = [action for action in actions if isinstance(action, Verify)]
    return matching_action


def only_updated_record(actions: Iterable[Action]) -> HostRecord:
    (matching_action,) = [action.record for action in actions if isinstance(action, Update)]
    return matching_action
