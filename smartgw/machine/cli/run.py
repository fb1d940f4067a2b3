"""`smartgw run`: supervises the gateway, NATS and Valkey of this machine."""

import argparse
import asyncio
import logging
import signal

from smartgw.client.output import print_error, print_result
from smartgw.client.parser import Command, argument
from smartgw.client.process import log_to_stderr
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.status import explain_departure
from smartgw.machine.cli.options import DIR, directory_from
from smartgw.machine.ports import check_listen_ports
from smartgw.machine.supervisor import systemd
from smartgw.machine.supervisor.main import STEPS, Supervisor, load_machine
from smartgw.machine.supervisor.privileges import drop_privileges
from smartgw.machine.supervisor.processes import Process
from smartgw.machine.supervisor.start import check_config, check_servers
from smartgw.machine.supervisor.systemd import LEFT_EXIT_CODE, UNIT, install

EXAMPLES = """\
`smartgw init` and `smartgw join` start the supervisor for you, as smartgw.service if systemd is
available. Without systemd, use this command to start the machine again. Processes that exit are
restarted, and their logs are in the machine's directory.

SIGTERM or Ctrl-C drains the gateway and then stops the servers. A second signal stops everything
immediately. SIGHUP reloads smartgw.toml. The exit code is 3 if the machine has left.

--uninstall removes the service and keeps the keys and data, so that --install can bring the machine
back. To delete them too, use `smartgw gateways leave`.

examples:
  smartgw run
  smartgw run --dir /srv/smartgw
  sudo smartgw run --uninstall
"""


def run(args: argparse.Namespace) -> int:
    # A reload that arrives during startup must not kill the process, and has nothing to do yet.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    directory = directory_from(args)
    if args.action == "uninstall":
        return _uninstall(args, directory)
    load_machine(directory)
    check_servers()
    if args.action == "check":
        for create_step in STEPS:
            create_step()
        check_config(directory)
        return 0
    if args.setup_pid is not None:
        log_to_stderr("warning", as_json=False)
        if code := asyncio.run(_supervise_with_setup(Supervisor(directory), args.setup_pid)):
            return code
    elif not directory.left.exists():
        check_listen_ports(directory)
        if args.action == "install":
            install(directory)
            return print_result(args, {"installed": UNIT}, f"Installed and started {UNIT}.")
        drop_privileges(directory, take_ownership=False)
        log_to_stderr("info", as_json=args.json)
        asyncio.run(Supervisor(directory).run())
    if not directory.left.exists():
        return 0
    print_error("smartgw run", explain_departure(directory))
    return LEFT_EXIT_CODE


async def _supervise_with_setup(supervisor: Supervisor, pid: int) -> int:
    """Supervise while a child finishes `init` or `join`. If it fails, stop with its exit code."""

    def on_setup_exit(process: Process) -> None:
        if process.code:
            supervisor.stop()
        else:
            # The log was quiet so that it would not interrupt the command's own output.
            logging.getLogger().setLevel(logging.INFO)

    setup = Process(pid)
    setup.on_exit = on_setup_exit
    await supervisor.run()
    code = setup.code or 0
    return code if code >= 0 else 1


def _uninstall(args: argparse.Namespace, directory: MachineDirectory) -> int:
    if not systemd.is_installed(directory):
        return print_result(args, {"uninstalled": None}, f"No service runs {directory.root}.")
    systemd.remove(directory)
    lines = [
        f"Stopped and removed {systemd.UNIT}. The keys and data are still in {directory.root}.",
        "Any other gateways count this machine as down until it returns or is removed.",
        "To bring it back: smartgw run --install",
        "To delete its keys and data: smartgw gateways leave",
    ]
    return print_result(args, {"uninstalled": systemd.UNIT}, lines)


_ACTIONS = {
    "check": "only check smartgw.toml, and that this version can supervise the machine",
    "install": "install and start smartgw.service instead of running in the foreground",
    "uninstall": "stop and remove smartgw.service, and keep the keys and data",
}
COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        *(
            argument(
                f"--{name}",
                dest="action",
                action="store_const",
                const=name,
                one_of="action",
                help=text,
            )
            for name, text in _ACTIONS.items()
        ),
        DIR,
        argument("--setup-pid", type=int, help=argparse.SUPPRESS),
        argument("--json", action="store_true", help="write the supervisor's log as JSON lines"),
    ),
    run=run,
)
