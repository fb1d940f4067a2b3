"""`smartgw policies`: manages the named lists of plugins that protect apps."""

import argparse
import json
from typing import Any, Final
from urllib.parse import urlencode

from smartgw.client.client import action, connect, segment
from smartgw.client.edits import diff_lines, without
from smartgw.client.errors import CommandError
from smartgw.client.files import read_source
from smartgw.client.output import field_lines, print_result
from smartgw.client.parser import Command, argument
from smartgw.client.resource import Resource, already_exists, query_parameters
from smartgw.client.wait import WAIT_OPTIONS, connect_for_write, print_write_result

EXAMPLES = """\
A policy is a named list of plugins. The --allow, --exempt and --remove options edit the lists of
its sign_in plugin, and keep everything else. A file replaces the whole policy.

examples:
  smartgw policies set staff --allow-domain example.com
  smartgw policies set family --allow-email ana@example.org bo@example.org --exempt /webhooks
  smartgw policies set family --remove-email bo@example.org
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
    "key_groups": ("--allow-key-group", "GROUP", "admit API keys that are in these groups"),
    "hostnames": ("--allow-hostname", "NAME", "let people sign in on these custom domains"),
    "exempt": ("--exempt", "PATH", "serve these path prefixes without a sign-in"),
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


def _edited_sign_in(settings: dict[str, list[str]], args: argparse.Namespace) -> dict[str, Any]:
    """Apply the options to a `sign_in` plugin. Raises CommandError if a removal matches nothing."""
    edited = {}
    for field in _SIGN_IN:
        # The gateway ignores the case of addresses, so a removal must match every spelling.
        normalize = str.lower if field in ("emails", "domains", "hostnames") else str
        old = [normalize(item) for item in settings.get(field) or ()]
        added = [normalize(item) for item in getattr(args, field) or ()]
        removed = [normalize(item) for item in vars(args).get(f"remove_{field}") or ()]
        if items := without(field, old, removed) + added:
            edited[field] = list(dict.fromkeys(items))
    if edited.keys().isdisjoint(("emails", "domains", "groups")):
        raise CommandError(
            f"nobody could sign in with policy {args.name}; "
            "also pass --allow-email, --allow-domain or --allow-group"
        )
    return edited


def _sign_in_of(plugins: list[Any]) -> dict[str, list[str]]:
    """Return the `sign_in` settings, or {}. Raises CommandError if there are several entries."""
    found = [entry["sign_in"] for entry in plugins if "sign_in" in entry]
    if len(found) > 1:
        raise CommandError("the policy has several sign_in plugins; replace it with --file")
    return found[0] if found else {}


def _with_sign_in(plugins: list[Any], args: argparse.Namespace) -> list[Any]:
    """Edit or append the `sign_in` entry. Raises CommandError."""
    old = _sign_in_of(plugins)
    new = {"sign_in": _edited_sign_in(old, args)}
    return [new if "sign_in" in entry else entry for entry in plugins] if old else [*plugins, new]


def _admitted(settings: dict[str, list[str]]) -> str:
    """Say who can sign in, because a domain or a group may still cover a removed address."""
    people = [
        *(f"everyone at {domain}" for domain in settings.get("domains", ())),
        *(f"the group {group}" for group in settings.get("groups", ())),
        *settings.get("emails", ()),
        *(f"API keys in the group {group}" for group in settings.get("key_groups", ())),
    ]
    return f"Who can sign in: {', '.join(people)}"


def _set(args: argparse.Namespace) -> int:
    has_edits = any(getattr(args, field) or vars(args).get(f"remove_{field}") for field in _SIGN_IN)
    if args.file and has_edits:
        raise CommandError("--file replaces the whole policy; omit the options that edit it")
    if not args.file and not has_edits:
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
        document = {"plugins": _with_sign_in(old, args)}
        text = json.dumps(document)
    is_toml = args.file and args.file.endswith(".toml")
    headers["Content-Type"] = "application/toml" if is_toml else "application/json"
    result = api.result(api.request("PUT", _path(args, query), text.encode(), headers))
    if not old:
        hint = f"To use it, run: smartgw apps set APP --policy {args.name}"
        lines = [f"Created policy {args.name}. {hint}"]
    elif old == document["plugins"]:
        lines = [f"Policy {args.name} is unchanged."]
    elif args.file:
        lines = [f"Changed policy {args.name}.", *diff_lines("plugins", old, document["plugins"])]
    else:
        changes = diff_lines("", _sign_in_of(old), _sign_in_of(document["plugins"]))
        lines = [f"Changed policy {args.name}.", *changes]
    if has_edits:
        lines.append(_admitted(_sign_in_of(document["plugins"])))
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
_REMOVE_ARGUMENTS: Final = tuple(
    argument(
        f"--remove-{flag.removeprefix('--').removeprefix('allow-')}",
        dest=f"remove_{field}",
        metavar=metavar,
        nargs="+",
        action="extend",
        help=f"undo {flag} for these items",
    )
    for field, (flag, metavar, _) in _SIGN_IN.items()
)
COMMAND = Command(
    epilog=EXAMPLES,
    actions={
        "list": POLICIES.list_action(),
        "show": action("show a policy's plugins and uses", POLICIES.name, _TENANT, run=_show),
        "create": action("add a policy", *_SET_ARGUMENTS, run=_set),
        "set": action(
            "change a policy, or create it", *_SET_ARGUMENTS, *_REMOVE_ARGUMENTS, run=_set
        ),
        "delete": POLICIES.delete_action("delete an unused policy", _TENANT, *WAIT_OPTIONS),
    },
)
