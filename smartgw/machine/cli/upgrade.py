"""`smartgw upgrade`: moves this machine to the installed version."""

import argparse
import secrets
import sys
import time
from typing import Final

from smartgw.client import progress
from smartgw.client.errors import CommandError
from smartgw.client.output import print_result
from smartgw.client.parser import JSON, Command
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.status import SupervisorStatus, read_status
from smartgw.machine.cli.options import DIR, existing_directory_from
from smartgw.machine.supervisor import systemd
from smartgw.machine.supervisor.main import load_machine
from smartgw.machine.supervisor.start import explain_missing_gateway, wait_until_ready
from smartgw.machine.supervisor.upgrade import UpgradeRequest
from smartgw.machine.upgrade_memory import check_memory
from smartgw_hosts.shell import shell
from smartgw_hosts.version import own_release

EXAMPLES = """\
`./install` runs this command for you when it installs a new version. The connections are handed
over to a new gateway once it is ready; otherwise the running version keeps serving. The supervisor
is upgraded next, and restarts NATS and Valkey if their binaries have changed. Two gateways
run during the handover, so the command refuses to start one that would not fit in memory.

Run the command yourself to apply the settings in smartgw.toml that need a restart. If
smartgw.service is stopped or failing, it is started with this version.

examples:
  sudo smartgw upgrade
  smartgw upgrade --dir /srv/smartgw
"""
_TIMEOUT: Final = 600.0
_WITH_UNIT: Final = "run `systemctl stop smartgw`, and repeat this command"
_WITHOUT_UNIT: Final = "stop the supervisor, repeat the installation, and run `smartgw run`"


def run(args: argparse.Namespace) -> int:
    directory = existing_directory_from(args)
    _, membership = load_machine(directory)
    before = read_status(directory)
    has_unit = systemd.is_installed(directory)
    if has_unit and (before is None or not before.api) and not directory.left.exists():
        # There is no traffic to hand over, and the installed version may be unable to run at all.
        with progress.waiting("starting ..."):
            systemd.install(directory)
        return _report(args, previous=None)
    if before is None:
        raise CommandError(explain_missing_gateway(directory))
    if has_unit:
        systemd.check_upgrade(directory)
    for machine in membership.machines:
        if machine.state in ("joining", "leaving"):
            raise CommandError(
                f"{machine.id} is {machine.state}; wait until it has finished, or run: "
                f"{shell(t'smartgw gateways remove {machine.id}')}"
            )
    check_memory(before.pid, _WITH_UNIT if has_unit else _WITHOUT_UNIT)
    request = UpgradeRequest(id=secrets.token_hex(8), python=sys.executable)
    request.send(directory)
    with progress.waiting("upgrading ..."):
        after = _wait_for_result(directory, request.id)
        if after.upgrade_error:
            raise CommandError(f"{after.upgrade_error}. {_advice(before)}")
        if has_unit:
            systemd.write_unit(directory)
        if before.ready:
            wait_until_ready(directory)
    return _report(args, previous=before.version)


def _report(args: argparse.Namespace, *, previous: str | None) -> int:
    current = own_release()
    result = {"previous_version": previous, "version": current, "python": sys.executable}
    text = f"This machine now runs version {current} (previously {previous or 'not serving'})."
    if previous == current:
        text = f"The gateway was restarted, and still runs version {current}."
    return print_result(args, result, text)


def _wait_for_result(directory: MachineDirectory, request_id: str) -> SupervisorStatus:
    deadline = time.monotonic() + _TIMEOUT
    while (status := read_status(directory)) is not None and time.monotonic() < deadline:
        if status.upgrade == request_id:
            return status
        time.sleep(0.1)
    state = "stopped during" if status is None else "has not finished"
    raise CommandError(f"the supervisor {state} the upgrade; see its log, and try again")


def _advice(running: SupervisorStatus) -> str:
    advice = f"The machine stays on version {running.version}"
    if running.python == sys.executable:
        return f"{advice} until it restarts, so fix the error or reinstall that version"
    return advice


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(DIR, JSON),
    run=run,
)
