"""`smartgw worker`: an internal command that `smartgw serve` runs for each worker."""

import argparse
import logging
import socket
import sys

lazy import uvloop

from smartgw.client.errors import CommandError
from smartgw.client.parser import Command, argument
from smartgw.client.process import log_to_stderr, rate_limit_loop_errors
from smartgw_hosts.system import raise_open_file_limit
lazy from smartgw.base.os.memory import use_one_arena
lazy from smartgw.base.os.parent import exit_with_parent
lazy from smartgw.proxy.worker.main import Worker, inherit_socket

LISTENERS = {
    "http": "HTTP listener",
    "https": "HTTPS listener",
    "peers": "listener for peer connections",
    "edge": "listener for an edge proxy",
    "private": "private listener",
    "pool": "spare port for named listeners",
}


def run(args: argparse.Namespace) -> int:
    if not exit_with_parent(args.parent):
        raise CommandError(
            "the parent process has exited; workers must be started by `smartgw serve`"
        )
    use_one_arena()  # before logging starts the first thread
    log_to_stderr("info", as_json=args.json, background=True)
    raise_open_file_limit()
    try:
        channel = socket.socket(fileno=args.channel)
        listeners = [inherit_socket(name, fd) for name in LISTENERS for fd in getattr(args, name)]
    except OSError as error:
        raise CommandError(f"cannot use an inherited file descriptor: {error.strerror}") from None

    async def run_worker() -> None:
        rate_limit_loop_errors(logging.getLogger("smartgw"))
        await Worker(listeners).run(channel)

    sys.dont_write_bytecode = True  # a later import must not write to a stalled disk
    uvloop.run(run_worker())
    return 0


COMMAND = Command(
    epilog="`smartgw serve` starts workers automatically. Do not run this command yourself.",
    arguments=(
        argument(
            "--channel",
            type=int,
            required=True,
            help="file descriptor of the socket to the parent process",
        ),
        argument("--parent", type=int, required=True, help="process ID of the parent"),
        *(
            argument(
                f"--{name}",
                type=int,
                action="append",
                default=[],
                help=f"file descriptor of the {text}",
            )
            for name, text in LISTENERS.items()
        ),
        argument("--json", action="store_true", help="log JSON lines to stderr"),
    ),
    run=run,
)
