"""`smartgw api-keys`: makes, lists, changes, rotates and revokes API keys (14.5)."""

import argparse
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final

from smartgw.base.rights import DEFAULT_TENANT
from smartgw.cli.client import (
    GATEWAY,
    WHERE,
    ApiClient,
    action,
    connect,
    print_list,
    segment,
)
from smartgw.cli.errors import CommandError
from smartgw.cli.output import abbreviate, field_lines, listing, print_result
from smartgw.cli.parser import Command, argument, between, key_id

EXAMPLES = f"""\
A key opens apps whose `callers` have `keys`: smartgw apps set chat --callers keys. Its text is
shown once, when it is made. What is changed is in force at every gateway within two seconds.

{WHERE}
examples:
  smartgw api-keys create --app chat
  smartgw api-keys create --app 'team-*' --scope 'GET /v1/*' --expires 2027-01-31T12:00:00Z
  smartgw api-keys
  smartgw api-keys rotate k3v9x0q2m7ab --overlap 3600
  smartgw api-keys revoke k3v9x0q2m7ab
"""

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
"""The writable fields of a key."""
_PATH: Final = "/api/v3/keys"


def _list(args: argparse.Namespace) -> int:
    api = connect(args)
    found = api.list_all(_PATH, "keys")
    return print_list(args, found, _table(found["keys"])) or api.report_absent("api-keys")


def _show(args: argparse.Namespace) -> int:
    key = connect(args).get(f"{_PATH}/{args.key}", name=args.key)
    return print_result(args, key, field_lines(key, 14))


def _create(args: argparse.Namespace) -> int:
    api = connect(args)
    key = api.post(_PATH, _named(args), name="")
    return print_result(args, key, chain(_shown(key), _tenant_warnings(api, key)))


def _set(args: argparse.Namespace) -> int:
    def change(key: Mapping[str, Any]) -> dict[str, Any]:
        named = _named(args)
        if "budget" in named:
            named["budget"] = (key["budget"] or {}) | named["budget"]
        return {name: key[name] for name in MEMBERS} | named

    api = connect(args)
    key = api.result(api.update(f"{_PATH}/{args.key}", change, name=args.key), name=args.key)
    return print_result(args, key, field_lines(key, 14))


def _rotate(args: argparse.Namespace) -> int:
    body = {} if args.overlap is None else {"overlap": args.overlap}
    key = connect(args).post(f"{_PATH}/{args.key}/rotate", body, name=args.key)
    until = f"The previous secret is valid until {key['rotating_until']}."
    return print_result(args, key, [*_shown(key), until])


def _revoke(args: argparse.Namespace) -> int:
    connect(args).delete(f"{_PATH}/{args.key}", name=args.key)
    return print_result(args, {"revoked": args.key}, [f"key {args.key} is revoked"])


def _tenant_warnings(api: ApiClient, key: Mapping[str, Any]) -> Iterator[str]:
    """Yield a warning for each listed app that the key cannot access because of its tenant."""
    for app_id in key["apps"]:
        if "*" in app_id:
            continue
        try:
            answer = api.request("GET", f"/api/v3/apps/{segment(app_id)}")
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
    """Return the key fields that the command-line options set."""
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
    yield (
        f"Key {key['id']} grants access to {', '.join(key['apps'])}{scope}. Its secret is shown "
        "only once."
    )


def _table(keys: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    rows = [
        (
            key["id"],
            abbreviate(key["apps"], 3),
            abbreviate(key["scopes"], 2),
            "revoked" if key["revoked_at"] else key["expires"] or "never",
        )
        for key in keys
    ]
    nothing = "there is no API key; smartgw api-keys create --app APP"
    return listing(("KEY", "APPS", "SCOPES", "ENDS"), rows, nothing)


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


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=GATEWAY,
    actions={
        "list": action("the keys, without their texts", run=_list),
        "show": action("one key, without its text", _KEY, run=_show),
        "create": action("make a key and print its text", *_opens(required=True), run=_create),
        "set": action("change what a key opens; its text stays", _KEY, *_opens(), run=_set),
        "rotate": action(
            "give a key another text",
            _KEY,
            argument(
                "--overlap",
                metavar="SECONDS",
                type=between(0, 2_592_000),
                help="time for which the present text still counts (default: a day)",
            ),
            run=_rotate,
        ),
        "revoke": action("refuse a key everywhere, and close its WebSockets", _KEY, run=_revoke),
    },
)
