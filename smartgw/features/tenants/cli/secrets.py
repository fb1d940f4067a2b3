"""`smartgw secrets`: manages the values that plugins reference as `secret:NAME`."""

import argparse
import getpass
import sys
from typing import TYPE_CHECKING, Final
from urllib.parse import urlencode

from smartgw.client.client import action, connect
from smartgw.client.errors import CommandError
from smartgw.client.files import read_file
from smartgw.client.names import check_existence, check_tenants
from smartgw.client.output import print_result
from smartgw.client.parser import JSON, Command, argument
from smartgw.client.resource import Resource, query_parameters
from smartgw.features.apps.cli.access import read_password_hash

if TYPE_CHECKING:
    from smartgw.client.api_types import SecretResource

EXAMPLES = """\
`create` and `set` prompt for the value, or read it from stdin. It cannot be displayed later. The
rules of the tenant's apps refer to a secret by name, for example as "Bearer secret:stripe" in a
request header set by the headers plugin.

examples:
  smartgw secrets create stripe --tenant acme
  pass show stripe | smartgw secrets set stripe
  smartgw secrets delete stripe --tenant acme
"""

_HASH_EXAMPLES: Final = """\
Prompts for a password, or reads it from stdin. Put the resulting hash in the app's rules:

  {"basic_auth": {"users": {"anna": "$scrypt$..."}}}
"""

SECRETS: Final[Resource[SecretResource]] = Resource(
    noun="secret",
    path="/api/v3/secrets",
    key="secrets",
    columns={
        "SECRET": "name",
        "TENANT": lambda secret: secret["tenant"] or "(platform)",
        "KEY ID": "encryption_key_id",
        "CHANGED": "updated_at",
    },
    create_hint="smartgw secrets create NAME",
)


def _show(args: argparse.Namespace) -> int:
    secrets = [secret for secret in SECRETS.items(connect(args)) if secret["name"] == args.name]
    if args.tenant or args.platform:
        secrets = [secret for secret in secrets if secret["tenant"] == args.tenant]
    if not secrets:
        raise CommandError(f"secret {args.name} not found; see: smartgw secrets list")
    return print_result(args, {"secrets": secrets}, SECRETS.table(secrets))


def _set(args: argparse.Namespace) -> int:
    api = connect(args)
    check_tenants(api, args.tenant)
    value = getpass.getpass("value: ") if sys.stdin.isatty() else read_file("-").rstrip("\n")
    if not value:
        raise CommandError("the value is empty; enter it at the prompt or pipe it to stdin")
    path = f"{SECRETS.item_path(api, args.name)}?{urlencode(query_parameters(args, _OWNER))}"
    condition = {"If-None-Match" if args.action == "create" else "If-Match": "*"}
    response = api.request("PUT", path, {"value": value}, condition)
    if response.status == 412:
        check_existence(api, args.action, "secret", args.name, exists=args.action == "create")
    result: SecretResource = api.result(response)
    verb = "stored" if response.status == 201 else "stored in place of the previous value"
    users = "settings or global plugins" if args.platform else f"apps of tenant {result['tenant']}"
    return print_result(args, result, [f"{verb}; {users} can use secret:{args.name}"])


def _hash_password(args: argparse.Namespace) -> int:
    hashed = read_password_hash("basic_auth")
    return print_result(args, {"hash": hashed}, [hashed])


_OWNER = (
    argument("--tenant", metavar="ID", one_of="whose", help="owning tenant (default: `default`)"),
    argument(
        "--platform",
        action="store_true",
        one_of="whose",
        help="use a platform secret, for settings or the plugins that apply to all apps",
    ),
)


COMMAND = Command(
    epilog=EXAMPLES,
    actions={
        "list": SECRETS.list_action(),
        "show": action("show a secret's owner and last change", SECRETS.name, *_OWNER, run=_show),
        "create": action("add a secret", SECRETS.name, *_OWNER, run=_set),
        "set": action("replace a secret's value", SECRETS.name, *_OWNER, run=_set),
        "delete": SECRETS.delete_action("delete a secret that no rules refer to", *_OWNER),
        "hash-password": Command(
            _HASH_EXAMPLES, (JSON,), _hash_password, help="hash a password for basic_auth"
        ),
    },
)
