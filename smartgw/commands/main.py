"""The `smartgw` entry point: the command table and exit codes (contract 12.4).

Exit codes are 0 for success, 1 for a rejection or failure, and 2 for a usage error. Normally only
the requested command is imported, but `smartgw --help` imports them all, so keep heavy imports
inside the handlers.
"""

import importlib
import os
import sys
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any, cast

from smartgw.base.build.extras import install_command
from smartgw.cli.errors import CommandError
from smartgw.cli.output import complain
from smartgw.cli.parser import Command, Handler, Parser

if TYPE_CHECKING:
    from pathlib import Path

    from smartgw.base.settings.core import Settings

# Maps each command to its location, as MODULE (for its `COMMAND`) or MODULE:NAME, and to the
# package extras that it requires.
COMMANDS = {
    "serve": ("smartgw.commands.serve", "gateway"),
    "check": ("smartgw.commands.check", "gateway"),
    "status": ("smartgw.commands.status", ""),
    "top": ("smartgw.features.dashboard.cli.top", "terminal"),
    "host": ("smartgw.commands.host.main", ""),
    "keygen": ("smartgw.commands.keygen", ""),
    "demo": ("smartgw.commands.demo.main", "gateway,embedded"),
    "proxy": ("smartgw.commands.proxy", "gateway,embedded"),
    "drain": ("smartgw.features.hosts.cli.drain", ""),
    "owner": ("smartgw.features.clusters.cli", ""),
    "cluster-keys": ("smartgw.features.tunnels.cli", ""),
    "apps": ("smartgw.features.apps.cli.apps", ""),
    "keys": ("smartgw.features.keys.cli.keys", ""),
    "tenants": ("smartgw.features.tenants.cli.tenants", ""),
    "secrets": ("smartgw.features.tenants.cli.secrets", ""),
    "bundle": ("smartgw.commands.bundle", "gateway"),
    "backup": ("smartgw.commands.backup", "gateway"),
    "restore": ("smartgw.commands.restore", "gateway"),
    "buckets": ("smartgw.commands.buckets", "gateway"),
    "rules": ("smartgw.features.apps.cli.rules", "gateway"),
    "apply": ("smartgw.features.changes.cli.commands:APPLY", ""),
    "diff": ("smartgw.features.changes.cli.commands:DIFF", ""),
    "changes": ("smartgw.features.changes.cli.commands:CHANGES", ""),
    "rollback": ("smartgw.features.changes.cli.commands:ROLLBACK", ""),
    "rollout": ("smartgw.features.rollouts.cli", ""),
    "probe": ("smartgw.features.probes.cli", ""),
    "gateways": ("smartgw.features.remote.cli", ""),
    "models": ("smartgw.features.metering.cli.models", ""),
    "hosts": ("smartgw.features.hosts.cli.hosts", ""),
    "usage": ("smartgw.features.metering.cli.usage", ""),
    "events": ("smartgw.commands.events", ""),
    "page": ("smartgw.features.dashboard.cli.page", ""),
    "enroll": ("smartgw.commands.host.enroll", ""),
    "explain": ("smartgw.features.apps.cli.explain", ""),
    "zones": ("smartgw.features.dns.cli.zones", "gateway"),
    "domains": ("smartgw.features.domains.cli", ""),
    "certs": ("smartgw.features.certificates.cli", ""),
    "dig": ("smartgw.features.dns.cli.dig", ""),
    "hash": ("smartgw.features.apps.cli.hash", ""),
    "token": ("smartgw.features.keys.cli.token", "gateway"),
    "replay": ("smartgw.features.hosts.cli.replay", "gateway"),
    "worker": ("smartgw.commands.worker", "gateway"),
    "compile": ("smartgw.commands.compile", "native"),
    "completion": ("smartgw.commands.completion", "terminal"),
    "version": ("smartgw.commands.version", ""),
}

DESCRIPTION = "Routes browser traffic by hostname to hosts that announced and proved themselves."
EXAMPLES = """\
examples:
  smartgw demo                           a whole gateway with hosts, to try
  smartgw proxy --from shop.example.com --to http://127.0.0.1:3000
                                         one app at its domain, with HTTPS
  smartgw check --config smartgw.toml    what is wrong with a configuration
  smartgw serve --config smartgw.toml    run a gateway
  smartgw status                         what is wrong, and each cluster
  smartgw COMMAND --help                 more about a command

exit codes: 0 done, 1 refused or failed, 2 wrong usage
"""


def main(argv: Sequence[str]) -> int:
    """Run a command and return its exit code. Usage errors and --help raise SystemExit."""
    if not argv:
        _parser(None).print_help(sys.stderr)
        raise SystemExit(2)
    if argv[0] == "--version":
        argv = ["version", *argv[1:]]
    wanted = next((argument for argument in argv if not argument.startswith("-")), None)
    try:
        args = _parser(wanted).parse_args(argv)
        return int(args.run(args))
    except ModuleNotFoundError as error:
        if not _foreign(error):
            raise
        remedy = install_command(_extras(wanted or ""))
        complain(f"smartgw {wanted}", f"needs {error.name}; run: {remedy}")
    except CommandError as error:
        complain(f"smartgw {wanted}", str(error))
    except UnicodeEncodeError as error:
        # Invalid UTF-8 in an argument arrives as lone surrogates.
        if error.encoding != "utf-8":
            raise
        complain(f"smartgw {wanted}", "an argument is not valid UTF-8")
        return 2
    except KeyboardInterrupt:
        pass
    except BrokenPipeError:
        # The reader closed the pipe (`smartgw status | head`), so avoid flushing to it at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return 1


def _parser(wanted: str | None) -> Parser:
    """Build the parser, loading options only for the selected command."""
    return make_parser(() if wanted is None else (wanted,))


def make_parser(wanted: Collection[str]) -> Parser:
    """Build the parser with the selected commands' options, or every command's help if none."""
    parser = Parser("smartgw", description=DESCRIPTION, epilog=EXAMPLES)
    parser.add_argument("--version", action="store_true", help="show version, source and build")
    commands = parser.add_subparsers(dest="command", metavar="COMMAND", required=True)
    for name in COMMANDS:
        if name in wanted:
            command = _add(commands, name, _load(name))
            command.set_defaults(usage_error=command.error, load_config=_load_config)
        else:
            commands.add_parser(name, help=None if wanted else _help(name))
    return parser


def _add(parsers: Any, name: str, command: Command, default: Handler | None = None) -> Parser:
    text = f"{command.help[:1].upper()}{command.help[1:]}."
    parser: Parser = parsers.add_parser(
        name, help=command.help, description=text, epilog=command.epilog
    )
    parser.set_defaults(run=command.run or default)
    for flags, settings in command.arguments:
        parser.add_argument(*flags, **settings)
    if command.actions:
        actions = parser.add_subparsers(dest="action", metavar="ACTION")
        added = {
            key: _add(actions, key, each, command.run) for key, each in command.actions.items()
        }
        actions.required = "list" not in added
        if not actions.required:
            parser.set_defaults(action="list", **vars(added["list"].parse_args([])))
    return parser


def _load_config(path: "Path | None") -> "Settings":
    """Load a gateway's settings for a feature's command, which cannot import other features."""
    from smartgw.commands.config import load_config

    return load_config(path, os.environ)


def _load(name: str) -> Command:
    module, _, attribute = COMMANDS[name][0].partition(":")
    return cast(Command, getattr(importlib.import_module(module), attribute or "COMMAND"))


def is_installed(name: str) -> bool:
    """Return whether the extras needed to load a command are installed."""
    try:
        _load(name)
    except ModuleNotFoundError as error:
        if not _foreign(error):
            raise
        return False
    return True


def _help(name: str) -> str:
    return _load(name).help if is_installed(name) else f"needs the extra [{_extras(name)}]"


def _foreign(error: ModuleNotFoundError) -> bool:
    return not (error.name or "smartgw").startswith("smartgw")


def _extras(name: str) -> str:
    return (name in COMMANDS and COMMANDS[name][1]) or "gateway"
