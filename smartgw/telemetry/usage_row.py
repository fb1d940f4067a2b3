"""A row of usage, as workers count it, gateways store it and reports sum it.

To add a column, add a field to `UsageSums`, count it in `proxy/usage_meter.py`, and describe it in
the API's `UsageAmounts`. The stored formats carry it by name, and older rows read as 0.
"""

from dataclasses import dataclass, fields
from typing import Final, NamedTuple


class UsageKey(NamedTuple):
    """Identifies a row of a day.

    Attributes:
        tenant: the app's tenant when the call was made, so that a later owner of the app id does
            not see the row. Empty if it is not known; then only the platform sees the row.
        model: empty for requests without a model.
        group: the name of the key's budget group when the call finished, or empty.
        hostname: the app's name or wildcard that the client used. Empty if it was not recorded.
        since: in Unix seconds, when the tenant last changed, if that was on the row's day. It keeps
            the rows of a tenant apart from those of a namesake that was deleted on that day.
    """

    app_id: str
    caller: str
    model: str = ""
    tenant: str = ""
    group: str = ""
    hostname: str = ""
    since: str = ""


@dataclass
class UsageSums:
    """The totals of one row.

    Attributes:
        cached: the input tokens that were read from a cache, which are included in `input`.
        estimated: calls whose cost is an estimate because the reported usage does not cover it.
        cost: in 1/`COST_SCALE` of the currency unit.
        bytes_received, bytes_sent: the body bytes from and to clients.
        failures: the `calls` that got a server error from a gateway instead of the app's response.
        cache_write: the input tokens that were written to a cache, which are included in `input`.
        denied: the units of the largest call that a daily or monthly budget rejected. It is not a
            sum, so reports omit it.
    """

    calls: int = 0
    refusals: int = 0
    units: int = 0
    input: int = 0
    cached: int = 0
    output: int = 0
    estimated: int = 0
    cost: int = 0
    bytes_received: int = 0
    bytes_sent: int = 0
    failures: int = 0
    cache_write: int = 0
    denied: int = 0

    def add(self, other: UsageSums) -> None:
        """Add other totals to these."""
        for name in NUMBERS:
            if number := getattr(other, name):
                setattr(self, name, getattr(self, name) + number)
        self.denied = max(self.denied, other.denied)


NUMBERS: Final = tuple(field.name for field in fields(UsageSums) if field.name != "denied")
"""The fields that reports sum, in the order of their columns."""

MeteredUsage = tuple[UsageKey, UsageSums]
