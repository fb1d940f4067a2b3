"""`smartgw policies`: manages the named lists of plugins that protect apps."""

import argparse
import json
import shlex
import sys
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlencode

from smartgw.client.client import action, connect, segment
from smartgw.client.durations import duration_option
from smartgw.client.edits import diff_lines, edited_list, remove_option
from smartgw.client.errors import CommandError
from smartgw.client.files import is_toml, read_source
from smartgw.client.names import check_existence, check_tenants
from smartgw.client.output import field_lines, print_result, report
from smartgw.client.parser import Command, argument, argument_type
from smartgw.client.resource import Resource, query_parameters
from smartgw.client.wait import GUARD_FORCE, WAIT_OPTIONS, connect_for_write, print_write_result
from smartgw.features.apps.cli.access import check_username, read_password_hash
from smartgw_hosts.shell import shell

if TYPE_CHECKING:
    from smartgw.client.api_types import NamedPolicy, PolicyDetails

EXAMPLES = """\
A policy is a named list of plugins. --user adds a person or changes their password, which it
prompts for or reads from stdin. For single sign-on, use --allow-email, --allow-domain or
--allow-group instead. Options keep everything else in the policy, but a file replaces it.

examples:
  smartgw policies create shop --user anna
  smartgw policies set shop --user bo --remove-user anna
  smartgw policies set shop --session-length 7d
  smartgw policies set shop --exempt /webhooks --allow-key-group scripts
  smartgw policies create staff --allow-domain example.com
  smartgw policies create family --allow-email ana@example.org bo@example.org --exempt /webhooks
  smartgw policies set family --remove-email bo@example.org
  smartgw policies create office -f office.toml
  smartgw apps set wiki --policy staff
  smartgw policies show staff
"""

POLICIES: Final[Resource[NamedPolicy]] = Resource(
    noun="policy",
    path="/api/v3/policies",
    key="policies",
    columns={
        "POLICY": "name",
        "TENANT": "tenant",
        "PLUGINS": lambda policy: [name for entry in policy["plugins"] for name in entry],
        "CHANGED": "updated_at",
    },
    create_hint="smartgw policies create POLICY --user NAME",
)
_TENANT: Final = argument("--tenant", metavar="ID", help="owning tenant (default: `default`)")
_SIGN_IN: Final = {
    "emails": ("--allow-email", "EMAIL", "admit people with these verified addresses"),
    "domains": ("--allow-domain", "DOMAIN", "admit people with an address at these domains"),
    "groups": ("--allow-group", "GROUP", "admit members of these groups"),
    "key_groups": ("--allow-key-group", "GROUP", "admit API keys that are in these groups"),
    "hostnames": ("--allow-hostname", "NAME", "allow sign-in on only these custom domains"),
    "exempt": ("--exempt", "PATH", "serve these path prefixes without a sign-in"),
}
"""The flag, placeholder and help for each list in the `sign_in` plugin."""
_PROVIDER_FIELDS: Final = ("emails", "domains", "groups")
_FILTERS: Final = frozenset(("ip_filter", "rate_limit"))
_RESPONDERS: Final = frozenset(("respond", "redirect", "python"))


def _path(args: argparse.Namespace, query: str = "") -> str:
    parameters = (urlencode(query_parameters(args, [_TENANT])), query.removeprefix("?"))
    return f"{POLICIES.path}/{segment(args.name)}?{'&'.join(filter(None, parameters))}"


def _show(args: argparse.Namespace) -> int:
    policy: PolicyDetails = connect(args).get(_path(args), name=args.name)
    facts = {
        "tenant": policy["tenant"],
        "changed": policy["updated_at"],
        "used by": policy["used_by"] or "nothing",
    }
    plugins = (f"  {json.dumps(entry, ensure_ascii=False)}" for entry in policy["plugins"])
    return print_result(args, policy, (*field_lines(facts), "plugins", *plugins))


def _edited_sign_in(settings: dict[str, Any], args: argparse.Namespace) -> dict[str, Any]:
    """Apply the options to a `sign_in` plugin, and read new passwords. Raises CommandError."""
    edited: dict[str, Any] = {}
    for field in _SIGN_IN:
        # The gateway ignores the case of addresses, so a removal must match every spelling.
        normalize = str.lower if field in ("emails", "domains", "hostnames") else str
        old = [normalize(item) for item in settings.get(field) or ()]
        added = [normalize(item) for item in getattr(args, field) or ()]
        removed = [normalize(item) for item in vars(args).get(f"remove_{field}") or ()]
        if items := edited_list(field, old, added, removed):
            edited[field] = items
    hashes = settings.get("users", {})
    users = edited_list("users", hashes, args.user, vars(args).get("remove_users"))
    uses_provider = not edited.keys().isdisjoint(_PROVIDER_FIELDS)
    if not (users or uses_provider):
        raise CommandError(
            f"nobody could sign in with policy {args.name}; "
            "also pass --user, --allow-email, --allow-domain or --allow-group"
        )
    if users and uses_provider:
        raise CommandError(
            "people sign in either with a password or through the provider; "
            f"{_switch_hint(settings)}"
        )
    if not users:
        if args.session_seconds:
            raise CommandError(
                "--session-length applies only to passwords; with single sign-on, set the length "
                "of sessions at the provider"
            )
        return edited
    if session_seconds := args.session_seconds or settings.get("session_seconds"):
        edited["session_seconds"] = session_seconds
    hashes = hashes | {name: read_password_hash(name) for name in dict.fromkeys(args.user or ())}
    return {"users": {name: hashes[name] for name in users}, **edited}


def _switch_hint(settings: dict[str, Any]) -> str:
    """Say which options remove everyone who signs in with the current method."""
    removals = [
        shlex.join([f"--remove-{field.removesuffix('s')}", *settings[field]])
        for field in ("users", *_PROVIDER_FIELDS)
        if settings.get(field)
    ]
    return f"to switch, add: {' '.join(removals)}" if removals else "choose one of them"


def _settings_of(plugins: list[Any], name: str) -> dict[str, Any]:
    """Return a plugin's settings, or {}. Raises CommandError if there are several entries."""
    found = [entry[name] for entry in plugins if name in entry]
    if len(found) > 1:
        raise CommandError(f"the policy has several {name} plugins; replace it with --file")
    return found[0] if found else {}


def _edit_sign_in(plugins: list[Any], args: argparse.Namespace) -> tuple[list[Any], list[str]]:
    """Return the edited plugins, and lines that describe the edit. Raises CommandError."""
    old = _settings_of(plugins, "sign_in")
    new = _edited_sign_in(old, args)
    # Hashes stay out of the output.
    lines = [*diff_lines("", old | {"users": None}, new | {"users": None})]
    for name in dict.fromkeys(args.user or ()):
        verb = "Changed" if name in old.get("users", ()) else "Set"
        lines.append(f"{verb} the password of {name}.")
    lines.append(_admitted(new))
    if old:
        return [{"sign_in": new} if "sign_in" in entry else entry for entry in plugins], lines
    # With passwords, the gateway gives its own warning.
    if "users" not in new and any("basic_auth" in entry for entry in plugins):
        warning = "visitors must also pass the policy's basic_auth; to remove it, use --file"
        report([f"warning: {warning}"], sys.stderr)
    position = _sign_in_position(plugins)
    return [*plugins[:position], {"sign_in": new}, *plugins[position:]], lines


def _sign_in_position(plugins: list[Any]) -> int:
    """Return where a new `sign_in` belongs.

    That is after the filters, so that the clients they reject cannot guess passwords, but before
    any plugin that could answer a visitor who has not signed in.
    """
    leading = takewhile(_RESPONDERS.isdisjoint, plugins)
    ends = (end for end, entry in enumerate(leading, 1) if not _FILTERS.isdisjoint(entry))
    return max(ends, default=0)


def _admitted(settings: dict[str, Any]) -> str:
    """Say who can sign in, because a domain or a group may still cover a removed address."""
    people = [
        *settings.get("users", ()),
        *(f"everyone at {domain}" for domain in settings.get("domains", ())),
        *(f"the group {group}" for group in settings.get("groups", ())),
        *settings.get("emails", ()),
        *(f"API keys in the group {group}" for group in settings.get("key_groups", ())),
    ]
    return f"Who can sign in: {', '.join(people)}"


def _set(args: argparse.Namespace) -> int:
    edits_sign_in = (
        args.user
        or args.session_seconds
        or any(
            vars(args).get(f"{verb}{field}")
            for verb in ("", "remove_")
            for field in ("users", *_SIGN_IN)
        )
    )
    if bool(args.file) == bool(edits_sign_in):
        raise CommandError(
            "pass one of: --user for a password, an --allow option for single sign-on, or --file "
            "to replace the whole policy"
        )
    api, query = connect_for_write(args, forces=True)
    check_tenants(api, args.tenant)
    current = api.request("GET", _path(args))
    old = [] if current.status == 404 else api.result(current)["plugins"]
    check_existence(api, args.action, "policy", args.name, exists=current.status != 404)
    headers = {"If-Match": str(current.etag)} if old else {"If-None-Match": "*"}
    if args.file:
        # The gateway gets the original text, so that its errors have line numbers.
        document, text = read_source(args.file)
        changes: list[str] = []
    else:
        plugins, changes = _edit_sign_in(old, args)
        document = {"plugins": plugins}
        text = json.dumps(document)
    sends_toml = args.file and is_toml(args.file, text)
    headers["Content-Type"] = "application/toml" if sends_toml else "application/json"
    # The options name whom they admit, and the output says who can sign in.
    intended = "" if args.file or args.exempt else "exposed"
    response = api.request("PUT", _path(args, query), text.encode(), headers, intended=intended)
    result = api.result(response)
    if not old:
        hint = shell(t"To use it, run: smartgw apps set APP --policy {args.name}")
        lines = [f"Created policy {args.name}. {hint}", *changes[-1:]]
    elif old == document["plugins"]:
        lines = [f"Policy {args.name} is unchanged.", *changes]
    else:
        changes = changes or [*diff_lines("plugins", old, document["plugins"])]
        lines = [f"Changed policy {args.name}.", *changes]
    return print_write_result(args, result, lines)


_SET_ARGUMENTS: Final = (
    POLICIES.name,
    argument(
        "--user",
        metavar="NAME",
        action="append",
        type=argument_type(check_username),
        help="add a person or change their password, from a prompt or a line of stdin (repeatable)",
    ),
    *(
        argument(flag, dest=field, metavar=metavar, nargs="+", action="extend", help=text)
        for field, (flag, metavar, text) in _SIGN_IN.items()
    ),
    duration_option(
        "--session-length",
        "1m",
        "365d",
        dest="session_seconds",
        help="how long people stay signed in after entering their password (default: 30d)",
    ),
    argument("-f", "--file", metavar="FILE", help="TOML or JSON `plugins` list, or - for stdin"),
    _TENANT,
    *WAIT_OPTIONS,
)
_REMOVE_ARGUMENTS: Final = tuple(
    remove_option(flag, field, metavar=metavar)
    for field, (flag, metavar, _) in {"users": ("--user", "NAME", ""), **_SIGN_IN}.items()
)
COMMAND = Command(
    epilog=EXAMPLES,
    actions={
        "list": POLICIES.list_action(),
        "show": action("show a policy's plugins and uses", POLICIES.name, _TENANT, run=_show),
        "create": action("add a policy", *_SET_ARGUMENTS, run=_set),
        "set": action(
            "change a policy",
            *_SET_ARGUMENTS,
            *_REMOVE_ARGUMENTS,
            GUARD_FORCE,
            run=_set,
        ),
        "delete": POLICIES.delete_action("delete an unused policy", _TENANT, *WAIT_OPTIONS),
    },
)
