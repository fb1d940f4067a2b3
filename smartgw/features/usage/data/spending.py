"""What a caller or a group of keys has spent in all clusters, according to the usage ledger.

Days are counted from the Unix epoch, in UTC.
"""

from typing import NamedTuple

from smartgw.proxy.limits.window import last_day_of_month


class Spender(NamedTuple):
    """Either a caller (`Consumer.text`) of an app, or a budget group."""

    tenant: str
    app_id: str = ""
    caller: str = ""
    group: str = ""

    @property
    def id(self) -> str:
        """The spender's key in `SPENDING`."""
        return "\0".join(self)


class Spent(NamedTuple):
    """The units spent on the most recent day with any spending, and in that day's month.

    `denied` is the size of the largest call that a daily or monthly budget rejected on that day.
    """

    day: int
    day_units: int
    month_units: int
    denied: int = 0

    def denied_on(self, day: int) -> int:
        """Return `denied` for the current day."""
        return self.denied if day == self.day else 0

    def on(self, day: int) -> int:
        """Return the units spent on the current day."""
        return self.day_units if day == self.day else 0

    def in_month_of(self, day: int) -> int:
        """Return the units spent in the month of the current day."""
        return self.month_units if last_day_of_month(day) == last_day_of_month(self.day) else 0
