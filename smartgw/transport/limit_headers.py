"""The headers that report a caller's remaining rate limit and budgets.

They are formatted only when the response is sent. A forwarded request uses the serving cluster's
headers instead, so it skips the formatting and saves 3,000 instructions.
"""

from collections.abc import Sequence
from typing import Final

from smartgw.base.clock import SECOND

_SECONDS: Final = [b"%d" % seconds for seconds in range(61)]


class LimitPolicy:
    """The constant parts of the headers for one rate limit window or budget.

    Attributes:
        limit: the capacity.
        refills: the budget is a bucket that refills evenly over `seconds`.
        policy_item: the item for the RateLimit-Policy header.
        item_prefix: the start of the item for the RateLimit header.
        limit_line: the `*-Limit` header, or empty if the policy has no headers of its own.
        remaining, reset: the prefixes of the `*-Remaining` and `*-Reset` headers.
    """

    __slots__ = (
        "item_prefix",
        "limit",
        "limit_line",
        "name",
        "policy_item",
        "refills",
        "remaining",
        "reset",
        "seconds",
    )

    def __init__(
        self,
        name: str,
        limit: int,
        seconds: int,
        prefix: bytes = b"X-RateLimit",
        *,
        refills: bool = False,
    ) -> None:
        """`seconds` is the window length, and `prefix` starts the policy's own headers, if any."""
        self.name = name
        self.limit = limit
        self.seconds = seconds
        self.refills = refills
        self.policy_item = b'"%b";q=%d;w=%d' % (name.encode(), limit, seconds)
        self.item_prefix = b'"%b";r=' % name.encode()
        self.limit_line = b"%b-Limit: %d" % (prefix, limit) if prefix else b""
        self.remaining = prefix + b"-Remaining: "
        self.reset = prefix + b"-Reset: "

    def left(self, used: int) -> bytes:
        """Return the remaining units as ASCII digits."""
        return b"%d" % (self.limit - used) if used < self.limit else b"0"


_NO_BUDGETS: Final[list[LimitPolicy]] = []


class LimitHeaders:
    """The rate limit values for one response.

    Attributes:
        budgets: the budgets that the request was also charged to.
        results: for each budget, the used units and the microseconds until that number changes.
        counts_tokens: the budgets belong to an `llm` app.
    """

    __slots__ = ("_seconds", "_used", "budgets", "counts_tokens", "policy", "results")

    def __init__(self, window: LimitPolicy, used: int, seconds: int) -> None:
        """`seconds` is the time until the window's usage decreases."""
        self.policy = window
        self._used = used
        self._seconds = seconds
        self.budgets = _NO_BUDGETS
        self.results: Sequence[int] = ()
        self.counts_tokens = False

    def add_to(self, lines: list[bytes]) -> None:
        """Append the header lines."""
        window = self.policy
        if not window.limit:
            return
        left, reset = window.left(self._used), _digits(self._seconds)
        _add_policy_headers(lines, window, left, reset)
        # Each budget extends these two lines, and appends its own headers.
        index = len(lines)
        policies = b"RateLimit-Policy: " + window.policy_item
        items = b"RateLimit: %b%b;t=%b" % (window.item_prefix, left, reset)
        lines.append(policies)
        lines.append(items)
        for number, budget in enumerate(self.budgets):
            left = budget.left(self.results[2 * number])
            reset = _digits(-(-self.results[2 * number + 1] // SECOND))
            lines[index] = policies = b"%b, %b" % (policies, budget.policy_item)
            lines[index + 1] = items = b"%b, %b%b;t=%b" % (items, budget.item_prefix, left, reset)
            if budget.limit_line:
                _add_policy_headers(lines, budget, left, reset)
        if self.counts_tokens:
            self._add_token_headers(lines)

    def _add_token_headers(self, lines: list[bytes]) -> None:
        """Append OpenAI-style rate limit headers for the most depleted budget."""
        index = tightest(self.budgets, self.results)
        budget = self.budgets[index]
        used = self.results[2 * index]
        if budget.refills:
            # OpenAI gives the time until the bucket is full again, not until its next unit.
            seconds = -(-used * budget.seconds // budget.limit)
        else:
            seconds = -(-self.results[2 * index + 1] // SECOND)
        lines.append(b"x-ratelimit-limit-tokens: %d" % budget.limit)
        lines.append(b"x-ratelimit-remaining-tokens: " + budget.left(used))
        lines.append(b"x-ratelimit-reset-tokens: " + _duration(seconds))


def tightest(budgets: list[LimitPolicy], results: Sequence[int]) -> int:
    """Return the index of the budget with the fewest units left. See `LimitHeaders.results`."""
    left = [budget.limit - results[2 * index] for index, budget in enumerate(budgets)]
    return left.index(min(left))


def _duration(seconds: int) -> bytes:
    """Format a duration as OpenAI does, such as `6m0s`."""
    minutes, seconds = divmod(seconds, 60)
    hours, minutes = divmod(minutes, 60)
    if hours:
        return b"%dh%dm%ds" % (hours, minutes, seconds)
    return b"%dm%ds" % (minutes, seconds) if minutes else b"%ds" % seconds


def _add_policy_headers(lines: list[bytes], policy: LimitPolicy, left: bytes, reset: bytes) -> None:
    lines.append(policy.limit_line)
    lines.append(policy.remaining + left)
    lines.append(policy.reset + reset)


def _digits(seconds: int) -> bytes:
    return _SECONDS[seconds] if 0 <= seconds < len(_SECONDS) else b"%d" % seconds
