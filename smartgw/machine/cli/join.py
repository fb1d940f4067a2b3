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
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from importlib.metadata import version
from pathlib import Path
from socket import create_connection
from typing import Any, Final

from smartgw.client.client import ApiClient, ApiEndpoint, Unreachable
from smartgw.client.errors import CommandError, explain_file_error
from smartgw.client.files import read_file
from smartgw.client.output import print_error, print_result
from smartgw.client.parser import JSON, Command, argument, argument_type, check_cluster
from smartgw.features.gateways.changes import machine_ports
from smartgw.features.gateways.invitation import Invitation
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.keys import PrivateKeys, load_keys
from smartgw.features.gateways.local.status import (
    Departure,
    explain_departure,
    read_departure,
    read_status,
)
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.nats_plan import replica_count
from smartgw.features.gateways.records import MACHINE_CODEC, Machine
from smartgw.machine.cli import rejoin, setup
from smartgw.machine.cli.options import (
    FOREGROUND,
    MACHINE_OPTIONS,
    PLACEMENT_OPTIONS,
    directory_from,
)
from smartgw.machine.cli.survivor import has_replicas
from smartgw.machine.cli.waiting import TIMEOUT_SECONDS, wait_for_machine, wait_until
from smartgw.machine.overrides import MembershipOverrides
from smartgw.machine.supervisor.config import Tables, write_config
from smartgw.machine.supervisor.integrity import restore_config
from smartgw.machine.supervisor.nat import answering_probes
from smartgw.machine.supervisor.pinned import (
    CONNECT_TIMEOUT,
    KeysSwitching,
    PinnedGateway,
    UnknownToken,
)
from smartgw.machine.supervisor.plan import MachinePlan
from smartgw.machine.supervisor.preflight import check_machine
from smartgw.machine.supervisor.start import start
from smartgw.machine.supervisor.uninstall import uninstall
from smartgw_hosts import keyfile
from smartgw_hosts.files import remove_file, write_atomic
from smartgw_hosts.protocol.identity import SEED_BYTES, Identity
from smartgw_hosts.shell import shell

EXAMPLES: Final = """\
Create the token on an existing gateway with `smartgw invite gateway`. The command checks the ports,
clock and version first, and changes nothing if a check fails. If it is interrupted, run it again.

A new cluster changes the owner of most apps, so the command lists those apps and asks for --pin or
--rebalance.

On a machine that was removed, the command asks before it discards the old state. The machine keeps
its ID, cluster, addresses and ports, and every app keeps its current owner.

examples:
  smartgw join TOKEN
  smartgw join TOKEN --cluster west --pin
  smartgw join --token-file token.txt
  ssh gw-1 smartgw invite gateway | smartgw join -
"""
_PROPAGATION_SECONDS: Final = 2.0
"""The time within which a change takes effect on every gateway."""
_REPLICA_SECONDS: Final = 60.0
_TOKEN_RETRY_DELAYS: Final = (0.5, 1.0, 2.0, 4.0, 8.0, 16.0)
"""Seconds between attempts. A gateway blocks an address that sends ten unknown tokens."""


def run(args: argparse.Namespace) -> int:
    invitation = _read_invitation(args)
    directory = directory_from(args)
    with _reporting_file_errors(directory):
        _prepare_return(args, directory, invitation)
    machine = join_installation(args, directory, invitation)

    def report(api: ApiEndpoint) -> None:
        membership = wait_for_machine(ApiClient(api), machine.id, "active")
        directory.rejoin_options.unlink(missing_ok=True)
        if len(membership.machines_in(machine.cluster)) == 1:
            # A script's next command, such as one that pins an app, must see the new cluster.
            time.sleep(_PROPAGATION_SECONDS)
            _wait_for_replicas(directory, membership, machine)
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
    gateway = _inviting_gateway(invitation)
    with _reporting_file_errors(directory):
        if (machine := _resume(args, directory, gateway)) is not None:
            return machine
        if directory.rejoin_options.exists():
            directory.create()  # so that the checks accept the files that were kept
        plan = replace(setup.plan_machine(args), load_balancer=load_balancer)
        for warning in check_machine(directory, plan, as_service=not args.foreground):
            print_error("smartgw join", f"warning: {warning}")
        return _after_rotation(lambda: _join(args, directory, plan, gateway, invitation, overrides))


@contextmanager
def _reporting_file_errors(directory: MachineDirectory) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise CommandError(explain_file_error(error, directory.root)) from None
    except keyfile.KeyFileError as error:
        raise CommandError(str(error)) from None


def _inviting_gateway(invitation: Invitation) -> PinnedGateway:
    url = invitation.url
    return PinnedGateway(address=url.host, port=url.port, pins=invitation.pins)


def _prepare_return(
    args: argparse.Namespace, directory: MachineDirectory, invitation: Invitation
) -> None:
    """If this machine was removed, discard its state once the installation would admit it."""
    machine_id, saved = directory.load() or ("", None)
    overrides = MembershipOverrides(directory)
    former = None if saved is None else overrides.with_addresses(saved).machine(machine_id)
    if saved is None or former is None or former.state == "joining":
        rejoin.restore_options(args, directory)
        return
    gateway = _inviting_gateway(invitation)
    departure = read_departure(directory)
    if departure is Departure.COPY:
        return  # its ID and addresses belong to the original
    if departure is None and (
        invitation.hostname != saved.installation.api_hostname
        or gateway.state_of(former) not in ("absent", "removed")
    ):
        return
    options = rejoin.inherit_options(args, directory, former)
    plan = setup.plan_machine(args)
    membership, _ = _after_rotation(lambda: _check(args, directory, plan, gateway, invitation))
    if membership.installation.id != saved.installation.id:
        raise CommandError(
            shell(
                t"this machine has the files of another installation; to delete them, run `smartgw "
                t"gateways leave --dir {directory.root}` first"
            )
        )
    rejoin.confirm(args, directory)
    rejoin.discard(directory, options)


def _wait_for_replicas(
    directory: MachineDirectory, membership: Membership, machine: Machine
) -> None:
    """Wait until a cluster's first machine has the replicas that it would need to take over."""
    if len(membership.clusters) > replica_count(len(membership.active)):
        return  # not every cluster can have one
    is_replicated = partial(has_replicas, directory, machine)
    try:
        wait_until("a replica of the shared state", is_replicated, _REPLICA_SECONDS)
    except CommandError:
        print_error(
            "smartgw join",
            "warning: this machine has no replica of the shared state yet, so it could not take "
            "over from the others. It gets one automatically while all machines are up.",
        )


def _read_invitation(args: argparse.Namespace) -> Invitation:
    if args.token_file is None and args.invitation is None:
        args.usage_error("pass the token that `smartgw invite gateway` printed")
    is_file = args.token_file is not None or args.invitation == "-"
    try:
        return Invitation.find(read_file(args.token_file or "-") if is_file else args.invitation)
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
    start_over = shell(t"run `smartgw gateways leave --dir {directory.root}` first")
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
    restore_config(directory, membership, machine, args.workers)
    _reject_changes(args, directory, machine)
    return machine


def _after_rotation[T](attempt: Callable[[], T]) -> T:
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
    answer = _request_admission(gateway, body)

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


def _request_admission(gateway: PinnedGateway, body: dict[str, object]) -> Any:
    """Join with a token that its issuer has just accepted, but this gateway may not have yet."""

    def attempt() -> Any:
        # The gateway compares this time with its own clock.
        return gateway.post("/api/v3/join", {**body, "time": time.time()})

    for delay in _TOKEN_RETRY_DELAYS:
        with suppress(UnknownToken):
            return attempt()
        time.sleep(delay)
    return attempt()


def _check(
    args: argparse.Namespace,
    directory: MachineDirectory,
    plan: MachinePlan,
    gateway: PinnedGateway,
    invitation: Invitation,
) -> tuple[Membership, str]:
    """Run the checks that involve both sides. Return the membership and the gateway's cluster."""
    candidate = _candidate(directory, plan, args.cluster or "")
    # A machine that has not learned of its removal still has its own servers on these ports.
    ports = () if read_status(directory) else machine_ports(candidate, candidate.cluster)
    with answering_probes(candidate.address, ports) as probe:
        body = _request(args, invitation, MACHINE_CODEC.dump(candidate))
        answer = gateway.post("/api/v3/join/check", {**body, "probe": probe if ports else None})
    membership = Membership.from_json(answer["membership"])
    issuing_cluster = answer["cluster"]
    _check_other_machines(membership, plan.id, own_cluster=args.cluster or issuing_cluster)
    return membership, issuing_cluster


def _candidate(directory: MachineDirectory, plan: MachinePlan, cluster: str) -> Machine:
    """Return the record to check. Without a cluster, the gateway assumes its own."""
    # A failed check must leave nothing on disk, so a first attempt presents throwaway keys.
    # So does a removed machine, which is about to replace its keys.
    keys = (
        load_keys(directory)
        if directory.machine_key.exists() and directory.load() is None
        else PrivateKeys(Identity.from_seed(os.urandom(SEED_BYTES)))
    )
    return setup.planned_machine(plan, cluster, keys.public, "joining")


def _check_other_machines(membership: Membership, own_id: str, *, own_cluster: str) -> None:
    for other in membership.active:
        if other.id != own_id:
            _check_reachable(other, own_cluster)
            _check_packet_size(other, PinnedGateway.of(membership, other, own_cluster))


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
    # Its Redis port is closed until its cluster has a second machine, and its NATS ports until the
    # installation has. A refused connection still shows that no firewall drops the packets.
    for port in machine_ports(other, own_cluster):
        try:
            create_connection((address, port), CONNECT_TIMEOUT).close()
        except OSError as error:
            if port == other.ports.peers or not isinstance(error, ConnectionRefusedError):
                raise Unreachable(
                    f'cannot reach the machine "{other.id}" at {address}, TCP port {port} '
                    f"({error.strerror or error}). Open the port to this machine in its firewall, "
                    "or if it is gone for good, run on a gateway: "
                    f"{shell(t'smartgw gateways remove {other.id}')}"
                ) from None


def _check_packet_size(other: Machine, gateway: PinnedGateway) -> None:
    if gateway.path_drops_large_packets():
        raise CommandError(
            f'the network path to the machine "{other.id}" at {gateway.address} drops large '
            "packets, so NATS could not replicate the shared state. This usually means that a VPN "
            "or container network has the wrong MTU. Lower the MTU of the interface that leads "
            "there with `sudo ip link set dev INTERFACE mtu 1280` and in this machine's network "
            "configuration, or enable MSS clamping on the router. Then run this command again."
        )


def _reject_changes(args: argparse.Namespace, directory: MachineDirectory, stored: Machine) -> None:
    arguments = setup.machine_arguments(args, directory, stored)
    setup.reject_changes(directory, {**arguments, "--cluster": (args.cluster, stored.cluster)})


def _summary(membership: Membership, machine: Machine) -> Iterator[str]:
    count = len(membership.active)
    yield f'"{machine.id}" has joined cluster {machine.cluster} as one of {count} machines.'
    if count == 2:
        yield "While either machine is down, changes are rejected. A third machine fixes that."
    yield ""
    others = [other for other in membership.active if other.id != machine.id]
    if records := setup.exclusive_dns_records(membership.installation.domain, machine, others):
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
            help="the token, or - to read it from standard input",
        ),
        argument("--token-file", metavar="FILE", type=Path, help="file that contains the token"),
        argument(
            "--cluster",
            metavar="ID",
            type=argument_type(check_cluster),
            help="cluster to join or create (default: the inviting gateway's cluster)",
        ),
        *PLACEMENT_OPTIONS,
        argument(
            "--yes", action="store_true", help="discard a removed machine's state without asking"
        ),
        *MACHINE_OPTIONS,
        FOREGROUND,
        JSON,
    ),
    run=run,
)
