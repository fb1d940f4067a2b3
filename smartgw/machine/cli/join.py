"""`smartgw join`: adds this machine to an installation as a gateway.

The command checks both sides, is admitted in one write to the shared state, saves its files, and
starts the supervisor. It can be killed and repeated at any point, because its keys identify it to
the installation, and because it saves the membership last.
"""

import argparse
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from importlib.metadata import version
from pathlib import Path
from socket import create_connection
from typing import Any, Final

from smartgw.client.client import ApiClient, ApiEndpoint, Unreachable
from smartgw.client.errors import CommandError
from smartgw.client.output import print_error, print_result
from smartgw.client.parser import JSON, Command, argument, argument_type, check_cluster
from smartgw.features.gateways.changes import machine_ports
from smartgw.features.gateways.invitation import Invitation
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.keys import PrivateKeys, load_keys
from smartgw.features.gateways.local.status import Departure, explain_departure, read_departure
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import MACHINE_CODEC, Machine
from smartgw.machine.cli import setup
from smartgw.machine.cli.options import (
    FOREGROUND,
    MACHINE_OPTIONS,
    PLACEMENT_OPTIONS,
    directory_from,
)
from smartgw.machine.cli.waiting import TIMEOUT_SECONDS, wait_for_machine
from smartgw.machine.overrides import MembershipOverrides
from smartgw.machine.supervisor.config import Tables, write_config
from smartgw.machine.supervisor.nat import answering_probes
from smartgw.machine.supervisor.pinned import CONNECT_TIMEOUT, KeysSwitching, PinnedGateway
from smartgw.machine.supervisor.plan import MachinePlan
from smartgw.machine.supervisor.preflight import check_machine
from smartgw.machine.supervisor.start import start
from smartgw.machine.supervisor.uninstall import uninstall
from smartgw_hosts import keyfile
from smartgw_hosts.files import remove_file, write_atomic
from smartgw_hosts.protocol.identity import SEED_BYTES, Identity

EXAMPLES: Final = """\
Create the token on an existing gateway with `smartgw invite gateway`. The command checks the ports,
clock and version first, and changes nothing if a check fails. If it is interrupted, run it again.

A new cluster changes the owner of most apps, so the command lists those apps and asks for --pin or
--rebalance.

examples:
  smartgw join TOKEN
  smartgw join TOKEN --cluster west --pin
  smartgw join --token-file token.txt
  ssh gw-1 smartgw invite gateway | smartgw join -
"""
_MAX_TOKEN_BYTES: Final = 16_384
_PROPAGATION_SECONDS: Final = 2.0
"""The time within which a change takes effect on every gateway."""


def run(args: argparse.Namespace) -> int:
    invitation = _read_invitation(args)
    directory = directory_from(args)
    machine = join_installation(args, directory, invitation)

    def report(api: ApiEndpoint) -> None:
        membership = wait_for_machine(ApiClient(api), machine.id, "active")
        if len(membership.machines_in(machine.cluster)) == 1:
            # A script's next command, such as one that pins an app, must see the new cluster.
            time.sleep(_PROPAGATION_SECONDS)
        result = {"machine": machine.id, "cluster": machine.cluster}
        print_result(args, result, _summary(membership, machine))
        sys.stdout.flush()

    start(directory, report, foreground=args.foreground)
    return 0


def join_installation(
    args: argparse.Namespace,
    directory: MachineDirectory,
    invitation: Invitation,
    *,
    overrides: Tables | None = None,
    load_balancer: str = "",
) -> Machine:
    """Get this machine admitted and save its files, without starting it. Raises CommandError."""
    gateway = PinnedGateway(
        address=invitation.url.host, port=invitation.url.port, pins=invitation.pins
    )
    try:
        if (machine := _resume(args, directory, gateway)) is not None:
            return machine
        plan = replace(setup.plan_machine(args), load_balancer=load_balancer)
        for warning in check_machine(directory, plan, as_service=not args.foreground):
            print_error("smartgw join", f"warning: {warning}")
        return _after_rotation(lambda: _join(args, directory, plan, gateway, invitation, overrides))
    except OSError as error:
        raise CommandError(f"{error.filename or directory.root}: {error.strerror}") from None
    except keyfile.KeyFileError as error:
        raise CommandError(str(error)) from None


def _read_invitation(args: argparse.Namespace) -> Invitation:
    if args.token_file is None and args.invitation is None:
        args.usage_error("pass the token that `smartgw invite gateway` printed")
    try:
        if args.token_file is not None:
            with args.token_file.open() as file:
                return Invitation.find(file.read(_MAX_TOKEN_BYTES))
        from_stdin = args.invitation == "-"
        return Invitation.find(sys.stdin.read(_MAX_TOKEN_BYTES) if from_stdin else args.invitation)
    except OSError as error:
        raise CommandError(f"{args.token_file}: {error.strerror}") from None
    except ValueError as error:
        raise CommandError(str(error)) from None


def _resume(
    args: argparse.Namespace, directory: MachineDirectory, gateway: PinnedGateway
) -> Machine | None:
    """Return this machine's record if an earlier run has already saved its files."""
    if (saved := directory.load()) is None:
        return None
    machine_id, membership = saved
    machine = MembershipOverrides(directory).with_addresses(membership).machine(machine_id)
    start_over = f"run `smartgw gateways leave --dir {directory.root}` first"
    if read_departure(directory) in (Departure.OUTDATED, Departure.COPY):
        raise CommandError(explain_departure(directory))
    if machine is None or machine.state in ("leaving", "removed"):
        raise CommandError(f"this machine still has the files of an installation; {start_over}")
    is_same_installation = any(
        pin.text in cluster.keys for pin in gateway.pins for cluster in membership.clusters
    )
    if machine.state == "active" and not is_same_installation:
        raise CommandError(
            f"this machine already belongs to the installation for "
            f"{membership.installation.domain}, and the token does not match it; {start_over}"
        )
    if directory.left.exists() or gateway.state_of(machine) in ("absent", "removed"):
        if machine.state == "active":
            raise CommandError(f"this machine was removed from the installation; {start_over}")
        print_error("smartgw join", "an earlier attempt was abandoned; starting over")
        uninstall(directory)
        return None
    _reject_changes(args, directory, machine)
    return machine


def _after_rotation(attempt: Callable[[], Machine]) -> Machine:
    """Repeat an attempt to join for as long as a key rotation prevents it."""
    with suppress(KeysSwitching):
        return attempt()
    print_error("smartgw join", "waiting for the installation to finish rotating its keys")
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        time.sleep(2.0)
        with suppress(KeysSwitching):
            return attempt()
    return attempt()


def _join(
    args: argparse.Namespace,
    directory: MachineDirectory,
    plan: MachinePlan,
    gateway: PinnedGateway,
    invitation: Invitation,
    overrides: Tables | None,
) -> Machine:
    """Check both sides, get admitted, and save everything that the supervisor needs."""
    membership, issuing_cluster = _check(args, directory, plan, gateway, invitation)
    plan = setup.detect_nat(args, plan, membership.installation.domain)
    cluster = args.cluster or issuing_cluster
    admitted = membership.machine(plan.id)
    if admitted is not None:
        _reject_changes(args, directory, admitted)
        cluster = admitted.cluster
    # Only the machines of a cluster have its key.
    neighbors = [machine for machine in membership.active if machine.cluster == cluster]
    if neighbors and cluster != issuing_cluster:
        gateway = PinnedGateway.of(membership, neighbors[0], cluster)

    machine = setup.prepare_machine(directory, plan, cluster=cluster, state="joining")
    remove_file(directory.left)
    body = _request(args, invitation, MACHINE_CODEC.dump(machine))
    if not neighbors:
        if admitted is None:
            directory.cluster_key.unlink(missing_ok=True)
            keyfile.generate(directory.cluster_key)
        body["cluster_key"] = keyfile.load(directory.cluster_key).public_key.text
    answer = gateway.post("/api/v3/join", body)

    membership = Membership.from_json(answer["membership"])
    machine = membership.machine(plan.id) or machine
    keys = load_keys(directory)
    for name, path in (
        ("cluster", directory.cluster_key),
        ("encryption", directory.encryption_key),
    ):
        if name in answer["secrets"]:
            write_atomic(path, keys.unseal(answer["secrets"][name]).decode())
    write_config(
        directory, membership.installation, machine, workers=plan.workers, overrides=overrides
    )
    directory.save(machine.id, membership)
    return machine


def _check(
    args: argparse.Namespace,
    directory: MachineDirectory,
    plan: MachinePlan,
    gateway: PinnedGateway,
    invitation: Invitation,
) -> tuple[Membership, str]:
    """Run the checks that involve both sides. Return the membership and the gateway's cluster."""
    # A failed check must leave nothing on disk, so a first attempt presents throwaway keys.
    keys = (
        load_keys(directory)
        if directory.machine_key.exists()
        else PrivateKeys(Identity.from_seed(os.urandom(SEED_BYTES)))
    )
    candidate = Machine(
        id=plan.id,
        cluster=args.cluster or "",
        address=plan.address,
        load_balancer=plan.load_balancer,
        public_address=plan.public_address,
        public_ipv6=plan.public_ipv6,
        ports=plan.ports,
        keys=keys.public,
        state="joining",
        joined_at=time.time(),
        version=version("smart-gateway"),
    )
    with answering_probes(candidate.address, machine_ports(candidate, candidate.cluster)) as probe:
        body = _request(args, invitation, MACHINE_CODEC.dump(candidate))
        answer = gateway.post("/api/v3/join/check", {**body, "probe": probe})
    membership = Membership.from_json(answer["membership"])
    for other in membership.active:
        if other.id != plan.id:
            _check_reachable(other, args.cluster or answer["cluster"])
    return membership, answer["cluster"]


def _request(
    args: argparse.Namespace, invitation: Invitation, machine: dict[str, Any]
) -> dict[str, object]:
    return {
        "token": invitation.token,
        "version": version("smart-gateway"),
        "time": time.time(),
        "machine": machine,
        "placement": args.placement,
    }


def _check_reachable(other: Machine, own_cluster: str) -> None:
    address = other.address_from(own_cluster)
    # Its Redis port is closed until its cluster has a second machine, and its route port until the
    # installation has. A refused connection still shows that no firewall drops the packets.
    for port in machine_ports(other, own_cluster):
        try:
            create_connection((address, port), CONNECT_TIMEOUT).close()
        except OSError as error:
            if port == other.ports.peers or not isinstance(error, ConnectionRefusedError):
                raise Unreachable(
                    f'cannot reach the machine "{other.id}" at {address}, TCP port {port} '
                    f"({error.strerror or error}). Open the port in its firewall, or if the "
                    "machine is gone for good, run on a gateway: smartgw gateways remove "
                    f"{other.id}"
                ) from None


def _reject_changes(args: argparse.Namespace, directory: MachineDirectory, stored: Machine) -> None:
    arguments = setup.machine_arguments(args, directory, stored)
    setup.reject_changes(directory, {**arguments, "--cluster": (args.cluster, stored.cluster)})


def _summary(membership: Membership, machine: Machine) -> Iterator[str]:
    count = len(membership.active)
    yield f'"{machine.id}" has joined cluster {machine.cluster} as one of {count} machines.'
    if count == 2:
        yield "While either machine is down, changes are rejected. A third machine fixes that."
    yield ""
    records = setup.dns_records(membership.installation.domain, machine)
    what = "this DNS record" if len(records) == 1 else "these DNS records"
    yield f"To send clients to this machine, add {what} next to the existing ones:"
    yield from (f"  {name}.  {kind}  {value}" for name, kind, value in records)
    yield from setup.nat_lines(machine)
    yield ""
    yield from setup.firewall_lines(machine)


COMMAND: Final = Command(
    epilog=EXAMPLES,
    arguments=(
        argument(
            "invitation",
            metavar="TOKEN",
            nargs="?",
            help="the token, or - to read it from standard input, which keeps it out of `ps`",
        ),
        argument("--token-file", metavar="FILE", type=Path, help="file that contains the token"),
        argument(
            "--cluster",
            metavar="ID",
            type=argument_type(check_cluster),
            help="cluster to join or create (default: the inviting gateway's cluster)",
        ),
        *PLACEMENT_OPTIONS,
        *MACHINE_OPTIONS,
        FOREGROUND,
        JSON,
    ),
    run=run,
)
