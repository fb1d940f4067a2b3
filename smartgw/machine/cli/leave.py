"""`smartgw gateways leave`: takes this machine out, and deletes its secrets and data."""

import argparse
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from smartgw.client.client import ApiClient, ApiEndpoint
from smartgw.client.errors import CommandError, explain_file_error
from smartgw.client.output import print_result, report
from smartgw.client.parser import JSON, Command, argument
from smartgw.features.gateways.changes import check_not_last
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.nats_health import NatsHealth
from smartgw.features.gateways.local.status import Departure, read_departure, read_status
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import Machine
from smartgw.machine.cli.options import DIR, PLACEMENT_OPTIONS, existing_directory_from
from smartgw.machine.cli.rotate import REMOVAL_NOTICE
from smartgw.machine.cli.setup import dns_removal_lines
from smartgw.machine.cli.waiting import wait_until
from smartgw.machine.supervisor.pinned import PinnedGateway
from smartgw.machine.supervisor.systemd import start_command
from smartgw.machine.supervisor.uninstall import uninstall
from smartgw.state.interface import ChangeRefused
from smartgw_hosts.shell import shell

EXAMPLES: Final = """\
Drains this machine's gateway, moves its copy of the shared state to the other machines, stops its
service, and deletes its keys and data. Remove the machine's DNS record first, and wait for the
record's TTL. If the command is interrupted, run it again.

When the last machine of a cluster leaves, the owner of most apps changes, so the command lists
those apps and asks for --pin or --rebalance.

examples:
  smartgw gateways leave
  smartgw gateways leave --rebalance
  smartgw gateways leave --delete-installation apps.example.com
"""
_DRAIN_TIMEOUT_SECONDS: Final = 3_600.0
"""Longer than any drain, which the gateway ends by itself."""
_DIVERT_POLL_SECONDS: Final = 1.0


def run(args: argparse.Namespace) -> int:
    directory = existing_directory_from(args)
    try:
        saved = directory.load()
        if saved is None:
            text = f"This machine is not part of an installation (looked in {directory.root})."
            if directory.rejoin_options.exists():
                _delete_files(directory)
                text += " The files of an unfinished `smartgw join` were deleted."
            return print_result(args, {"left": None}, [text])
        machine_id, membership = saved
        machine = membership.machine(machine_id)
        departure = read_departure(directory)
        if args.delete_installation is not None or departure is None:
            _check_deletion(membership, machine, confirmed=args.delete_installation)
        local_only = args.force or args.delete_installation is not None
        if machine is not None and not local_only and not _is_gone(directory, membership, machine):
            _leave(directory, membership, machine, args.placement)
        is_last = args.delete_installation is not None
        _delete_files(directory, Departure.DELETED if is_last else Departure.REMOVED)
    except OSError as error:
        raise CommandError(explain_file_error(error, directory.root)) from None
    lines = list(_summary(args, membership, machine_id))
    if departure in (Departure.OUTDATED, Departure.COPY):
        # The machine's record and DNS records may belong to another disk that is still in use.
        lines = [f'This disk\'s keys and data of "{machine_id}" were deleted.']
    if directory.backup_key.exists():
        lines.append(
            f"Move {directory.backup_key} to a safe place before you use this machine again."
        )
    return print_result(args, {"left": machine_id}, lines)


def _delete_files(directory: MachineDirectory, reason: Departure = Departure.REMOVED) -> None:
    for path in (directory.former_config, directory.rejoin_options):
        path.unlink(missing_ok=True)
    uninstall(directory, reason)


def _check_deletion(
    membership: Membership, machine: Machine | None, *, confirmed: str | None
) -> None:
    """Require the installation's domain as confirmation exactly when this is the last machine."""
    domain = membership.installation.domain
    if confirmed is not None and confirmed != domain:
        raise CommandError(
            f"this machine belongs to the installation {domain}, not {confirmed}; nothing was "
            "deleted"
        )
    others = [other.id for other in membership.active if machine is None or other.id != machine.id]
    if confirmed is not None and others:
        raise CommandError(
            f"the installation has other machines ({', '.join(others)}), so nothing was deleted; "
            "run `smartgw gateways leave` on each of them first"
        )
    if confirmed is None and machine is not None:
        try:
            check_not_last(membership, machine)
        except ChangeRefused as error:
            raise CommandError(str(error)) from None


def _leave(
    directory: MachineDirectory, membership: Membership, machine: Machine, placement: str | None
) -> None:
    if machine.state in ("joining", "active"):
        status = read_status(directory)
        if status is None or not status.api:
            raise CommandError(
                "this machine's gateway is not running. Start it with "
                f"`{start_command(directory)}`. Otherwise, run "
                f"`{shell(t'smartgw gateways remove {machine.id}')}` on another gateway, and then "
                "`smartgw gateways leave --force` here."
            )
        api = ApiClient(ApiEndpoint(status.api, timeout=60.0))
        path = f"/api/v3/gateways/{machine.id}/leave"
        planned = api.post(path, {"placement": placement, "dry_run": True})
        try:
            if not planned["hands_over_apps"]:
                wait_until(
                    "open requests and streams to finish (at most 5 minutes by default)",
                    lambda: api.post("/api/v3/drain", {})["phase"] == "drained",
                    _DRAIN_TIMEOUT_SECONDS,
                )
            _request_departure(api, path, placement)
        except CommandError, KeyboardInterrupt:
            # If the request was stored after all, the gateway drains again by itself.
            with suppress(CommandError):
                api.post("/api/v3/drain", {"undo": True})
            raise
    wait_until(
        "the other machines to take over the shared state",
        lambda: _is_gone(directory, membership, machine),
    )


def _request_departure(api: ApiClient, path: str, placement: str | None) -> None:
    """Repeat the request for as long as the gateway waits for its clients to move elsewhere."""

    def is_diverting() -> bool:
        # The dry run has already named the apps that lose their hosts.
        response = api.request("POST", path, {"placement": placement}, intended="removed")
        return bool(api.result(response)["diverting"])

    if is_diverting():
        report(["Waiting for clients to move to other gateways ..."], sys.stderr)
        while is_diverting():
            time.sleep(_DIVERT_POLL_SECONDS)


def _is_gone(directory: MachineDirectory, membership: Membership, machine: Machine) -> bool:
    """Return whether the other machines have confirmed that they no longer need this one."""
    if directory.left.exists():
        return True
    # The supervisor saves newer memberships, whose cluster keys may have been rotated.
    _, latest = directory.load() or (None, membership)
    others = [
        PinnedGateway.of(latest, other, machine.cluster)
        for other in latest.active
        if other.id != machine.id
    ]
    states: set[str] = set()
    for gateway in others:
        with suppress(CommandError):
            if state := gateway.state_of(machine):
                states.add(state)
    if states:
        # All must agree, because a gateway with an old disk may never have heard of this machine.
        return states <= {"absent", "removed"}
    if any(gateway.is_up() for gateway in others):
        return False  # the shared state is being moved
    # The others may have rotated their key since they deleted this machine's record.
    current = latest.machine(machine.id)
    return (current is None or current.state != "active") and NatsHealth.load(directory).excluded


def _summary(args: argparse.Namespace, membership: Membership, machine_id: str) -> Iterator[str]:
    machine = membership.machine(machine_id)
    if args.delete_installation is not None:
        yield f"The installation {membership.installation.domain} and all its data were deleted."
    elif not args.force:
        yield f'"{machine_id}" has left the installation, and its keys and data were deleted.'
        yield from REMOVAL_NOTICE
    else:
        yield f'The keys and data of "{machine_id}" were deleted.'
        if any(other.id != machine_id for other in membership.machines):
            yield shell(
                t"If the other machines list it, run there: smartgw gateways remove {machine_id}"
            )
    if machine is not None:
        yield from dns_removal_lines(membership, [machine])


COMMAND: Final = Command(
    epilog=EXAMPLES,
    arguments=(
        *PLACEMENT_OPTIONS,
        argument(
            "--force",
            action="store_true",
            help="delete this machine's keys and data without notifying the other machines",
        ),
        argument(
            "--delete-installation",
            metavar="DOMAIN",
            help="on the last machine, permanently delete the installation with this domain",
        ),
        DIR,
        JSON,
    ),
    run=run,
)
