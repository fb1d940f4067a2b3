"""`smartgw policies`: manages the named lists of plugins that protect apps."""

import argparse
import json
from typing import Any, Final
from urllib.parse import urlencode

from smartgw.client.client import action, connect, segment
from smartgw.client.edits import diff_lines
from smartgw.client.errors import CommandError
from smartgw.client.files import read_source
from smartgw.client.output import field_lines, print_result
from smartgw.client.parser import Command, argument
from smartgw.client.resource import Resource, already_exists, query_parameters
from smartgw.client.wait import WAIT_OPTIONS, connect_for_write, print_write_result

EXAMPLES = """\
A policy is a named list of plugins. The --allow options say who may sign in: together they replace
the policy's sign_in plugin, and leave its other plugins alone. A file replaces the whole policy.

examples:
  smartgw policies set staff --allow-domain example.com
  smartgw policies set family --allow-email ana@example.org bo@example.org --exempt /webhooks
  smartgw policies set office -f office.toml
  smartgw apps set wiki --policy staff
  smartgw policies show staff
"""

POLICIES: Final = Resource(
    noun="policy",
    path="/api/v3/policies",
    key="policies",
    columns={
        "POLICY": "name",
        "TENANT": "tenant",
        "PLUGINS": lambda policy: [name for entry in policy["plugins"] for name in entry],
        "CHANGED": "updated_at",
    },
    create_hint="smartgw policies create NAME --allow-domain DOMAIN",
)
_TENANT: Final = argument("--tenant", metavar="ID", help="owning tenant (default: `default`)")
_SIGN_IN: Final = {
    "emails": ("--allow-email", "EMAIL", "admit people with these verified addresses"),
    "domains": ("--allow-domain", "DOMAIN", "admit people with an address at these domains"),
    "groups": ("--allow-group", "GROUP", "admit members of these groups"),
    "exempt": ("--exempt", "PATH", "path prefixes that need no sign-in"),
}
"""The flag, placeholder and help for each setting of the `sign_in` plugin."""


def _path(args: argparse.Namespace, query: str = "") -> str:
    parameters = (urlencode(query_parameters(args, [_TENANT])), query.removeprefix("?"))
    return f"{POLICIES.path}/{segment(args.name)}?{'&'.join(filter(None, parameters))}"


def _show(args: argparse.Namespace) -> int:
    policy = connect(args).get(_path(args), name=args.name)
    facts = {
        "tenant": policy["tenant"],
        "changed": policy["updated_at"],
        "used by": policy["used_by"] or "nothing",
    }
    plugins = (f"  {json.dumps(entry, ensure_ascii=False)}" for entry in policy["plugins"])
    return print_result(args, policy, (*field_lines(facts), "plugins", *plugins))


def _with_sign_in(plugins: list[Any], settings: dict[str, list[str]]) -> list[Any]:
    """Replace or append the `sign_in` entry. Raises CommandError if there are several."""
    count = sum("sign_in" in entry for entry in plugins)
    if count > 1:
        raise CommandError("the policy has several sign_in plugins; replace it with --file")
    new = {"sign_in": settings}
    return [new if "sign_in" in entry else entry for entry in plugins] if count else [*plugins, new]


def _set(args: argparse.Namespace) -> int:
    settings = {field: values for field in _SIGN_IN if (values := getattr(args, field))}
    if args.file and settings:
        raise CommandError("--file replaces the whole policy; omit --exempt and --allow options")
    if not args.file and settings.keys() <= {"exempt"}:
        raise CommandError("pass --allow-email, --allow-domain or --allow-group, or else --file")
    api, query = connect_for_write(args)
    current = api.request("GET", _path(args))
    old = [] if current.status == 404 else api.result(current)["plugins"]
    if old and args.action == "create":
        raise already_exists("policy", args.name)
    headers = {"If-Match": str(current.etag)} if old else {"If-None-Match": "*"}
    if args.file:
        # The gateway gets the original text, so that its errors have line numbers.
        document, text = read_source(args.file)
    else:
        document = {"plugins": _with_sign_in(old, settings)}
        text = json.dumps(document)
    is_toml = args.file and args.file.endswith(".toml")
    headers["Content-Type"] = "application/toml" if is_toml else "application/json"
    result = api.result(api.request("PUT", _path(args, query), text.encode(), headers))
    if not old:
        hint = f"To use it, run: smartgw apps set APP --policy {args.name}"
        lines = [f"Created policy {args.name}. {hint}"]
    elif old == document["plugins"]:
        lines = [f"Policy {args.name} is unchanged."]
    else:
        lines = [f"Changed policy {args.name}.", *diff_lines("plugins", old, document["plugins"])]
    return print_write_result(args, result, lines)


_SET_ARGUMENTS: Final = (
    POLICIES.name,
    *(
        argument(flag, dest=field, metavar=metavar, nargs="+", action="extend", help=text)
        for field, (flag, metavar, text) in _SIGN_IN.items()
    ),
    argument("-f", "--file", metavar="FILE", help="TOML or JSON file with a `plugins` list"),
    _TENANT,
    *WAIT_OPTIONS,
)
COMMAND = Command(
    epilog=EXAMPLES,
    actions={
        "list": POLICIES.list_action(),
        "show": action("show a policy's plugins and uses", POLICIES.name, _TENANT, run=_show),
        "create": action("add a policy", *_SET_ARGUMENTS, run=_set),
        "set": action("change a policy, or create it", *_SET_ARGUMENTS, run=_set),
        "delete": POLICIES.delete_action("delete an unused policy", _TENANT, *WAIT_OPTIONS),
    },
)
