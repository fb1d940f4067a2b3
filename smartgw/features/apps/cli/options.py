"""The command-line options for the fields of an app.

To make a field settable, add an entry to `OPTIONS`. The options only convert text to JSON, and the
gateway validates the values. This module must not import pydantic, which the light install lacks.
"""

from contextlib import suppress
from functools import partial
from typing import Final

from smartgw.client.durations import parse_duration, parse_expiry
from smartgw.client.edits import Option, or_unset
from smartgw.client.parser import int_in_range, key_value
from smartgw.features.apps.cli.access import POLICY_HELP, StorePolicy, check_policy_option
from smartgw.routing.access_config import (
    BUDGET_SCOPES,
    CALLER_KINDS,
    MAX_PERIOD_UNITS,
    check_printable,
)
from smartgw.routing.app_config import read_sticky

STATES: Final = ("suspended", "active", "retired")
_TIMEOUT: Final = or_unset(partial(parse_duration, high="1h"))


def _sticky(text: str) -> str | dict[str, str]:
    """Convert a `--sticky` argument to its API value, or to "" for off."""
    kind, colon, name = text.partition(":")
    value: str | dict[str, str] = {kind: name} if colon else text
    if text == "off":
        return ""
    try:
        read_sticky(value)
    except ValueError:
        allowed = "cookie, cookie:NAME, header:NAME, address or off"
        raise ValueError(f"{text!r} must be {allowed}") from None
    return value


def _caller(text: str) -> str | dict[str, str]:
    if text in CALLER_KINDS:
        return text
    kind, _, rest = text.partition(":")
    name, _, issuer = rest.rpartition("@")
    with suppress(ValueError):
        if kind in ("role", "subject"):
            return {"issuer": check_printable("issuer", issuer), kind: check_printable(kind, name)}
    allowed = "anyone, keys, sessions, role:ROLE@ISSUER or subject:SUBJECT@ISSUER"
    raise ValueError(f"{text!r} must be {allowed}")


def _units(text: str) -> tuple[str, int]:
    name, units = key_value(text)
    if name not in BUDGET_SCOPES:
        raise ValueError(f"{text!r} must be app=N, caller=N, day=N or month=N")
    return name, int_in_range(1, MAX_PERIOD_UNITS)(units)


def _idle_period(text: str) -> int:
    if text.isdigit():  # whoever means days must not lose the app within seconds
        raise ValueError(f"{text!r} needs a unit, as in 12h or 7d")
    return parse_duration(text, high="365d")


def _switch(field: str, text: str) -> Option:
    return Option(field, "", text, convert=lambda value: value == "yes", choices=("yes", "no"))


CALLERS: Final = Option(
    "callers",
    "CALLER",
    "who may call the app: anyone, keys (see `smartgw api-keys`), sessions, role:ROLE@ISSUER or "
    "subject:SUBJECT@ISSUER",
    _caller,
    unrestricted="anyone",
    nargs="+",
)
BUDGET: Final = Option(
    "budget",
    "SCOPE=UNITS",
    "usage budgets, where SCOPE is app, caller, day or month",
    _units,
    convert=dict,
    nargs="+",
)
OPTIONS: Final = (
    CALLERS,
    Option(
        "policy",
        "POLICY",
        f'guard every request with {POLICY_HELP}; "" for none',
        lambda text: text and check_policy_option(text),
        action=StorePolicy,
    ),
    Option("label", "LABEL", 'subdomain under the base domains, or "" for the default'),
    Option(
        "hostnames",
        "NAME",
        "hostnames to add; '*.example.com' matches subdomains, and '*' all other names",
        nargs="+",
    ),
    Option("listener", "NAME", 'named listener for the hostnames, or "" for none'),
    _switch("acme", "whether to order certificates for the hostnames"),
    Option("origins", "ORIGIN", "origins to allow in cross-origin (CORS) requests", nargs="+"),
    _switch("cors_passthrough", "whether the app handles CORS itself"),
    Option(
        "limit",
        "N",
        'maximum requests per caller per minute, or "default"',
        or_unset(int_in_range(1, 1_000_000)),
    ),
    Option(
        "timeouts.response_headers",
        "DURATION",
        'time to wait for the response headers, or "default"',
        _TIMEOUT,
        flag="--timeout",
    ),
    Option(
        "timeouts.idle",
        "DURATION",
        'maximum pause while reading the response body, or "default"',
        _TIMEOUT,
        flag="--idle-timeout",
    ),
    Option(
        "labels", "KEY=VALUE", "metadata that routing ignores", key_value, convert=dict, nargs="+"
    ),
    Option(
        "sticky",
        "MODE",
        "session affinity: cookie, cookie:NAME (set by the app), header:NAME, address or off",
        _sticky,
    ),
    _switch("avoid_bad_hosts", "whether requests avoid a host that keeps failing or is slow"),
    Option(
        "sleep_after",
        "DURATION",
        'time without requests after which the app may be stopped until the next one, or "never"',
        or_unset(partial(parse_duration, high="30d"), "never"),
    ),
    Option(
        "expires_at",
        "DURATION|TIME",
        'when the app is deleted, such as 7d or 2027-01-31T12:00:00Z, or "never"',
        or_unset(lambda text: parse_expiry(text).timestamp, "never"),
        flag="--expires",
    ),
    Option(
        "expire_after",
        "DURATION",
        'time without requests after which the app is deleted, or "never"',
        or_unset(_idle_period, "never"),
    ),
    _switch("plain_http", "whether to also serve the app over plain HTTP"),
    Option(
        "exposure",
        "",
        "internal apps are served only on listen.private; auto makes an app internal if a "
        "catalog uses it as a deployment",
        choices=("auto", "public", "internal"),
    ),
    Option("protocol", "", "application protocol on top of HTTP", choices=("http", "v2", "llm")),
    BUDGET,
    Option(
        "max_body", "BYTES", 'request body limit, or "default"', or_unset(int_in_range(1, 1 << 40))
    ),
    Option("tenant", "ID", 'tenant that owns the app, or "" for the default one'),
    Option(
        "owner",
        "CLUSTER",
        'cluster that receives the writes of a new app, or "any"; later, use `apps move`',
    ),
    Option("state", "", "lifecycle state of the app", choices=STATES),
)
"""The options of `smartgw apps set`, in the order shown by `--help`."""
DEFAULTS: Final = {"acme": True, "avoid_bad_hosts": True, "exposure": "auto", "protocol": "http"}
"""The defaults that are neither false nor empty, which `smartgw apps show` also omits."""
