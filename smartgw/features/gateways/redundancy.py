"""Says which failures an installation survives, and which machines are down."""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping

from smartgw.control.health.heartbeat import gateway_subject
from smartgw.control.health.problems import outage_key
from smartgw.features.gateways.addresses import local_address
from smartgw.features.gateways.local.nats_health import NatsHealth
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.nats_plan import server_name
from smartgw.features.gateways.problems import MACHINE_DOWN, MACHINE_EXCLUDED
from smartgw.features.gateways.records import Machine
from smartgw.state.problems import CHANGES_BLOCKED
from smartgw.state.quorum import LostQuorum
from smartgw.telemetry.problem import Finding, ProblemKey, Severity, Subject, SubjectKind
from smartgw_hosts.protocol.addresses import format_authority
from smartgw_hosts.shell import shell

QUORUM = Subject(SubjectKind.NATS, "quorum")
type Targets = Mapping[str, str | None]
"""The lost clusters, and for each the cluster that has standbys for most of its apps, if any."""
_NO_TARGETS: Targets = frozendict()
_MACHINES = {1: "one machine", 2: "two machines"}


def summary(membership: Membership, health: NatsHealth) -> str:
    """Say how many more machines, and which clusters, the installation can lose."""
    if health.excluded:
        return "This machine is no longer part of the installation."
    # A bucket can lose most of its replicas while most servers are still connected.
    if not health.quorum or health.tolerance() < 0:
        return "Changes are rejected until more machines can reach each other."
    changes = min(health.tolerance(), max(_MACHINES))
    text = _machine_losses(membership, health, changes)
    clusters = sorted({machine.cluster for machine in membership.active})
    if len(clusters) < 2 or not changes:
        return text
    essential = [
        cluster
        for cluster in clusters
        if health.tolerance([machine.id for machine in membership.machines_in(cluster)]) < 0
    ]
    if essential:
        return f"{text} Losing cluster {' or '.join(essential)} blocks changes."
    return f"{text} Changes also survive the loss of any one cluster."


def _machine_losses(membership: Membership, health: NatsHealth, changes: int) -> str:
    """Describe the loss of single machines, of which changes survive `changes`."""
    serving = Counter({machine.cluster: 0 for machine in membership.active})
    serving.update(
        machine.cluster for machine in membership.active if machine.id not in health.down
    )
    if exposed := sorted(cluster for cluster, count in serving.items() if count < 2):
        if len(serving) == 1 and not changes:
            return "Neither traffic nor changes survive the loss of a machine."
        start = (
            f"survive the loss of {_MACHINES[changes]}" if changes else "need every running machine"
        )
        return f"Changes {start}. Clusters without a spare gateway: {', '.join(exposed)}."
    if not changes:
        machine = "another machine" if health.down else "a machine"
        return f"If {machine} fails, traffic continues but changes are rejected."
    survived = min(changes, min(serving.values(), default=2) - 1)
    return f"Traffic and changes survive the loss of {_MACHINES[survived]}."


def lost_quorum(
    membership: Membership,
    health: NatsHealth,
    running: Collection[str],
    targets: Targets = _NO_TARGETS,
) -> LostQuorum | None:
    """Return why there is no quorum and what the operator can do, or None if there is one.

    Args:
        running: The machines whose gateways have reported in the last few seconds.
    """
    if health.quorum or health.moving:
        return None
    down = ", ".join(health.down)
    successor = _successor(membership, health, targets)
    cause = f"no response from {down}" if down else "their routes are blocked"
    if not down or health.tolerance() >= 0:
        step = (
            "Enough machines are running, so wait for them to elect a leader. If they do not, "
            "check that the firewall allows the NATS route port between them, and that the "
            "network does not drop large packets (MTU)."
        )
    elif 2 * len(health.down) < len(membership.trusted):
        # Only a bucket has lost its majority, and `gateways remove` would wait for an election.
        step = (
            f"Either wait for {down} to return, or take over. To take over, stop every machine "
            f"except {successor.id}, and check again for the command."
        )
    elif any(machine_id in running for machine_id in health.down):
        # `gateways remove` refuses such a machine, which may only be restarting.
        step = (
            f"Wait for {down} to return. If there is still no response in a few seconds, check "
            "again for the command to take over."
        )
    else:
        step = (
            f"Either wait for {down} to return, or take over. Take over only from machines that "
            "are really down, and read docs/reference/problems.md#changes_blocked first. To take "
            f"over, run on {successor.id}: "
            f"{remove_command(membership, health.down, successor.cluster)}"
        )
    return LostQuorum(why=f"too few machines are connected ({cause})", next=step)


def _successor(membership: Membership, health: NatsHealth, targets: Targets) -> Machine:
    """Return the machine that should continue alone. All survivors must name the same one."""
    target = next(filter(None, (targets[cluster] for cluster in sorted(targets))), None)

    def rank(machine: Machine) -> tuple[bool, bool, bool, bool, str]:
        lacks_replica = any(machine.id not in holders for holders in health.replicas)
        is_down = machine.id in health.down
        return (
            is_down,
            machine.state != "active",
            lacks_replica,
            machine.cluster != target,
            machine.id,
        )

    return min(membership.trusted, key=rank)


def remove_command(membership: Membership, lost: Collection[str], target: str | None) -> str:
    """Return the command that removes the `lost` machines, and gives their apps to `target`."""
    command = shell(t"smartgw gateways remove {list(lost)}")
    clusters = {machine.cluster for machine in membership.active}
    remaining = {machine.cluster for machine in membership.active if machine.id not in lost}
    if 1 < len(remaining) < len(clusters):
        return f"{command} --to {target if target in remaining else min(remaining)}"
    return command


def findings(
    membership: Membership,
    health: NatsHealth,
    running: Collection[str] = (),
    targets: Targets = _NO_TARGETS,
) -> Iterator[Finding]:
    """Yield the machines that are down, or the reason that they cannot store changes.

    The arguments are those of `lost_quorum`.
    """
    down = [machine for machine in membership.trusted if machine.id in health.down]
    survivors = frozenset(
        gateway_subject(machine.cluster, machine.id)
        for machine in membership.trusted
        if machine.id not in health.down
    )
    if health.excluded:
        yield Finding(MACHINE_EXCLUDED, {})
    elif health.moving:
        servers = (
            format_authority(local_address(each.address), each.ports.nats)
            for each in membership.machines
        )
        facts = {
            "why": "the shared state is being moved, because the number of machines has changed",
            "effect": "Traffic is not affected. Changes and new hosts must wait for the move.",
            "next": "Wait a few seconds.",
        }
        yield Finding(
            CHANGES_BLOCKED,
            facts,
            Subject(SubjectKind.NATS, "move"),
            Severity.INFO,
            affects=survivors | {Subject(SubjectKind.NATS, server) for server in servers},
            independent=True,
        )
    elif lost := lost_quorum(membership, health, running, targets):
        machines = (Subject("machine", machine.id) for machine in down)
        explained = survivors.union(machines, *map(_subjects, down))
        cause = next(filter(None, (_outage_of(machine, targets) for machine in down)), None)
        yield Finding(
            CHANGES_BLOCKED, lost.facts(), QUORUM, affects=explained, independent=True, cause=cause
        )
    if not (health.excluded or health.moving):
        for machine in down:
            yield _machine_down(membership, health, machine, targets)


def _outage_of(machine: Machine, targets: Targets) -> ProblemKey | None:
    return outage_key(machine.cluster) if machine.cluster in targets else None


def _machine_down(
    membership: Membership, health: NatsHealth, machine: Machine, targets: Targets
) -> Finding:
    cluster = [each.id for each in membership.trusted if each.cluster == machine.cluster]
    # A cluster's apps move only when its last machine is removed.
    lost = cluster if set(cluster) <= set(health.down) else [machine.id]
    facts = {
        "machine": machine.id,
        "redundancy": summary(membership, health),
        "lost": f"all of cluster {machine.cluster}" if len(lost) > 1 else "it",
        "command": remove_command(membership, lost, targets.get(machine.cluster)),
    }
    subject = Subject("machine", machine.id)
    cause = _outage_of(machine, targets)
    return Finding(MACHINE_DOWN, facts, subject, affects=_subjects(machine), cause=cause)


def _subjects(machine: Machine) -> frozenset[Subject]:
    """Return a machine's gateway and NATS server."""
    server = Subject(SubjectKind.NATS, server_name(machine))
    return frozenset((gateway_subject(machine.cluster, machine.id), server))
