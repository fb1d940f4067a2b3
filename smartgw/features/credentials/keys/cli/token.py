"""`smartgw debug dev-tokens`: creates development tokens and signing keys."""

import argparse
import json
import time
from pathlib import Path
from typing import Any

from smartgw.base.permissions import Permission, Permissions
from smartgw.client.durations import parse_duration
from smartgw.client.errors import CommandError, explain_file_error
from smartgw.client.output import print_result
from smartgw.client.parser import JSON, Command, argument, argument_type
from smartgw_hosts import keyfile
from smartgw_hosts.files import write_atomic
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.shell import shell
lazy from smartgw.proxy.auth.jwt import AUDIENCE, ISSUER, Role, key_set, mint

EXAMPLES = """\
`init` creates a signing key in FILE and its public key set in FILE.jwks.json, and prints the
settings that make a gateway trust it. Keep FILE secret, because anyone who has it can create
tokens. In production, tokens come from your identity provider.

examples:
  smartgw debug dev-tokens init issuer.seed
  smartgw debug dev-tokens create issuer.seed --role service --sub deploy --ttl 12h
  smartgw debug dev-tokens create issuer.seed --role session --sub ann --sid s-1
  smartgw debug dev-tokens create issuer.seed --tenant acme --permission read --permission write
  smartgw debug dev-tokens create issuer.seed --ttl -60     an already expired token
  SMARTGW_TOKEN=$(smartgw debug dev-tokens create issuer.seed) smartgw apps
"""


def run(args: argparse.Namespace) -> int:
    issuer, audience = args.issuer or ISSUER, args.audience or AUDIENCE
    try:
        identity = keyfile.generate(args.path) if args.action == "init" else keyfile.load(args.path)
    except keyfile.KeyFileError as error:
        raise CommandError(_issuer_error(error, args.action, args.path)) from None
    if args.action == "init":
        return _write_key_set(args, identity.public_key, issuer, audience)
    now = time.time()
    token = mint(
        identity,
        Role(args.role),
        args.sub,
        now=now,
        ttl=args.ttl,
        issuer=issuer,
        audience=audience,
        session_id=args.sid,
        permissions=Permissions(
            args.tenant and frozenset(args.tenant),
            frozenset(map(Permission, args.permission or Permission)),
        ),
    )
    result = {"role": args.role, "issuer": issuer, "subject": args.sub}
    return print_result(args, {"token": token, **result, "expires": int(now + args.ttl)}, token)


def _write_key_set(args: argparse.Namespace, key: PublicKey, issuer: str, audience: str) -> int:
    """Write the issuer's JWKS file, and print the command that trusts it."""
    path = args.path.with_name(f"{args.path.name}.jwks.json")
    try:
        write_atomic(path, key_set([key]), mode=0o644)
    except OSError as error:
        raise CommandError(explain_file_error(error, path)) from None
    values: dict[str, Any] = {
        "issuer": issuer,
        "audience": audience,
        "jwks": key_set([key]),
        "roles": ["service", "session"],
    }
    result = {"file": str(args.path), "key_set": str(path), "key_id": key.key_id, "issuer": values}
    setting = f"auth.issuer={json.dumps([values | {'jwks': f'@{path.absolute()}'}])}"
    lines = [
        f"file        {args.path}\nkey set     {path}\nkey id      {key.key_id}\n",
        "To make the gateways accept these tokens, run this, adding any other issuers to the list:",
        shell(t"  smartgw config set {setting}"),
    ]
    return print_result(args, result, "\n".join(lines))


def _issuer_error(error: keyfile.KeyFileError, action: str, path: Path) -> str:
    """Describe a key file error with advice for an issuer key instead of a host key."""
    if not error.advice:
        return error.problem
    if action == "init":
        return f"{error.problem}; choose another name"
    return f"{error.problem}; create a key with `{shell(t'smartgw debug dev-tokens init {path}')}`"


def _name(text: str) -> str:
    if not 1 <= len(text) <= 256 or not text.isprintable():
        raise argparse.ArgumentTypeError("must be 1 to 256 printable characters")
    return text


def _ttl(text: str) -> int:
    """Parse a lifetime. A negative one makes a token that has already expired."""
    seconds = parse_duration(text.removeprefix("-"), "0s", "365d")
    return -seconds if text.startswith("-") else seconds


_ISSUER_ARGUMENTS = (
    argument("path", metavar="FILE", type=Path, help="the issuer's private key file"),
    argument(
        "--issuer", metavar="NAME", type=_name, help="`iss` claim (default: smartgw-development)"
    ),
    argument("--audience", metavar="NAME", type=_name, help="`aud` claim (default: smartgw)"),
    JSON,
)
_TOKEN_ARGUMENTS = (
    argument(
        "--role",
        choices=("service", "session"),
        default="service",
        help="the caller's role (default: service)",
    ),
    argument(
        "--sub",
        metavar="NAME",
        default="developer",
        type=_name,
        help="`sub` claim, which identifies the caller (default: developer)",
    ),
    argument("--sid", metavar="ID", type=_name, help="session ID"),
    argument(
        "--tenant",
        metavar="ID",
        action="append",
        help="restrict the token to this tenant (repeatable)",
    ),
    argument(
        "--permission",
        metavar="NAME",
        action="append",
        choices=[permission.value for permission in Permission],
        help=f"restrict the token to this permission: {', '.join(Permission)} (repeatable)",
    ),
    argument(
        "--ttl",
        metavar="DURATION",
        default="1h",
        type=argument_type(_ttl),
        help="lifetime (default: 1h)",
    ),
)

COMMAND = Command(
    epilog=EXAMPLES,
    run=run,
    actions={
        "init": Command(
            help="create a signing key and its public key set",
            epilog="An existing key is never overwritten.",
            arguments=_ISSUER_ARGUMENTS,
        ),
        "create": Command(
            help="print a new token", arguments=(*_ISSUER_ARGUMENTS, *_TOKEN_ARGUMENTS)
        ),
    },
)
