"""`smartgw top`: a live dashboard in the terminal (contract 17.22)."""

import argparse
import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace

from smartgw.base.build.extras import install_command
from smartgw.cli.client import GATEWAY_OPTIONS, GATEWAY_SELECTION_HELP, endpoints
from smartgw.cli.credentials import TOKEN_VARIABLE
from smartgw.cli.errors import CommandError
from smartgw.cli.parser import Command

EXAMPLES = f"""\
Apps and hosts show their request rate, errors and latency in the last minute, over all gateways.
Use the arrow keys to select a view and a row, Enter to show details, and ? to list all keys. `top`
is read-only: instead of making a change, it shows the command to run.

{GATEWAY_SELECTION_HELP}"""
REQUEST_TIMEOUT = 4.0
"""Timeout after which a gateway is reported as not responding. It includes the time that the
gateway waits for the figures of other gateways.
"""


def run(args: argparse.Namespace) -> int:
    if args.json or not sys.stdout.isatty():
        raise CommandError(
            "this command requires a terminal; for scripts, use: smartgw status --json"
        )
    try:
        import textual  # noqa: F401
    except ModuleNotFoundError:
        raise CommandError(
            f"needs textual; run: {install_command('terminal')}, or without it: "
            "smartgw status --watch"
        ) from None
    from smartgw.features.dashboard.cli.top_screen import Top

    gateways = [replace(gateway, timeout=REQUEST_TIMEOUT) for gateway in endpoints(args)]
    Top(gateways, lambda arguments: _run_command(arguments, args)).run()
    return 0


def _run_command(arguments: Sequence[str], args: argparse.Namespace) -> str:
    """Run a smartgw command against the same gateways and return its output."""
    options = {
        "--context": args.context,
        "--endpoint": args.endpoint,
        "--dir": args.dir,
        "--token-file": args.token_file,
    }
    flags = [part for flag, value in options.items() if value for part in (flag, str(value))]
    # Other users can see command-line arguments, but not the environment.
    token = {TOKEN_VARIABLE: args.token} if args.token else {}
    result = subprocess.run(
        [sys.executable, "-Pm", "smartgw", *arguments, *flags],
        env=os.environ | token,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    return result.stdout


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=GATEWAY_OPTIONS,
    run=run,
)
