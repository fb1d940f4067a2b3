"""`smartgw token`: creates tokens and their keys, for development (contract 12.4, 10.2)."""

import argparse
import json
import time
from pathlib import Path
from typing import Any

from smartgw.base.rights import Right, ServiceRights
from smartgw.cli.errors import CommandError
from smartgw.cli.output import print_result
from smartgw.cli.parser import JSON, Command, argument
from smartgw_hosts import keyfile
from smartgw_hosts.protocol.identity import PublicKey

MAX_TTL = 366 * 86_400
EXAMPLES = """\
The key file makes tokens, so it stays secret; the key set beside it, FILE.jwks.json, has the
public key and is what a gateway reads. With --keygen both are made, and the lines of the
configuration are printed. In production tokens come from your identity provider.

examples:
  smartgw token issuer.seed --keygen
  smartgw token issuer.seed --role service --sub deploy --ttl 3600
  smartgw token issuer.seed --role session --sub ann --sid s-1
  smartgw token issuer.seed --tenant acme --may read --may write
  SMARTGW_TOKEN=$(smartgw token issuer.seed) smartgw apps
  smartgw token issuer.seed --ttl -60          one that has expired, to see it refused
"""


def run(args: argparse.Namespace) -> int:
    from smartgw.proxy.auth.jwt import AUDIENCE, ISSUER, Role, mint

    issuer, audience = args.issuer or ISSUER, args.audience or AUDIENCE
    try:
        identity = keyfile.generate(args.path) if args.keygen else keyfile.load(args.path)
    except keyfile.KeyFileError as error:
        raise CommandError(_of_an_issuer(str(error), args.path)) from None
    if args.keygen:
        return _made(args, identity.public_key, issuer, audience)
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
        rights=ServiceRights(
            args.tenant and frozenset(args.tenant), frozenset(map(Right, args.may or Right))
        ),
    )
    facts = {"role": args.role, "issuer": issuer, "subject": args.sub}
    return print_result(args, {"token": token, **facts, "expires": int(now + args.ttl)}, token)


def _made(args: argparse.Namespace, key: PublicKey, issuer: str, audience: str) -> int:
    """Create a key and its public key set, and print the settings for a gateway."""
    from smartgw.proxy.auth.jwt import key_set

    path = args.path.with_name(f"{args.path.name}.jwks.json")
    try:
        path.write_text(key_set([key]))
    except OSError as error:
        raise CommandError(f"{path}: cannot be written ({error.strerror})") from None
    values: dict[str, Any] = {
        "issuer": issuer,
        "audience": audience,
        "jwks_file": str(path.absolute()),
        "roles": ["service", "session"],
    }
    facts = {"file": str(args.path), "key_set": str(path), "key_id": key.key_id, "issuer": values}
    lines = [
        f"file        {args.path}\nkey set     {path}\nkey id      {key.key_id}\n",
        "To have a gateway take its tokens, add to the configuration:\n\n[[auth.issuer]]",
        *(f"{name} = {json.dumps(value, ensure_ascii=False)}" for name, value in values.items()),
    ]
    return print_result(args, facts, "\n".join(lines))


def _of_an_issuer(text: str, path: Path) -> str:
    """Adapt the error message of a key file, which is about hosts, to issuers."""
    place = text.find(", and a key is never overwritten")
    if place >= 0:
        return f"{text[:place]}, and a key is never overwritten; choose another name"
    return text.replace("`smartgw keygen`", f"`smartgw token {path} --keygen`").replace(
        " and enroll that", ""
    )


def _name(text: str) -> str:
    if not 1 <= len(text) <= 256 or not text.isprintable():
        raise argparse.ArgumentTypeError("must be 1 to 256 printable characters")
    return text


def _ttl(text: str) -> int:
    try:
        seconds = int(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of seconds") from None
    if not -MAX_TTL <= seconds <= MAX_TTL:
        raise argparse.ArgumentTypeError("must be a year at most")
    return seconds


COMMAND = Command(
    help="make tokens for the API, for development",
    epilog=EXAMPLES,
    arguments=(
        argument("path", metavar="FILE", type=Path, help="the issuer's key file"),
        argument(
            "--keygen", action="store_true", help="make the file and its key set; never overwrites"
        ),
        argument(
            "--role",
            choices=("service", "session"),
            default="service",
            help="what the caller is (default: service)",
        ),
        argument(
            "--sub",
            metavar="NAME",
            default="developer",
            type=_name,
            help="who (default: developer)",
        ),
        argument("--sid", metavar="ID", type=_name, help="the session's id"),
        argument(
            "--tenant",
            metavar="ID",
            action="append",
            help="only for this tenant's things; may be given again",
        ),
        argument(
            "--may",
            metavar="RIGHT",
            action="append",
            choices=[right.value for right in Right],
            help=f"only this right: {', '.join(Right)}; may be given again",
        ),
        argument(
            "--ttl", metavar="SECONDS", default=3600, type=_ttl, help="how long it counts (3600)"
        ),
        argument(
            "--issuer", metavar="NAME", type=_name, help="its `iss` (default: smartgw-development)"
        ),
        argument("--audience", metavar="NAME", type=_name, help="its `aud` (default: smartgw)"),
        JSON,
    ),
    run=run,
)
