"""`smartgw login`: saved connections to installations."""

import argparse
import getpass
import os
import ssl
import sys
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import urlsplit

from smartgw.client.client import ApiEndpoint, response_body, send_api_request
from smartgw.client.contexts import (
    CONTEXT_VARIABLE,
    LOCAL,
    SavedContext,
    editing_contexts,
    load_contexts,
)
from smartgw.client.credentials import read_token_file, validate_token
from smartgw.client.errors import CommandError
from smartgw.client.files import read_file
from smartgw.client.output import listing, print_result
from smartgw.client.parser import JSON, Command, argument, argument_type
from smartgw_hosts.text import read_text


def _login(args: argparse.Namespace) -> int:
    name = args.name or urlsplit(args.url).netloc
    if name == LOCAL:
        raise CommandError(f'the context name "{LOCAL}" is reserved; choose another with --name')
    previous = load_contexts().saved.get(name)
    ca = previous.ca if previous is not None and previous.endpoint == args.url else None
    if args.ca is not None:
        ca = _read_ca(args.ca)
    token = _read_token(args.token_file)
    response = send_api_request(ApiEndpoint(args.url, token, ca=ca), "GET", "/api/v3/whoami")
    if response.status == 401:
        raise CommandError(
            f"{args.url} rejected the token, which may be expired, revoked or from another "
            "installation; on a gateway's machine, create one with: smartgw tokens create NAME"
        )
    caller = response_body(response) if response.status != 404 else None
    if not caller or not {"subject", "permissions", "expires"} <= caller.keys():
        raise CommandError(
            f"{args.url} does not serve the gateway API; use one of the gateway's own hostnames "
            "instead of an app's"
        )
    with editing_contexts() as contexts:
        contexts.saved[name] = SavedContext(
            endpoint=args.url,
            token=token,
            ca=ca,
            subject=caller["subject"],
            expires=caller["expires"],
        )
        contexts.current = name
    lines = [
        f"Logged in to {args.url} as {caller['subject']} ({', '.join(caller['permissions'])}).",
        f"The current context is now {name}.",
    ]
    return print_result(args, {"context": name, "endpoint": args.url, **caller}, lines)


def _read_token(path: Path | None) -> str:
    if path is not None:
        return read_token_file(path)
    if not sys.stdin.isatty():
        return validate_token("standard input", read_file("-", one_line=True).strip())
    text = ""
    with suppress(EOFError):
        text = getpass.getpass("API token: ")
    return validate_token("the input", text.strip())


def _read_ca(path: Path) -> str:
    try:
        pem = read_text(path).encode("ascii", "ignore").decode()  # Comments can be any text.
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=pem)
    except ssl.SSLError, ValueError:
        raise CommandError(f"--ca {path}: does not contain a PEM certificate") from None
    except OSError as error:
        raise CommandError(f"--ca {path}: {error.strerror}") from None
    return pem


def _api_url(text: str) -> str:
    """Normalize the URL of an API. Raises ValueError, which never echoes a password."""
    if "@" in text:  # a password with a slash ends up in the path
        raise ValueError(
            "credentials do not belong in the URL; remove them, and enter an API token at the "
            "prompt or pass --token-file"
        )
    url = urlsplit(text if "://" in text else f"https://{text}")
    if not url.hostname or url.path.strip("/") or url.query or url.fragment:
        raise ValueError("expected a URL without a path, such as https://api.apps.example.com")
    if url.scheme != "https" and not (url.scheme == "http" and _is_loopback(url.hostname)):
        raise ValueError("use https://, so that the token is encrypted in transit")
    return f"{url.scheme}://{url.netloc.lower()}"


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _logout(args: argparse.Namespace) -> int:
    with editing_contexts() as contexts:
        name = args.name or os.environ.get(CONTEXT_VARIABLE) or contexts.current
        if contexts.find(name) is None:
            return print_result(args, {"context": None}, ["Not logged in."])
        del contexts.saved[name]
        if contexts.current == name:
            contexts.current = LOCAL
    text = (
        f"Removed context {name}. Its token stays valid until it expires, unless you revoke it "
        "with smartgw tokens revoke."
    )
    return print_result(args, {"context": name}, [text])


def _list(args: argparse.Namespace) -> int:
    contexts = load_contexts()
    current = os.environ.get(CONTEXT_VARIABLE) or contexts.current
    entries = [
        {
            "name": name,
            "endpoint": saved.endpoint,
            "subject": saved.subject,
            "expires": saved.expires,
        }
        for name, saved in sorted(contexts.saved.items())
    ]
    cells = {LOCAL: ("this machine", "operator", "-")}
    for name, saved in sorted(contexts.saved.items()):
        cells[name] = (saved.endpoint, saved.subject, (saved.expires or "-")[:10])
    rows = [(f"{name} *" if name == current else name, *rest) for name, rest in cells.items()]
    table = listing(("NAME", "ENDPOINT", "IDENTITY", "EXPIRES"), rows, "")
    return print_result(args, {"current": current, "contexts": entries}, table)


def _use(args: argparse.Namespace) -> int:
    with editing_contexts() as contexts:
        contexts.find(args.name)
        contexts.current = args.name
    return print_result(args, {"current": args.name}, [f"The current context is now {args.name}."])


LOGIN = Command(
    epilog="""\
Verifies an API token and saves it as a context, which later commands use. The token is read from
--token-file, from standard input, or from a prompt. Create it with `smartgw tokens create`.

examples:
  smartgw login https://api.apps.example.com
  smartgw login https://api.lab.example --name lab --ca root.pem < lab.token
""",
    arguments=(
        argument(
            "url", metavar="URL", type=argument_type(_api_url), help="the installation's API URL"
        ),
        argument("--name", metavar="NAME", help="name of the context (default: the hostname)"),
        argument("--ca", metavar="FILE", type=Path, help="root certificate of a private CA"),
        argument("--token-file", metavar="FILE", type=Path, help="file that contains the token"),
        JSON,
    ),
    run=_login,
)
LOGOUT = Command(
    epilog="examples:\n  smartgw login logout\n  smartgw login logout lab",
    arguments=(
        argument("name", metavar="NAME", nargs="?", help="context (default: the current context)"),
        JSON,
    ),
    run=_logout,
)
LIST = Command(
    epilog=f"""\
`smartgw login` saves contexts. Commands use the current context, which is marked with *, unless
--context or ${CONTEXT_VARIABLE} selects another. "{LOCAL}" is the gateway on this machine.

examples:
  smartgw login list
  smartgw login use lab
  smartgw apps --context {LOCAL}
""",
    arguments=(JSON,),
    run=_list,
)
USE = Command(
    epilog="examples:\n  smartgw login use lab",
    arguments=(argument("name", metavar="NAME", help="name of the context"), JSON),
    run=_use,
)
