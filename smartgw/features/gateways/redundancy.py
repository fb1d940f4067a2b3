"""Says which failures an installation survives, and which machines are down."""

from collections import Counter
from collections.abc import Iterator

from smartgw.control.health.heartbeat import gateway_subject
from smartgw.features.gateways.addresses import local_address
from smartgw.features.gateways.local.nats_health import NatsHealth
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.nats_plan import server_name
from smartgw.features.gateways.problems import MACHINE_DOWN, MACHINE_EXCLUDED
from smartgw.state.problems import CHANGES_BLOCKED
from smartgw.telemetry.problem import Finding, Severity, Subject, SubjectKind
from smartgw_hosts.protocol.addresses import format_authority

QUORUM = Subject(SubjectKind.NATS, "quorum")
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


def findings(membership: Membership, health: NatsHealth) -> Iterator[Finding]:
    """Yield the machines that are down, or the reason that they cannot store changes."""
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
    elif not health.quorum:
        cause = (
            f"no response from {', '.join(health.down)}"
            if health.down
            else "their routes are blocked"
        )
        facts = {
            "why": f"too few machines are connected ({cause})",
            "effect": "Running gateways keep serving traffic, but all changes are rejected.",
            "next": "Start the machines, or restore the connection to them. If one is running, "
            "check `smartgw gateways` there, because it may have removed this machine. Use "
            "`smartgw gateways remove` only for machines that no longer exist.",
        }
        yield Finding(CHANGES_BLOCKED, facts, QUORUM, affects=survivors, independent=True)
    else:
        for machine in membership.trusted:
            if machine.id in health.down:
                yield Finding(
                    MACHINE_DOWN,
                    {"machine": machine.id, "redundancy": summary(membership, health)},
                    Subject("machine", machine.id),
                    affects=frozenset(
                        (
                            gateway_subject(machine.cluster, machine.id),
                            Subject(SubjectKind.NATS, server_name(machine)),
                        )
                    ),
                )
