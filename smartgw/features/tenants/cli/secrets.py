"""`smartgw secrets`: stores the values that plugins name as `secret:NAME` (contract 16.17)."""

import argparse
import getpass
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final
from urllib.parse import quote, urlencode

from smartgw.cli.client import GATEWAY, WHERE, action, ask_any, done, endpoints, listed, outdated
from smartgw.cli.errors import CommandError
from smartgw.cli.output import listing, tell
from smartgw.cli.parser import argument

HELP = "store secrets that plugins use by name"
EXAMPLES = f"""\
set asks for the value, or reads it from a pipe. Nothing shows it again. The rules of the tenant's
apps name it, for example in a request field of the plugin headers: "Bearer secret:stripe".

{WHERE}
examples:
  smartgw secrets set stripe --tenant acme
  pass show stripe | smartgw secrets set stripe
  smartgw secrets
  smartgw secrets remove stripe --tenant acme
"""
ARGUMENTS = GATEWAY
_PATH: Final = "/api/v3/secrets"


def run(args: argparse.Namespace) -> int:
    gateways = endpoints(args)
    if args.action in ("list", "reseal"):
        found = listed(gateways, _PATH, "secrets")
        for one in found["secrets"] if args.action == "reseal" else ():
            query = _query(one["tenant"], platform=one["tenant"] is None)
            one.update(done(ask_any(gateways, "POST", f"{_PATH}/{one['name']}/reseal?{query}")[1]))
        tell(found, [*outdated(found), *_table(found["secrets"])], as_json=args.json)
        return 0
    path = f"{_PATH}/{quote(args.name, safe='')}?{_query(args.tenant, platform=args.platform)}"
    if args.action == "remove":
        done(ask_any(gateways, "DELETE", path)[1], (204,))
        tell({"removed": args.name}, [f"secret {args.name} is removed"], as_json=args.json)
        return 0
    value = getpass.getpass("value: ") if sys.stdin.isatty() else sys.stdin.read().rstrip("\r\n")
    if not value:
        raise CommandError("the value is empty; type it, or send it through a pipe")
    found = done(ask_any(gateways, "PUT", path, {"value": value})[1], (200, 201))
    users = "the plugins for all apps" if args.platform else f"apps of tenant {found['tenant']}"
    tell(found, [f"stored; {users} can use secret:{args.name}"], as_json=args.json)
    return 0


def _query(tenant: str | None, *, platform: bool) -> str:
    return "platform=true" if platform else urlencode({"tenant": tenant} if tenant else {})


def _table(secrets: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    rows = [
        (one["name"], one["tenant"] or "(platform)", one["sealed_by"], one["updated_at"])
        for one in secrets
    ]
    nothing = "there is no secret; smartgw secrets set NAME"
    return listing(("SECRET", "TENANT", "SEALED BY", "CHANGED"), rows, nothing)


_SECRET = (
    argument("name", metavar="NAME", help="the name of the secret"),
    argument("--tenant", metavar="ID", one_of="whose", help="whose it is (default: default)"),
    argument("--platform", action="store_true", one_of="whose", help="for the plugins of all apps"),
)
ACTIONS = {
    "list": action("the names of the secrets"),
    "set": action("store a secret, or replace its value", *_SECRET),
    "remove": action("delete a secret that no rules name", *_SECRET),
    "reseal": action("encrypt all secrets with the vault's present key"),
}
