"""The rule that `create` never overwrites and `set` never creates, and advice for a wrong name."""

import urllib.parse
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import islice
from operator import itemgetter
from string import digits
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.client.client import MAX_NAMES, ApiClient
from smartgw.client.errors import CommandError
from smartgw.client.suggest import did_you_mean, nearest
from smartgw_hosts.shell import shell

if TYPE_CHECKING:
    from smartgw.client.api_types import NameSuggestions


class _Kind(NamedTuple):
    """A type of resource: its command, the name of its list in the API, and an item's name."""

    command: str
    collection: str
    name_of: Callable[[Mapping[str, Any]], str] = itemgetter("name")


_KINDS: Final = {
    "app": _Kind("apps", "apps", itemgetter("app_id")),
    "API key": _Kind("api-keys", "keys", lambda key: key["labels"].get("name", key["id"])),
    "budget group": _Kind("budgets", "budget-groups"),
    "policy": _Kind("policies", "policies"),
    "secret": _Kind("secrets", "secrets"),
    "tenant": _Kind("tenants", "tenants", itemgetter("tenant")),
}


def existing_names(api: ApiClient, noun: str) -> set[str]:
    """Return up to `MAX_NAMES` names of one type of resource, or none if they cannot be listed."""
    kind = _KINDS[noun]
    field = kind.collection.replace("-", "_")
    items = (item for page in api.pages(f"/api/v3/{kind.collection}") for item in page[field])
    with suppress(CommandError):
        names = set(map(kind.name_of, islice(items, MAX_NAMES)))
        return names | implicit_tenants(api) if noun == "tenant" else names
    return set()


def implicit_tenants(api: ApiClient) -> set[str]:
    """Return the default tenant and those that own something. They need no record of their own."""
    names = {DEFAULT_TENANT}
    for kind in ("apps", "tokens", "keys", "secrets"):
        for item in api.visible_items(f"/api/v3/{kind}", kind):
            if (owner := item["tenant"]) and not item.get("revoked_at"):
                names.update([owner] if isinstance(owner, str) else owner)
    return names


def check_existence(api: ApiClient, action: str, noun: str, name: str, *, exists: bool) -> None:
    """Raise CommandError if `create` would overwrite something, or another action would add it."""
    if action == "create" and exists:
        raise already_exists(noun, name)
    if (
        action != "create"
        and not exists
        and not (noun == "tenant" and name in implicit_tenants(api))
    ):
        raise not_found(api, noun, name, action)


def check_tenants(api: ApiClient, *tenants: str | None) -> None:
    """Raise CommandError if a new tenant looks like a typo. Naming a tenant would create it."""
    for tenant in filter(None, tenants):
        # The gateway checks the tenants of a token that is limited to some.
        if api.is_tenant() or _has_record(api, tenant):
            continue
        names = existing_names(api, "tenant")
        # Numbered tenants, such as team-1 and team-2, are meant to look alike.
        others = (name for name in names if name.rstrip(digits) != tenant.rstrip(digits))
        if tenant not in names and (match := nearest(tenant, others, cutoff=0.75)):
            raise CommandError(
                f"tenant {tenant} not found; did you mean {match}? "
                + shell(t"To create it, run: smartgw tenants create {tenant}")
            )


def look_up(api: ApiClient, noun: str, name: str) -> NameSuggestions | None:
    """Return the apps or tenants that fit a name in any case, or None if the token cannot ask."""
    with suppress(CommandError):
        found: NameSuggestions = api.get("/api/v3/names", query={"kind": noun, "prefix": name})
        return found
    return None


def check_tenant_case(api: ApiClient, tenant: str) -> None:
    """Raise CommandError if a new tenant's name differs from another one only in case."""
    found = look_up(api, "tenant", tenant)
    if found and (match := found["match"]) and match["name"] != tenant:
        raise CommandError(
            f"tenant {match['name']} already exists, and {tenant} would be a different one; to "
            "create it anyway, add --force"
        )


def _has_record(api: ApiClient, tenant: str) -> bool:
    """Ask for one tenant, because listing all of them takes seconds on a large platform."""
    return (
        api.request("GET", f"/api/v3/tenants/{urllib.parse.quote(tenant, safe='')}").status == 200
    )


def already_exists(noun: str, name: str, verb: str = "set") -> CommandError:
    """Return the error of a `create` that would overwrite something."""
    return CommandError(f"{noun} {name} already exists; to change it, use `{verb}` instead")


def not_found(api: ApiClient, noun: str, name: str, action: str = "") -> CommandError:
    """Return an error that points to a similar name, and for `set`, to others with this name."""
    names = existing_names(api, noun)
    advice = " for this tenant; check --tenant." if name in names else did_you_mean(name, names)
    if action != "set":
        advice = advice or f"; see: smartgw {_KINDS[noun].command} list"
        return CommandError(f"{noun} {name} not found{advice}")
    advice = advice or "."
    for other, kind in _KINDS.items():
        if other != noun and name in existing_names(api, other):
            option = t" --budget" if (noun, other) == ("budget group", "app") else t""
            command = shell(t"smartgw {kind.command.split()} set {name}{option}")
            advice += f" For the {other} of that name, use `{command}`."
    return CommandError(f"{noun} {name} not found{advice} To create it, use `create` instead.")
