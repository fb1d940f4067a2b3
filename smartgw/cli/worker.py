"""`smartgw worker`: an internal command with which `smartgw serve` replaces a worker."""

import argparse
import logging
import signal
import socket
import sys

lazy import uvloop

from smartgw.client.errors import CommandError
from smartgw.client.parser import Command, argument
from smartgw.client.process import log_to_stderr, rate_limit_loop_errors
lazy from smartgw.base.os.memory import use_one_arena
lazy from smartgw.base.os.parent import exit_with_parent
lazy from smartgw.proxy.worker.channel import CHANNEL_DESCRIPTOR, receive_descriptors
lazy from smartgw.proxy.worker.main import Worker


def run_worker(parent: int, *, as_json: bool) -> int:
    """Serve traffic for the control process `parent`, until it stops this worker or exits."""
    if not exit_with_parent(parent):
        return 1
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        # The control process handles these, but terminals and service managers send them to the
        # whole process group. Unlike SIG_IGN, a handler is not inherited by plugin processes.
        signal.signal(number, lambda *_: None)
    use_one_arena()  # before logging starts the first thread
    log_to_stderr("info", as_json=as_json, background=True)
    channel = socket.socket(fileno=CHANNEL_DESCRIPTOR)
    channel.set_inheritable(False)
    descriptors = receive_descriptors(channel)

    async def serve() -> None:
        rate_limit_loop_errors(logging.getLogger("smartgw"))
        await Worker(descriptors).run(channel)

    sys.dont_write_bytecode = True  # a later import must not write to a stalled disk
    uvloop.run(serve())
    return 0


def run(args: argparse.Namespace) -> int:
    if not exit_with_parent(args.parent):
        raise CommandError(
            "the parent process has exited; workers must be started by `smartgw serve`"
        )
    return run_worker(args.parent, as_json=args.json)


COMMAND = Command(
    epilog="`smartgw serve` starts workers automatically. Do not run this command yourself.",
    arguments=(
        argument("--parent", type=int, required=True, help="process ID of the parent"),
        argument("--json", action="store_true", help="log JSON lines to stderr"),
    ),
    run=run,
)
