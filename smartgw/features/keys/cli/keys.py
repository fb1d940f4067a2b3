"""`smartgw keys`: makes, lists, changes, rotates and revokes API keys (14.5)."""

import argparse
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final
from urllib.parse import quote

from smartgw.base.rights import DEFAULT_TENANT
from smartgw.cli import names as known
from smartgw.cli.client import (
    GATEWAY,
    WHERE,
    ApiEndpoint,
    action,
    ask_any,
    endpoints,
    listed,
    name_absent,
    outdated,
)
from smartgw.cli.errors import CommandError
from smartgw.cli.output import beside, listing, tell
from smartgw.cli.parser import argument, between, key_id

HELP = "make API keys for callers of apps; list, change, rotate and revoke them"
EXAMPLES = f"""\
A key opens apps whose `callers` have `keys`: smartgw apps set chat --callers keys. Its text is
shown once, when it is made. What is changed is in force at every gateway within two seconds.

{WHERE}
examples:
  smartgw keys create --app chat
  smartgw keys create --app 'team-*' --scope 'GET /v1/*' --expires 2027-01-31T12:00:00Z
  smartgw keys
  smartgw keys rotate k3v9x0q2m7ab --overlap 3600
  smartgw keys revoke k3v9x0q2m7ab
"""
ARGUMENTS = GATEWAY
MEMBERS: Final = (
    "apps",
    "scopes",
    "models",
    "groups",
    "budget",
    "expires",
    "labels",
    "tenant",
)
"""What can be written of a key."""
_PATH: Final = "/api/v3/keys"


def run(args: argparse.Namespace) -> int:
    gateways = endpoints(args)
    if args.action == "list":
        found = listed(gateways, _PATH, "keys", wanted=None)
        tell(found, [*outdated(found), *_table(found["keys"])], as_json=args.json)
        return name_absent("keys", gateways)
    if args.action == "create":
        said = known.found(gateways, "", ask_any(gateways, "POST", _PATH, _named(args))[1], (201,))
        tell(said, chain(_shown(said), _tenant_warnings(gateways, said)), as_json=args.json)
        return 0
    path = f"{_PATH}/{args.key}"
    if args.action == "revoke":
        known.found(gateways, args.key, ask_any(gateways, "DELETE", path)[1], (204,))
        tell({"revoked": args.key}, [f"key {args.key} is revoked"], as_json=args.json)
        return 0
    if args.action == "rotate":
        wanted = {} if args.overlap is None else {"overlap": args.overlap}
        answer = ask_any(gateways, "POST", f"{path}/rotate", wanted)[1]
        said = known.found(gateways, args.key, answer)
        until = f"The text before counts until {said['rotating_until']}."
        tell(said, [*_shown(said), until], as_json=args.json)
        return 0
    return _look(gateways, path, args)


def _look(gateways: Sequence[ApiEndpoint], path: str, args: argparse.Namespace) -> int:
    """Show a key, or change what is named and write it back."""
    where, read = ask_any(gateways, "GET", path)
    key = known.found(gateways, args.key, read)
    if args.action == "set":
        named = _named(args)
        if "budget" in named:
            named["budget"] = (key["budget"] or {}) | named["budget"]
        wanted = {name: key[name] for name in MEMBERS} | named
        condition = {"If-Match": str(read.etag)}
        key = known.found(
            gateways,
            args.key,
            ask_any(gateways=[where], method="PUT", path=path, body=wanted, fields=condition)[1],
        )
    tell(key, _members(key), as_json=args.json)
    return 0


def _tenant_warnings(gateways: Sequence[ApiEndpoint], key: Mapping[str, Any]) -> Iterator[str]:
    """Yield a warning for each named app that the key cannot open because of its tenant."""
    for app_id in key["apps"]:
        if "*" in app_id:
            continue
        try:
            answer = ask_any(gateways, "GET", f"/api/v3/apps/{quote(app_id, safe='')}")[1]
        except CommandError:
            return  # The key has been created, so the command has succeeded.
        if answer.status != 200:
            continue
        tenant = answer.body["tenant"] or DEFAULT_TENANT
        if tenant != (key["tenant"] or DEFAULT_TENANT):
            yield (
                f'Warning: this key will not work for "{app_id}", which belongs to tenant '
                f'"{tenant}". Create a key with --tenant {tenant} instead.'
            )


def _named(args: argparse.Namespace) -> dict[str, Any]:
    """Return the members that the options set."""
    lists = {"apps": args.apps, "scopes": args.scopes, "models": args.models, "groups": args.groups}
    found: dict[str, Any] = {name: value for name, value in lists.items() if value is not None}
    budget = {"caller": args.units, "day": args.day}
    if any(budget.values()):
        found["budget"] = {name: units for name, units in budget.items() if units is not None}
    for name in ("expires", "tenant"):
        if (said := getattr(args, name)) is not None:
            found[name] = said
    return found


def _shown(key: Mapping[str, Any]) -> Iterator[str]:
    yield key["key"]
    yield ""
    tenant = key["tenant"] or DEFAULT_TENANT
    scope = "" if tenant == DEFAULT_TENANT else f" in tenant {tenant}"
    yield f"Key {key['id']} opens {', '.join(key['apps'])}{scope}. Its text is shown once."


def _table(keys: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    rows = [
        (
            key["id"],
            ", ".join(key["apps"][:3]) + (", ..." if len(key["apps"]) > 3 else ""),
            ", ".join(key["scopes"][:2]) + (", ..." if len(key["scopes"]) > 2 else ""),
            "revoked" if key["revoked_at"] else key["expires"] or "never",
        )
        for key in keys
    ]
    nothing = "there is no API key; smartgw keys create --app APP"
    return listing(("KEY", "APPS", "SCOPES", "ENDS"), rows, nothing)


def _members(key: Mapping[str, Any]) -> Iterator[str]:
    for name, value in key.items():
        if isinstance(value, dict):
            value = ", ".join(f"{one}={text}" for one, text in value.items() if text is not None)
        elif isinstance(value, list):
            value = ", ".join(value)
        yield from beside(f"{name:<14} ", "-" if value in (None, "") else str(value))


_KEY = argument(
    "key",
    metavar="KEY",
    type=key_id,
    help="the key's id, the 12 characters behind sgw_; or its text",
)


def _some(flag: str, name: str, metavar: str, text: str, **more: Any) -> Any:
    text += "; may be given again"
    return argument(flag, metavar=metavar, action="append", dest=name, help=text, **more)


def _opens(**apps: Any) -> tuple[Any, ...]:
    return (
        _some("--app", "apps", "APP", "an app id or pattern that it opens", **apps),
        _some("--scope", "scopes", "SCOPE", "methods and a path, as 'GET,POST /v1/*'"),
        _some("--model", "models", "MODEL", "a model or pattern that it may ask for"),
        _some("--group", "groups", "GROUP", "a group, for the plugin consumers"),
        argument("--units", metavar="N", type=between(1, 1_000_000_000), help="its budget in 60 s"),
        argument("--day", metavar="N", type=between(1, 1_000_000_000), help="its budget in a day"),
        argument("--expires", metavar="TIME", help="when it ends: 2027-01-31T12:00:00Z"),
        argument(
            "--tenant",
            metavar="ID",
            help="the tenant whose apps it opens (default: your token's only tenant, else default)",
        ),
    )


ACTIONS = {
    "list": action("the keys, without their texts"),
    "show": action("one key, without its text", _KEY),
    "create": action("make a key and print its text", *_opens(required=True)),
    "set": action("change what a key opens; its text stays", _KEY, *_opens()),
    "rotate": action(
        "give a key another text",
        _KEY,
        argument(
            "--overlap",
            metavar="SECONDS",
            type=between(0, 2_592_000),
            help="time for which the present text still counts (default: a day)",
        ),
    ),
    "revoke": action("refuse a key everywhere, and close its WebSockets", _KEY),
}
