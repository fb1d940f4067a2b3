"""`smartgw tokens`: manages API tokens and join tokens."""

import argparse
import re
import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from smartgw.base.permissions import Permission
from smartgw.client.client import ApiClient, action, connect, print_list
from smartgw.client.durations import expires_option
from smartgw.client.errors import CommandError
from smartgw.client.names import check_tenants
from smartgw.client.output import print_result, print_secret, report
from smartgw.client.parser import Command, argument
from smartgw.client.resource import Fields, Resource
from smartgw.client.suggest import did_you_mean
from smartgw.features.hosts.tokens import JOIN_TOKENS_PATH

if TYPE_CHECKING:
    from smartgw.client.api_types import ApiTokenResource, JoinTokenResource

EXAMPLES = """\
An API token lets a person or a pipeline run commands from another machine. It is shown only once.
Seeing and managing API tokens requires the admin permission, which the local operator always has.
With --tenant or --app, a platform token with the write permission can manage its customers' tokens.
Revoking one also revokes the unused credentials that it created.

A join token comes from `smartgw invite`. Revoking one also removes the hosts that joined with it.

examples:
  smartgw tokens create laptop
  smartgw tokens create ci --tenant acme --expires 30d > ci.token
  smartgw tokens create monitoring --permission read
  smartgw tokens create backend --app store --permission domains
  smartgw tokens revoke laptop
  smartgw tokens revoke user:ann@example.com
"""


def _scope(token: ApiTokenResource) -> str:
    """Describe the apps or tenants that a token is restricted to, or return an empty string."""
    if token["apps"]:
        return f"app {', '.join(token['apps'])}"
    tenants = [token["tenant"]] if isinstance(token["tenant"], str) else token["tenant"]
    return f"tenant {', '.join(tenants)}" if tenants else ""


API_TOKENS: Final[Resource[ApiTokenResource]] = Resource(
    noun="API token",
    path="/api/v3/tokens",
    key="tokens",
    columns={
        "NAME": "name",
        "PERMISSIONS": "permissions",
        "SCOPE": _scope,
        "EXPIRES": lambda token: (
            "expired" if token["expired"] else (token["expires"] or "never")[:10]
        ),
        "CREATED BY": "created_by",
    },
    optional=("SCOPE",),
    create_hint="smartgw tokens create NAME",
)
JOIN_TOKENS: Final[Resource[JoinTokenResource]] = Resource(
    noun="join token",
    path=JOIN_TOKENS_PATH,
    key="tokens",
    columns={
        "JOIN TOKEN": "token_id",
        "ROLE": "role",
        "CLUSTER": "cluster",
        "APPS": "apps",
        "USED": lambda token: f"{token['used']}/{token['uses']}",
        "EXPIRES": lambda token: token["expires"][:16].replace("T", " ") + " UTC",
        "JOINED": lambda token: token["hosts"] + token["machines"],
    },
    optional=("JOINED",),
    create_hint="smartgw invite host --app APP",
)
_KINDS: Final[Mapping[str, Resource[Any]]] = {"api": API_TOKENS, "join": JOIN_TOKENS}


def _kinds(api: ApiClient, chosen: str | None, filters: Mapping[str, str]) -> list[str]:
    """Return the chosen kind of token, or else the kinds that the caller may manage."""
    if chosen:
        return [chosen]
    allowed = [kind for kind, tokens in _KINDS.items() if api.may_list(tokens.path, filters)]
    return allowed or ["join"]  # revoking a join token needs only the write permission


def _list(args: argparse.Namespace) -> int:
    api = connect(args)
    tokens = []
    lines: list[str] = []
    filters = {name: value for name in ("tenant", "app") if (value := getattr(args, name))}
    for kind in _kinds(api, "join" if args.cluster else args.kind, filters):
        page = api.list_all(_KINDS[kind].path, "tokens", filters)
        listed = [token for token in page["tokens"] if args.cluster in (None, token.get("cluster"))]
        tokens += [{"kind": kind, **token} for token in listed]
        lines += ["", *_KINDS[kind].table(listed)]
    return print_list(args, page | {"tokens": tokens}, lines[1:])


def _find(api: ApiClient, args: argparse.Namespace) -> tuple[Resource[Any], Fields]:
    """Return the kind of a token and the token, which is empty if it is not listed.

    Raises:
        CommandError: Several tokens have this name or ID.
    """
    kinds = [_KINDS[kind] for kind in _kinds(api, args.kind, {})]
    found = [
        (kind, token)
        for kind in kinds
        for token in api.visible_items(kind.path, kind.key)
        if args.name in (token.get("name"), token.get("id"), token.get("token_id"))
    ]
    if len(found) > 1:
        ids = " and ".join(f"{kind.noun} {item.get('id', args.name)}" for kind, item in found)
        raise CommandError(f"{args.name} matches {ids}; use another ID or name, or add --kind")
    if found:
        return found[0]
    # Without the admin permission, a customer's API token is not listed here, but can be revoked.
    is_join_token = re.fullmatch(r"[a-z]+-[0-9a-f]{12}", args.name)
    return (kinds[0] if args.kind or is_join_token else API_TOKENS), {}


def _show(args: argparse.Namespace) -> int:
    kind, token = _find(connect(args), args)
    if not token:
        raise CommandError(f"token {args.name} not found; see: smartgw tokens list")
    return print_result(args, token, kind.details(token))


def _create(args: argparse.Namespace) -> int:
    ttl = args.expires and args.expires.seconds
    body = {"name": args.name, "tenant": args.tenant, "apps": args.apps, "ttl": ttl}
    if args.permissions:
        body["permissions"] = sorted(set(args.permissions))
    api = connect(args)
    check_tenants(api, *args.tenant or ())
    token = api.post("/api/v3/tokens", body)
    scope = f" in {_scope(token)}" if token["tenant"] else ""
    notes = [
        f"Token {token['name']} has the permissions {', '.join(token['permissions'])}{scope}, and "
        f"expires at {token['expires']}. It is shown only once."
    ]
    if Permission.ADMIN in token["permissions"]:
        notes.append("The admin permission is as powerful as root on every gateway.")
    return print_secret(args, token, token["token"], notes)


def _revoke(args: argparse.Namespace) -> int:
    api = connect(args)
    # People and unreadable records are not listed, but can be revoked.
    kind, token = _find(api, args)
    api.delete(kind.item_path(api, token.get("name", args.name)))
    if args.name.startswith("user:") and not token:
        _warn_unless_listed(api, args.name.removeprefix("user:"))
    outcome = (
        f"Revoked all sessions of {args.name}. They can sign in again until you disable their "
        "account at the provider, or no policy or grant admits them."
        if args.name.startswith("user:")
        else f"Revoked token {args.name}."
    )
    return print_result(args, {"revoked": args.name}, [outcome])


def _warn_unless_listed(api: ApiClient, person: str) -> None:
    """Warn of a possible typo. It is no error, because a domain or a group may admit the person."""
    emails = {
        email.lower()
        for policy in api.visible_items("/api/v3/policies", "policies")
        for entry in policy["plugins"]
        for email in entry.get("sign_in", {}).get("emails") or ()
    }
    if person.lower() not in emails:
        advice = did_you_mean(person, emails) or "; check the spelling"
        text = f"no policy lists {person}, and the gateways cannot tell who is signed in to apps"
        report([f"warning: {text}{advice}"], sys.stderr)


def _token_name(text: str) -> str:
    """Return a name. If the user passed the token itself, its secret is never sent or echoed."""
    if text.startswith("smartgw-") and ":" in text:
        raise argparse.ArgumentTypeError("pass the join token's ID; see: smartgw tokens list")
    return text.split("_", 3)[-1] if text.startswith("sgw_") else text


_NAME = argument("name", metavar="NAME", type=_token_name, help="name of the token")
_TOKEN = argument("name", metavar="TOKEN", type=_token_name, help="name or ID of the token")
_KIND = argument("--kind", choices=tuple(_KINDS), help="consider only this kind of token")

COMMAND = Command(
    epilog=EXAMPLES,
    actions={
        "list": action(
            "list API tokens, including sessions and remote gateways, and join tokens",
            _KIND,
            argument("--cluster", metavar="ID", help="list only this cluster's join tokens"),
            argument("--tenant", metavar="ID", help="list only this tenant's tokens"),
            argument("--app", metavar="APP", help="list only this app's tokens"),
            run=_list,
        ),
        "show": action("show what a token allows, and who has used it", _TOKEN, _KIND, run=_show),
        "create": action(
            "create an API token and print it",
            _NAME,
            argument(
                "--permission",
                metavar="NAME",
                dest="permissions",
                action="append",
                choices=[permission.value for permission in Permission],
                help=f"one of {', '.join(Permission)} "
                "(repeatable; default: read, write and rollout)",
            ),
            argument(
                "--tenant",
                metavar="ID",
                action="append",
                help="restrict the token to this tenant (repeatable)",
            ),
            argument(
                "--app",
                metavar="ID",
                dest="apps",
                action="append",
                help="restrict the token to this app (repeatable; allows read, write and domains)",
            ),
            expires_option("90d, or 3650d for a controller"),
            run=_create,
        ),
        "revoke": action(
            "revoke a token, or all sessions of user:NAME", _TOKEN, _KIND, run=_revoke
        ),
    },
)
