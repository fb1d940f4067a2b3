"""`smartgw demo`: runs complete clusters on this machine."""

import argparse
import asyncio
import json
import os
import signal
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from smartgw.cli.demo.introduction import introduction
from smartgw.cli.demo.layout import CLUSTER_IDS, DEFAULT_PORT, Layout, locked_folder
from smartgw.cli.demo.runner import Demo
from smartgw.client import progress
from smartgw.client.local_gateway import DEMO_FOLDER
from smartgw.client.output import print_error
from smartgw.client.parser import Command, argument, int_in_range
from smartgw.client.process import cancel_on_signal
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.machine.cli.create import reporting_write_errors
from smartgw.machine.supervisor.processes import Process
from smartgw_hosts.shell import shell

EXAMPLES = """\
The demo is an installation like those that `smartgw init` and `smartgw join` create, but it listens
only on loopback and keeps all of its files in one directory. While it is running in .demo, other
commands use it by default. Ctrl-C stops all of its processes.

The next demo continues with the same data, unless --clusters or --port differs.

examples:
  smartgw demo
  smartgw demo --clusters 1 --hosts 3 --port 8088
"""
MAX_HOSTS: Final = 50
_PROGRAM_VARIABLES: Final = ("SMARTGW_NATIVE", "SMARTGW_NATS_SERVER", "SMARTGW_VALKEY_SERVER")


def run(args: argparse.Namespace) -> int:
    # Variables that are meant for a real gateway or host must not configure the demo.
    for name in list(os.environ):
        if name.startswith("SMARTGW_") and name not in _PROGRAM_VARIABLES:
            del os.environ[name]
    with (
        reporting_write_errors(MachineDirectory(args.dir)),
        locked_folder(args.dir.resolve()) as folder,
    ):
        return asyncio.run(_run(args, folder))


async def _run(args: argparse.Namespace, folder: Path) -> int:
    saved = Layout.load(folder)
    if saved and (reason := saved.why_unusable(folder, clusters=args.clusters, port=args.port)):
        print_error("smartgw demo", f"starting over, because {reason}")
        saved = None
    layout = saved or Layout.plan(folder, clusters=args.clusters, port=args.port)
    demo = Demo(layout, args.hosts)
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGCHLD, Process.reap)
    loop.add_signal_handler(signal.SIGUSR1, demo.restart_exited)
    cancel_on_signal()
    try:
        await (demo.resume() if saved else demo.create())
        info = demo.publish()
        progress.clear()
        print(json.dumps(info) if args.json else "\n".join(_introduction(args, layout, info)))
        print("READY", flush=True)
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
    except asyncio.CancelledError:
        return 1
    finally:
        progress.clear()
        await demo.stop()
    return 0


def _introduction(
    args: argparse.Namespace, layout: Layout, info: Mapping[str, Any]
) -> Iterator[str]:
    port = layout.machines[0].ports["http"]
    if args.port not in (0, port):
        yield f"Using port {port}, because {args.port} was in use"
    started_as = os.environ.get("RUN_STARTED_AS")  # set by ./run
    yield from introduction(
        info=info,
        folder=args.dir.absolute(),
        pid=os.getpid(),
        command=f"{started_as} smartgw" if started_as else "smartgw",
        dir_option="" if args.dir == DEMO_FOLDER else shell(t" --dir {args.dir}"),
    )


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument(
            "--clusters",
            type=int_in_range(1, len(CLUSTER_IDS)),
            default=3,
            help=(
                f"number of clusters, 1 to {len(CLUSTER_IDS)}, each with its own NATS server and "
                "gateway (default: 3)"
            ),
            metavar="N",
        ),
        argument(
            "--hosts",
            type=int_in_range(1, MAX_HOSTS),
            default=2,
            help="number of hosts per cluster, alternately direct and tunneled (default: 2)",
            metavar="N",
        ),
        argument(
            "--port",
            type=int_in_range(0, 65535),
            default=DEFAULT_PORT,
            help=(
                "HTTP port of the first gateway; the others use the following ports. The HTTPS "
                "ports are 400 higher. Ports in use are replaced "
                "with free ones, and 0 picks free ports for everything (default: 8080)"
            ),
        ),
        argument(
            "--dir",
            type=Path,
            default=DEMO_FOLDER,
            help="directory for the demo's files (default: .demo)",
        ),
        argument(
            "--json", action="store_true", help="print the contents of demo.json, followed by READY"
        ),
    ),
    run=run,
)
