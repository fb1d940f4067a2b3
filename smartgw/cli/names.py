"""Lists existing apps, hosts and zones, to suggest one for a mistyped name (12.4)."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Final

from smartgw.cli.client import ApiAnswer, ApiEndpoint, ask, done, pages
from smartgw.cli.errors import CommandError
from smartgw.cli.suggest import did_you_mean

# By the reason of a 404: the list in which the name would stand, and how it is called there.
_LISTS: Final = {
    "unknown_app": ("/api/v3/apps", "apps", "app_id"),
    "unknown_host": ("/api/v3/hosts", "hosts", "host_id"),
    "unknown_enrolment": ("/api/v3/enrolments", "enrolments", "host_id"),
    "unknown_key": ("/api/v3/keys", "keys", "id"),
    "unknown_zone": ("/api/v3/dns/zones", "zones", "zone"),
}
MAX_NAMES: Final = 20_000
"""So many are compared within half a second."""


def names(gateways: Sequence[ApiEndpoint], reason: str) -> Iterator[str]:
    """Yield the names of the objects that a 404 with this reason concerns. Raises CommandError."""
    path, members, name = _LISTS[reason]
    for page in pages(gateways, path):
        yield from (str(member[name]) for member in page[members])


def apps(gateway: ApiEndpoint) -> Iterator[tuple[str, list[str]]]:
    """Yield each app with its hostnames: all registered ones, and the first thousand announced
    ones.

    Yield nothing without permission.
    """
    registered = set()
    with suppress(CommandError):
        for page in pages([gateway], "/api/v3/apps"):
            for app in page["apps"]:
                registered.add(app["app_id"])
                yield app["app_id"], app["served"]
    with suppress(CommandError):
        status = done(ask(gateway, "GET", "/api/v3/status"))
        domains = status.get("gateway", {}).get("base_domains", ())
        for app in status["apps"]["shown"]:
            if app["app_id"] not in registered:
                yield app["app_id"], [f"{app['app_id']}.{domain}" for domain in domains]


def suggestion(typed: str, there: Iterable[str]) -> str:
    """Return the end of an error about `typed`, or "" if the names are not available."""
    try:
        return did_you_mean(typed, islice(there, MAX_NAMES))
    except CommandError:
        return ""


def found(
    gateways: Sequence[ApiEndpoint],
    typed: str,
    answer: ApiAnswer,
    expected: Sequence[int] = (200,),
) -> Any:
    """Return the body of a successful response.

    Raises CommandError, with a suggestion for an unknown name.
    """
    reason = answer.detail("reason")
    if answer.status == 404 and reason in _LISTS:
        raise CommandError(answer.error + suggestion(typed, names(gateways, reason)))
    return done(answer, expected)
