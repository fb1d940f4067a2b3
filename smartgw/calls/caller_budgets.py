"""The budgets of one caller at one app, and the fields that tell what is left (14.11, 14.19)."""

from collections.abc import Sequence
from typing import Final

from smartgw.admission.budgets import Budget
from smartgw.admission.span import SECOND
from smartgw.callers.terms import UnitBudgets

CALLER_DAY: Final = "caller-day"
_DAY: Final = 86_400
_MINUTE: Final = 60
_SECONDS: Final = [b"%d" % seconds for seconds in range(_MINUTE + 1)]
_USUAL: Final = 5
"""Rate limit fields of an app's response, the last two of them for all windows together."""


class _BudgetFields:
    """The fields of one budget, up to the numbers that change."""

    __slots__ = ("item", "limit", "limit_line", "remaining", "reset")

    def __init__(self, name: bytes, limit: int, field: bytes) -> None:
        """`field`: what its own fields begin with, empty if it has none."""
        self.limit = limit
        self.item = b', "%b";r=' % name
        self.limit_line = b"%b-Limit: %d" % (field, limit) if field else b""
        self.remaining = field + b"-Remaining: "
        self.reset = field + b"-Reset: "


class CallerBudgets:
    """What is the same for each call of a caller, made once.

    Attributes:
        limits: the capacities.
        budgets: the charge of one unit.
    """

    __slots__ = ("_fields", "_policy", "budgets", "limits")

    def __init__(self, limits: UnitBudgets, app_id: str, caller: str, model: str = "-") -> None:
        """`caller`: a word without spaces that no other caller has.

        `model`: such a word for a model of a catalogue. Each has a budget of its own.
        """
        self.limits = limits
        budgets: list[Budget] = []
        self._fields: list[_BudgetFields] = []
        self._policy = b""
        for name, who, limit, field in (
            ("caller-units", caller, limits.caller, b"X-RateLimit-Identity"),
            ("app-units", model, limits.app, b""),
            (CALLER_DAY, caller, limits.day, b"X-RateLimit-Identity-Quota"),
        ):
            if limit is not None:
                refills = name != CALLER_DAY
                budgets.append(Budget((name, app_id, who), limit, None, 1, refills=refills))
                self._fields.append(_BudgetFields(name.encode(), limit, field))
                seconds = _MINUTE if refills else _DAY
                self._policy += b', "%b";q=%d;w=%d' % (name.encode(), limit, seconds)
        self.budgets = tuple(budgets)

    def charge(self, units: int) -> tuple[Budget, ...]:
        """Return the budgets for a call that costs so many units."""
        if units == 1:
            return self.budgets
        return tuple([budget.costing(units) for budget in self.budgets])

    def fields(self, known: list[bytes], results: Sequence[int]) -> list[bytes]:
        """Return the rate limit fields of a response with what is left of these budgets.

        Args:
            known: those of the app's own limit.
            results: for each budget, the used units and the microseconds until they change.
        """
        lines, items, place = known.copy(), b"", 0
        for each in self._fields:
            left = b"%d" % max(0, each.limit - results[place])
            seconds = -(-results[place + 1] // SECOND)
            reset = _SECONDS[seconds] if 0 <= seconds <= _MINUTE else b"%d" % seconds
            items = b"%b%b%b;t=%b" % (items, each.item, left, reset)
            if each.limit_line:
                lines.append(each.limit_line)
                lines.append(each.remaining + left)
                lines.append(each.reset + reset)
            place += 2
        if len(known) == _USUAL:
            lines[3], lines[4] = known[3] + self._policy, known[4] + items
        return lines
