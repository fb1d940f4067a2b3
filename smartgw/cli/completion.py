"""`smartgw completion`: prints a shell tab completion script."""

import argparse
import re
from itertools import islice
from typing import Any, Final

lazy import shtab

from smartgw.cli.main import make_parser
from smartgw.client.client import GATEWAY_OPTIONS, MAX_NAMES, ApiClient, connect
from smartgw.client.errors import CommandError
from smartgw.client.output import print_result
from smartgw.client.parser import Command, Parser, argument

EXAMPLES = """\
The script completes commands and options. It also completes app and host IDs by querying the
gateway when you press Tab; `smartgw completion ids` prints those IDs.

examples:
  source <(smartgw completion bash)
  smartgw completion zsh > "${fpath[1]}/_smartgw"
  smartgw completion fish > ~/.config/fish/completions/smartgw.fish
"""
SHELLS = ("bash", "zsh", "fish")
QUERY_TIMEOUT = 2.0
"""The query timeout in seconds, kept short because the user is waiting after pressing Tab."""
_SHELL_SAFE_ID: Final = re.compile(r"\w[\w.-]*")
"""Matches shell-safe IDs. Hosts choose app IDs, and a shell could execute a malicious one."""
_KINDS: Final = {"APP": "apps", "HOST": "hosts", "URL|ID": "ids"}


def run(args: argparse.Namespace) -> int:
    if args.wanted in SHELLS:
        lines = script(args.wanted).splitlines()
    else:
        lines = _ids(connect(args).with_timeout(QUERY_TIMEOUT), args.wanted)
    return print_result(args, {args.wanted: lines}, "\n".join(lines))


def script(shell: str) -> str:
    """Return the completion script. Commands whose extras are not installed get no options."""
    root = make_parser()
    completers = {metavar: _id_completer(kind) for metavar, kind in _KINDS.items()}
    completers |= {"FILE": shtab.FILE, "PATH": shtab.FILE, "DIR": shtab.DIRECTORY}
    for parser in root.walk():
        for action in parser._actions:
            if action.metavar in completers:
                vars(action)["complete"] = completers[action.metavar]
        if parser.subcommands:
            _add_subparsers(parser)
    return shtab.complete(root, shell)


def _add_subparsers(parser: Parser) -> None:
    """Declare the subcommands to argparse, where shtab looks for them."""
    parser._actions[:] = parser._get_optional_actions()
    subparsers = parser.add_subparsers(dest="command", parser_class=argparse.ArgumentParser)
    for name, child in parser.subcommands.items():
        if child.listed:
            subparsers.add_parser(name, help=child.summary)
            subparsers.choices[name] = child


def _id_completer(kind: str) -> dict[Any, Any]:
    """Return the shtab completer that fetches IDs of this kind in each shell."""
    ids, name = f"smartgw completion {kind} 2>/dev/null", f"_smartgw_{kind}"
    return {
        "bash": name,
        "zsh": name,
        "fish": f"({ids})",
        "preamble": {
            "bash": f'{name}() {{\n  compgen -W "$({ids})" -- "$1"\n}}',
            "zsh": f'{name}() {{\n  compadd -- ${{(f)"$({ids})"}}\n}}',
        },
    }


def _ids(api: ApiClient, kind: str) -> list[str]:
    """Return the shell-safe IDs of this kind, or none if the gateway does not respond."""
    apps = (app_id for app_id, _ in api.app_hostnames())
    hosts = api.names("unknown_host")
    sources = {"apps": (apps,), "hosts": (hosts,), "ids": (apps, hosts)}[kind]
    try:
        ids = {identifier for names in sources for identifier in islice(names, MAX_NAMES)}
    except CommandError:
        return []
    return sorted(filter(_SHELL_SAFE_ID.fullmatch, ids))


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument(
            "wanted",
            metavar="SHELL",
            choices=(*SHELLS, *_KINDS.values()),
            help="bash, zsh or fish; or apps, hosts or ids to print the IDs for completion",
        ),
        *GATEWAY_OPTIONS,
    ),
    run=run,
)
