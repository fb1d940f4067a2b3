"""`smartgw gateways remove`: removes a machine that is down for good."""

import argparse
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from smartgw.client.client import GATEWAY_OPTIONS, ApiClient, connect
from smartgw.client.errors import CommandError
from smartgw.client.output import print_error, print_result
from smartgw.client.parser import Command, argument, argument_type
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import Machine
from smartgw.machine.cli.options import PLACEMENT_OPTIONS, existing_directory_from
from smartgw.machine.cli.rotate import REMOVAL_NOTICE
from smartgw.machine.cli.setup import dns_records
from smartgw.machine.cli.waiting import fetch_membership, wait_for_machine, wait_until
from smartgw.machine.overrides import MembershipOverrides
from smartgw.machine.supervisor.pinned import PinnedGateway
from smartgw_hosts.protocol.ids import check_id

EXAMPLES: Final = """\
The other machines stop trusting the machine's keys, stop waiting for it, and rotate the secrets
that it held. All gateway tokens are revoked. Hosts of its cluster that are offline miss the new
key, and need a new join token. For a machine that still runs, use `smartgw gateways leave`.

If half or more of the machines are gone, run this command on a survivor and name all other
machines. Make sure that they are really down, or the installation splits in two.

examples:
  smartgw gateways remove gw-2
  smartgw gateways remove west-1 --rebalance
"""
_COMPROMISE_NOTICE: Final = (
    "If the machine was compromised, also replace all API tokens and the backup key.",
    'For all steps, see "Recover from a compromised machine" in docs/internals/threat-model.md.',
)
_ELECTION_SECONDS: Final = 30.0
"""How long to wait for NATS, in case the dead machine led it."""


def run(args: argparse.Namespace) -> int:
    api = connect(args).with_timeout(60.0)
    membership = fetch_membership(api)
    known = {machine.id for machine in membership.machines}
    dead = [machine for machine in membership.machines if machine.id in args.machines]
    # No similar name is suggested: when the command is repeated, that would be a healthy machine.
    lines = [
        f'"{name}" is not a machine of this installation. To list them: smartgw gateways'
        for name in args.machines
        if name not in known
    ]
    options = {"placement": args.placement, "force": args.force}
    stranded = {
        machine.id: api.post(_path(machine), {**options, "dry_run": True})["stranded_apps"]
        for machine in dead
    }
    if not all(_remove(api, machine, options) for machine in dead):
        _remove_without_quorum(args, api, membership, dead, options)
    for machine in dead:
        wait_for_machine(api, machine.id, "absent")
        lines += _summary(membership, machine, stranded[machine.id])
    lines += [*REMOVAL_NOTICE, *_COMPROMISE_NOTICE] if dead else ["Nothing was changed."]
    return print_result(args, {"removed": list(stranded), "stranded_apps": stranded}, lines)


def _path(machine: Machine) -> str:
    return f"/api/v3/gateways/{machine.id}/remove"


def _remove(api: ApiClient, machine: Machine, options: Mapping[str, object]) -> bool:
    """Store a removal. Return False if the shared state cannot be changed."""
    answer = api.request("POST", _path(machine), options)
    if answer.status not in (404, 503):
        api.result(answer)
    return answer.status != 503


def _remove_without_quorum(
    args: argparse.Namespace,
    api: ApiClient,
    membership: Membership,
    dead: Sequence[Machine],
    options: Mapping[str, object],
) -> None:
    def removed() -> bool:
        return all(_remove(api, machine, options) for machine in dead)

    survivors = [machine for machine in membership.trusted if machine not in dead]
    if len(survivors) == 1:
        _continue_alone(args, membership, survivors[0], dead)
        wait_until("NATS to accept changes", removed)
        return
    try:
        wait_until("NATS to accept changes", removed, _ELECTION_SECONDS)
    except CommandError:
        raise CommandError(
            "the removal cannot be stored, because it needs more than half of the machines. Start "
            "the machines that can still run. If too many are gone for good, continue on one "
            "machine by naming all the others in one `smartgw gateways remove` command."
        ) from None


def _continue_alone(
    args: argparse.Namespace, membership: Membership, survivor: Machine, dead: Sequence[Machine]
) -> None:
    """Have the local supervisor drop all other machines, which NATS cannot decide without them."""
    for machine in dead:
        if not args.force and PinnedGateway.of(membership, machine, survivor.cluster).is_up():
            raise CommandError(
                f'"{machine.id}" still responds, so continuing without it would split the '
                "installation in two. Shut it down first, or add --force."
            )
    directory = existing_directory_from(args)
    try:
        local_id, saved = directory.load() or (None, membership)
        if (local_id, saved.installation.id) != (survivor.id, membership.installation.id):
            raise CommandError(
                f'NATS has no quorum, so run this command as root on "{survivor.id}" itself'
            )
        for machine in dead:
            MembershipOverrides(directory).mark_removed(machine)
    except OSError as error:
        raise CommandError(f"{directory.root}: {error.strerror}; run this as root") from None
    print_error(
        "smartgw gateways remove", f'NATS has no quorum, so "{survivor.id}" now continues alone'
    )


def _summary(membership: Membership, machine: Machine, stranded: Sequence[str]) -> Iterator[str]:
    yield f'"{machine.id}" was removed, and its keys are no longer accepted.'
    for record in dns_records(membership.installation.domain, machine):
        yield f"Delete this DNS record if it still exists: {' '.join(record)}"
    if stranded:
        yield (
            f"These apps are pinned to cluster {machine.cluster}, which no longer exists, so their "
            f"writes fail: {', '.join(stranded)}. For each, run: "
            "smartgw apps move APP --to CLUSTER --force"
        )


COMMAND: Final = Command(
    epilog=EXAMPLES,
    arguments=(
        argument(
            "machines",
            metavar="MACHINE",
            nargs="+",
            type=argument_type(lambda text: check_id("machine id", text)),
            help="the machine's ID, as shown by `smartgw gateways`",
        ),
        *PLACEMENT_OPTIONS,
        argument("--force", action="store_true", help="remove the machine even if it is running"),
        *GATEWAY_OPTIONS,
    ),
    run=run,
)
