"""Warns about the API tokens that are in use and about to expire."""

import heapq
import re
import shlex
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from smartgw.features.credentials.tokens.records import ApiToken
from smartgw.telemetry.problem import Finding, ProblemType, Severity, Subject

_DAY: Final = 86_400
WARNING_SECONDS: Final = 14 * _DAY
"""How far ahead to warn. A token that lasts no longer than this is meant to expire."""
IN_USE_SECONDS: Final = 32 * _DAY
"""A token is in use for this long after a request, which covers a monthly job."""
_MAX_FINDINGS: Final = 20
_MAX_NAME_PREFIX: Final = 50

TOKEN_EXPIRING: Final = ProblemType(
    id="token_expiring",
    severity=Severity.WARNING,
    message='API token "{name}" {expires} on {date}, and was last used on {used}.',
    effect="Requests with an expired token get 401.",
    next=(
        "Give its users a new token, and then run `smartgw tokens revoke {name}`. To create the "
        "new token: {command}"
    ),
    needs_quorum=True,
)


def expiring(tokens: Iterable[ApiToken], now: float) -> list[ApiToken]:
    """Return the long-lived tokens that expire soon or have expired. `now` is in Unix seconds."""
    return [
        token
        for token in tokens
        if token.ends - token.created > WARNING_SECONDS
        and now - IN_USE_SECONDS < token.ends <= now + WARNING_SECONDS
    ]


def findings(
    tokens: Sequence[ApiToken], last_used: Callable[[str], int | None], now: float
) -> list[Finding]:
    """Return the findings for those of the `expiring` tokens that are in use.

    A token that has expired is still reported, because its users have not recovered.
    """
    in_use = (
        (token, used)
        for token in tokens
        if (used := last_used(token.id)) is not None and now - used < IN_USE_SECONDS
    )
    first = heapq.nsmallest(_MAX_FINDINGS, in_use, key=lambda pair: (pair[0].ends, pair[0].name))
    return [_finding(token, used, now) for token, used in first]


def _finding(token: ApiToken, used: float, now: float) -> Finding:
    facts = {
        "name": token.name,
        "expires": "expires" if now < token.ends else "expired",
        "date": _date(token.ends),
        "used": _date(used),
        "command": replacement_command(token),
    }
    return Finding(TOKEN_EXPIRING, facts, Subject("token", token.name))


def replacement_command(token: ApiToken) -> str:
    """Return the command for a token with the same scope and lifetime, and another name."""
    prefix = re.sub(r"-\d{4}-\d\d-\d\d$", "", token.name)[:_MAX_NAME_PREFIX]
    words = ["smartgw", "tokens", "create", f"{prefix}-{_date(token.ends)}"]
    for permission in token.permissions:
        words += ["--permission", permission]
    for tenant in token.tenants:
        words += ["--tenant", tenant]
    for app_id in token.apps:
        words += ["--app", app_id]
    days = round((token.ends - token.created) / _DAY)
    return shlex.join([*words, "--expires", f"{days}d"])


def _date(at: float) -> str:
    return time.strftime("%Y-%m-%d", time.gmtime(at))
