"""`smartgw api-keys`: creates, lists, updates, rotates and revokes API keys."""

import argparse
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.client.api_keys import KEYS
from smartgw.client.client import ApiClient, action, connect, response_body, segment
from smartgw.client.durations import duration_option, parse_expiry
from smartgw.client.edits import Option, changed_fields, option_arguments, or_unset
from smartgw.client.names import check_tenants
from smartgw.client.output import cell_text, print_result, print_secret
from smartgw.client.parser import Command, argument, int_in_range
from smartgw.routing.access_config import MAX_PERIOD_UNITS
from smartgw_hosts.shell import shell

if TYPE_CHECKING:
    from smartgw.client.api_types import CreatedKey

EXAMPLES = """\
API keys work for apps that accept them: `smartgw apps set chat --callers keys`. If people sign in
to the app, give the key a --group, and pass that to `smartgw policies set --allow-key-group`. A
key's secret is shown only once, when it is created. Changes normally apply within two seconds.

examples:
  smartgw api-keys create alice --app chat
  smartgw api-keys create ci --app 'team-*' --scope 'GET /v1/*' --expires 30d
  smartgw api-keys rotate alice --overlap 1h
  smartgw api-keys revoke k3v9x0q2m7ab
"""


def _create(args: argparse.Namespace) -> int:
    if "apps" not in args:
        args.usage_error("the following arguments are required: --app")
    labels = {"labels": {"name": args.name}} if args.name else {}
    api = connect(args)
    check_tenants(api, vars(args).get("tenant"))
    fields = labels | changed_fields(_OPTIONS, args, {})
    if "tenant" not in fields and (tenant := _tenant_of(api, args.apps)):
        fields["tenant"] = tenant
    key = api.post("/api/v3/keys", fields)
    return print_secret(args, key, key["key"], _notes(key))


def _tenant_of(api: ApiClient, apps: Sequence[str]) -> str | None:
    """Return the tenant that owns all of these apps, since a key opens only its tenant's apps."""
    answers = (api.request("GET", f"/api/v3/apps/{segment(app)}") for app in apps)
    tenants = {answer.body["tenant"] if answer.status == 200 else None for answer in answers}
    return tenants.pop() if len(tenants) == 1 else None


def _set(args: argparse.Namespace) -> int:
    response = KEYS.write(args, partial(changed_fields, (*_OPTIONS, _RENAME), args))
    key = response_body(response)
    # These options add, so someone who meant to narrow the key must see what it still allows.
    allowed = [
        f"The key allows these {item}s: {cell_text(key[f'{item}s'])}. "
        f"To remove one, use --remove-{item}."
        for item in ("app", "scope", "model")
        if f"{item}s" in args
    ]
    return print_result(args, key, [*response.changes, *allowed])


def _rotate(args: argparse.Namespace) -> int:
    api = connect(args)
    body = {} if args.overlap is None else {"overlap": args.overlap}
    key: CreatedKey = api.post(f"{KEYS.item_path(api, args.name)}/rotate", body, name=args.name)
    until = f"The previous secret is valid until {key['rotating_until']}."
    if_lost = (
        f"The previous secret's overlap ends at {key['rotating_until']}, or when you rotate again. "
        "Create a key with the same options (smartgw api-keys create), switch the clients to it, "
        f"and then run: {shell(t'smartgw api-keys revoke {key["id"]}')}"
    )
    return print_secret(args, key, key["key"], [*_notes(key), until], if_lost=if_lost)


def _notes(key: CreatedKey) -> Iterator[str]:
    scope = "" if key["tenant"] == DEFAULT_TENANT else f" in tenant {key['tenant']}"
    yield f"Key {key['id']} is for {', '.join(key['apps'])}{scope}."
    yield "It is shown only once."
    yield "Clients send it as `Authorization: Bearer KEY` or `X-Api-Key: KEY`."


def _repeatable(item: str, text: str, unrestricted: str | None = None) -> Option:
    return Option(
        f"{item}s",
        item.upper(),
        f"{text} (repeatable)",
        flag=f"--{item}",
        unrestricted=unrestricted,
        action="append",
    )


_UNITS: Final = or_unset(int_in_range(1, MAX_PERIOD_UNITS), "none")
_RENAME: Final = Option("labels.name", "NAME", "new name of the key", flag="--name")
_OPTIONS: Final = (
    _repeatable(
        "app", "ID or pattern of an app that the key can call; a key needs at least one", "*"
    ),
    _repeatable("scope", "allowed methods and path, such as 'GET,POST /v1/*'", "* /*"),
    _repeatable("model", "name or pattern of a model that the key can use", "*"),
    _repeatable("group", "group name, for require_caller and sign_in"),
    Option("budget.caller", "N", 'budget in units per minute, or "none"', _UNITS, flag="--units"),
    Option("budget.day", "N", 'budget in units per day, or "none"', _UNITS, flag="--day"),
    Option("budget.month", "N", 'budget in units per month, or "none"', _UNITS, flag="--month"),
    Option(
        "budget_group",
        "NAME",
        'group whose budgets the key shares, or "none"',
        or_unset(str, "none"),
    ),
    Option(
        "expires",
        "DURATION|TIME",
        'when the key expires, such as 30d or 2027-01-31T12:00:00Z, or "never"',
        or_unset(lambda text: parse_expiry(text).timestamp, "never"),
    ),
    Option(
        "tenant", "ID", "owner of the key (default: its apps' tenant, your token's, or `default`)"
    ),
)

COMMAND = Command(
    epilog=EXAMPLES,
    actions={
        "list": KEYS.list_action(),
        "show": KEYS.show_action("show what an API key can call, and until when", KEYS.details),
        "create": action(
            "create an API key and print its secret",
            argument("name", metavar="NAME", nargs="?", help="who or what uses the key"),
            *option_arguments(_OPTIONS, edits=False),
            run=_create,
        ),
        "set": action(
            "update a key's access and budgets, keeping its secret",
            KEYS.name,
            *option_arguments((*_OPTIONS, _RENAME)),
            run=_set,
        ),
        "rotate": action(
            "replace a key's secret",
            KEYS.name,
            duration_option(
                "--overlap", "0s", "30d", help="how long the old secret stays valid (default: 1d)"
            ),
            run=_rotate,
        ),
        "revoke": KEYS.delete_action("revoke a key and close its connections", done="revoked"),
    },
)
