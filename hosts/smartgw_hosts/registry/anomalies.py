"""Tracks hosts that run twice or whose clock is wrong (contract 1.2)."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Final

from smartgw_hosts.protocol.messages import Message, MessageFault
from smartgw_hosts.registry.records import HostRecord, HostState

MAX_DUPLICATES: Final = 1000
LASTING: Final = 9.0
"""How long two processes must overlap before it no longer counts as a restart."""
DUPLICATE_TTL: Final = 12.0
"""Seconds of silence after which the older process has ended."""


@dataclass(slots=True)
class _Older:
    address: str
    since: float
    heard: float


class Duplicates:
    """Tracks host ids that are in use by two processes. Times are monotonic seconds."""

    __slots__ = ("_hosts",)

    def __init__(self) -> None:
        self._hosts: dict[str, _Older] = {}

    def note(self, claims: Message, now: float) -> None:
        """Record a message from a process that started before the current one."""
        if claims.description is None:
            return
        found = self._hosts.pop(claims.host_id, None)
        since = now if found is None or found.heard + DUPLICATE_TTL < now else found.since
        if len(self._hosts) >= MAX_DUPLICATES:
            del self._hosts[next(iter(self._hosts))]
        self._hosts[claims.host_id] = _Older(claims.description.address, since, now)

    def lasting(self, now: float) -> Iterator[tuple[str, str]]:
        """Yield each host with two processes, and the address of the older one."""
        for host_id, older in self._hosts.items():
            if now < older.heard + DUPLICATE_TTL and older.heard >= older.since + LASTING:
                yield host_id, older.address


MOST = 1000
TERM = 30.0
"""How long the status reports a host's clock skew after its last message."""
REMIND = 60.0
"""Interval between the challenges that notify a host of its clock skew."""
CONFIRM = 2.0
"""Seconds for which old messages must keep the same age before the host's clock is blamed."""


@dataclass(slots=True)
class _Wrong:
    claims: Message
    detail: str
    since: float
    heard: float
    reminded: float
    age: float
    confirmed: bool = False


class WrongClocks:
    """Tracks hosts whose messages have skewed timestamps. Times are monotonic seconds."""

    __slots__ = ("_hosts",)

    def __init__(self) -> None:
        self._hosts: dict[str, _Wrong] = {}

    def note(self, claims: Message, detail: str, now: float, *, age: float = 0.0) -> bool:
        """Record a message with a wrong time from an enrolled host.

        Return whether to challenge the host, so that its own log shows the error too.

        `age` is how many seconds old the message claims to be. An old message may only have been
        queued while the gateway or NATS was frozen. Queued messages arrive in a burst and get
        younger, whereas those of a slow clock keep arriving with the same age.
        """
        found = self._hosts.pop(claims.host_id, None)
        if (
            found is None
            or found.heard + TERM < now
            or (not found.confirmed and abs(age - found.age) > CONFIRM / 2)
        ):
            found = _Wrong(claims, detail, since=now, heard=now, reminded=now - REMIND, age=age)
        if age <= 0 or now >= found.since + CONFIRM:
            found.confirmed = True
        if len(self._hosts) >= MOST:
            del self._hosts[next(iter(self._hosts))]
        self._hosts[claims.host_id] = found
        found.claims = claims
        found.detail = detail
        found.heard = now
        if not found.confirmed or now < found.reminded + REMIND:
            return False
        found.reminded = now
        return True

    def forget(self, host_id: str) -> None:
        """Clear a host's entry after a message with a valid timestamp."""
        self._hosts.pop(host_id, None)

    def shown(self, records: Iterable[HostRecord], now: float) -> list[HostRecord]:
        """Return the records for the status, adding hosts that are ignored because of
        clock skew.
        """
        wrong = {
            name: one
            for name, one in self._hosts.items()
            if one.confirmed and now < one.heard + TERM
        }
        if not wrong:
            return list(records)
        found = []
        for record in records:
            one = wrong.pop(record.host_id, None)
            if one is not None and record.state is not HostState.HEALTHY:
                record = replace(record, reason=str(MessageFault.STALE), detail=one.detail)
            found.append(record)
        return found + [_record(one) for one in wrong.values()]


def _record(wrong: _Wrong) -> HostRecord:
    described = wrong.claims.description
    assert described is not None, "only messages with a description are recorded"
    return HostRecord(
        host_id=wrong.claims.host_id,
        boot=wrong.claims.boot,
        address=described.address,
        key=described.key,
        apps=(),
        refused_apps=(),
        weight=described.weight,
        region=described.region,
        version=described.version,
        state=HostState.PROVISIONAL,
        reason=str(MessageFault.STALE),
        since=wrong.since,
        detail=wrong.detail,
        http2=described.http2,
    )
