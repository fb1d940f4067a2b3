"""The state of one host in the pool."""

from typing import Any, Self

from smartgw_hosts.protocol.messages import Description
from smartgw_hosts.registry.records import HostRecord
from smartgw_hosts.registry.serialize import description_of, record_of


class Host:
    """The public record of a host, and its internal state.

    Attributes:
        description, sequence: content and number of the last message.
        heard: monotonic time of that message.
        cost: bytes that count towards the limits for hosts without enrolment, or 0.
    """

    __slots__ = ("cost", "description", "heard", "record", "sequence", "trusted")

    def __init__(self, record: HostRecord, described: Description, sequence: int) -> None:
        self.record = record
        self.description = described
        self.sequence = sequence
        self.heard = record.since
        self.trusted = False
        self.cost = 0

    def dump(self) -> tuple[object, ...]:
        """Return the state for `load`."""
        record, described = self.record, self.description
        return record, described, self.sequence, self.heard, self.trusted, self.cost

    @classmethod
    def load(cls, data: Any) -> Self:
        """Return the host from a `dump`, which may have been converted to JSON."""
        record, described, sequence, heard, trusted, cost = data
        host = cls(record_of(record), description_of(described), sequence)
        host.heard = heard
        host.trusted = trusted
        host.cost = cost
        return host
