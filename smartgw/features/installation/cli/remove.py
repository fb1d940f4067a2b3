"""`smartgw remove`: removes a machine that is down for good."""

import argparse
from collections.abc import Iterator, Sequence
from typing import Final

from smartgw.cli.client import GATEWAY_OPTIONS, GATEWAY_SELECTION_HELP, ApiClient, connect
from smartgw.cli.errors import CommandError
from smartgw.cli.output import print_error, print_result
from smartgw.cli.parser import Command, argument, argument_type
from smartgw.cli.suggest import did_you_mean
from smartgw.features.installation.cli.options import PLACEMENT_OPTIONS, directory_from
from smartgw.features.installation.cli.rotate import REMOVAL_NOTICE
from smartgw.features.installation.cli.setup import dns_record
from smartgw.features.installation.cli.waiting import (
    fetch_membership,
    wait_for_machine,
    wait_until,
)
from smartgw.features.installation.membership import Membership
from smartgw.features.installation.records import Machine
from smartgw_hosts.protocol.ids import check_id

EXAMPLES: Final = f"""\
The other machines stop trusting the machine's keys, stop waiting for it, and rotate the secrets
that it held. All gateway tokens are revoked. For a machine that still runs, use `smartgw leave`.

With two machines, run this command on the surviving one, and make sure that the other is really
down. If both keep running, each continues with its own copy of the shared state.

{GATEWAY_SELECTION_HELP}
examples:
  smartgw remove gw-2
  smartgw remove west-1 --rebalance
"""


def run(args: argparse.Namespace) -> int:
    api = connect(args).with_timeout(60.0)
    membership = fetch_membership(api)
    machine = membership.machine(args.machine)
    if machine is None:
        hint = did_you_mean(args.machine, (other.id for other in membership.machines))
        text = f'"{args.machine}" is not a machine of this installation, so nothing changed{hint}'
        return print_result(args, {"removed": None}, [text])
    path = f"/api/v3/machines/{machine.id}/remove"
    body = {"placement": args.placement, "force": args.force}
    departure = api.post(path, {**body, "dry_run": True})
    answer = api.request("POST", path, body)
    if answer.status == 503:
        _continue_alone(args, membership, machine, answer.error)
        wait_until("NATS to accept changes", lambda: _remove(api, path, body))
    else:
        api.result(answer)
    wait_for_machine(api, machine.id, "absent")
    lines = _summary(membership, machine, departure["stranded_apps"])
    return print_result(args, {"removed": machine.id, **departure}, lines)


def _remove(api: ApiClient, path: str, body: dict[str, object]) -> bool:
    answer = api.request("POST", path, body)
    return answer.status == 404 or bool(api.result(answer))


def _continue_alone(
    args: argparse.Namespace, membership: Membership, dead: Machine, error: str
) -> None:
    """Have the local supervisor drop the other of two machines, which takes the quorum with it."""
    survivors = [machine for machine in membership.trusted if machine.id != dead.id]
    if len(survivors) != 1:
        raise CommandError(
            f"{error}. A removal needs more than half of the machines to be running. If that many "
            "are gone for good, rebuild the installation with `smartgw init --restore`."
        )
    directory = directory_from(args)
    try:
        saved = directory.load()
        if saved is None or (saved[0], saved[1].installation) != (
            survivors[0].id,
            membership.installation,
        ):
            raise CommandError(
                f'changes cannot be stored without "{dead.id}", so run this command as root on '
                f'"{survivors[0].id}" itself'
            )
        directory.mark_removed(dead)
    except OSError as failure:
        raise CommandError(f"{directory.root}: {failure.strerror}; run this as root") from None
    print_error("smartgw remove", f'continuing without "{dead.id}"; this takes a few seconds')


def _summary(membership: Membership, machine: Machine, stranded: Sequence[str]) -> Iterator[str]:
    yield f'"{machine.id}" was removed, and its keys are no longer accepted.'
    yield REMOVAL_NOTICE
    record = " ".join(dns_record(membership.installation.domain, machine))
    yield f"Delete this DNS record if it still exists: {record}"
    if stranded:
        yield (
            f"These apps are pinned to cluster {machine.cluster}, which no longer exists, so their "
            f"writes fail: {', '.join(stranded)}. For each, run: smartgw apps move APP --to CLUSTER"
        )


COMMAND: Final = Command(
    epilog=EXAMPLES,
    arguments=(
        argument(
            "machine",
            metavar="MACHINE",
            type=argument_type(lambda text: check_id("machine id", text)),
            help="the machine's ID, as shown by `smartgw machines`",
        ),
        *PLACEMENT_OPTIONS,
        argument("--force", action="store_true", help="remove the machine even if it is running"),
        *GATEWAY_OPTIONS,
    ),
    run=run,
)
