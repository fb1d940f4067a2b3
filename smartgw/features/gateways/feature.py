"""Connects the gateways feature to the gateway."""

import os
import shutil
import time
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

from smartgw.base.os import disk
from smartgw.client.errors import CommandError
from smartgw.client.local_gateway import DIRECTORY_VARIABLE
from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.extensions import Extensions
from smartgw.control.feature import Feature, Tag
from smartgw.control.health.heartbeat import gateway_subject
from smartgw.control.health.problems import PROCESS_FAILING, SETTING_MISSING
from smartgw.features.certificates.feature import CertificatesFeature
from smartgw.features.gateways import locked_out, redundancy
from smartgw.features.gateways.api import MembershipApi
from smartgw.features.gateways.changes import is_in_transition
from smartgw.features.gateways.clusters.problems import DIRECTORY_ERROR
from smartgw.features.gateways.gateways_api import GatewaysApi
from smartgw.features.gateways.host_access import InstallationAccess
from smartgw.features.gateways.join_api import JoinApi
from smartgw.features.gateways.lifecycle import MachineLifecycle
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.nats_health import MIN_FREE_BYTES, NatsHealth
from smartgw.features.gateways.local.receipts import load_confirmations
from smartgw.features.gateways.local.removals import load_notices, notice_id
from smartgw.features.gateways.local.status import read_status
from smartgw.features.gateways.machines_api import MachinesApi, running_machines
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.problems import (
    ADDRESS_CHANGED,
    HOSTS_NEED_INVITATION,
    MACHINE_DOWN,
    MACHINE_EXCLUDED,
    MACHINE_OUTDATED,
    REMOVAL_UNFINISHED,
)
from smartgw.features.gateways.records import key_chain_of
from smartgw.features.gateways.rotation.api import RotationApi
from smartgw.features.gateways.rotation.service import RotationService, stalled_rotations
from smartgw.features.gateways.service import membership_of
from smartgw.features.hosts.data.extension import KEY_CHAIN
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.hosts.tunnels.feature import TunnelsFeature
from smartgw.proxy.worker import topics
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.problems import BUCKET_LOST, DISK_FULL, NATS_DOWN
from smartgw.state.quorum import LostQuorum
from smartgw.telemetry.detect_runtime import detect_runtime
from smartgw.telemetry.metrics import Family
from smartgw.telemetry.problem import Finding, Subject
from smartgw_hosts.tunnel.key_chain import KeyLink

_TRANSITION_PROBLEMS = frozenset((NATS_DOWN.id, DIRECTORY_ERROR.id))
"""While a machine joins or leaves, its NATS server is locked, and its cluster may be unlisted."""
_RESTORE_SECONDS = 120.0
"""After this long, `init --restore` may have been interrupted, and no longer excuses a problem."""


class GatewaysFeature(Feature):
    """The records of an installation that `smartgw init` created."""

    problems = (
        ADDRESS_CHANGED,
        HOSTS_NEED_INVITATION,
        MACHINE_DOWN,
        MACHINE_EXCLUDED,
        MACHINE_OUTDATED,
        REMOVAL_UNFINISHED,
    )
    api_tags = (Tag("gateways", "The gateways of an installation, and their keys and bundles."),)

    def __init__(
        self,
        context: Context,
        hosts: HostsFeature,
        tunnels: TunnelsFeature,
        certificates: CertificatesFeature,
    ) -> None:
        super().__init__(context)
        self._known_hosts = hosts.known
        # The supervisor sets this variable for the gateway that it runs.
        root = os.environ.get(DIRECTORY_VARIABLE)
        self._directory = MachineDirectory(Path(root)) if root else None
        self._writer = disk.WriterThread("supervisor")
        self._gateways = GatewaysApi(context)
        self._nats_health = NatsHealth()
        self._membership_of = lru_cache(maxsize=1)(membership_of)
        self._lifecycle = MachineLifecycle(context, tunnels.service.keys, self.tasks)
        self._rotations = RotationService(context, tunnels.service.keys, certificates)
        self._key_links: tuple[KeyLink, ...] = ()

    def extend(self, extensions: Extensions) -> None:
        extensions.host_access = InstallationAccess(self.context, self._directory)
        extensions.members_of = self._members_of
        extensions.removal_command = self._removal_command
        extensions.lost_quorum = self._lost_quorum
        extensions.is_expected_problem = self._is_expected_problem
        extensions.is_restoring = self._is_restoring
        extensions.is_disk_full = lambda: bool(self._disk_fault())
        if self._directory is not None:
            extensions.runtime = detect_runtime(str(self._directory.root))

    def routes(self) -> Iterable[BoundOperation]:
        yield from self._gateways.routes()
        yield from MembershipApi(self.context).routes()
        yield from JoinApi(self.context, self._directory).routes()
        yield from MachinesApi(self.context, self._known_hosts).routes()
        yield from RotationApi(self.context, self._rotations).routes()

    async def start(self) -> None:
        self._rotations.reencryption.start(self.tasks)

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        self._rotations.wake(self.tasks)
        links = key_chain_of(state, self.context.settings.cluster).links
        if links != self._key_links:
            self._key_links = links
            self.context.data_plane.publish(KEY_CHAIN, links)
        if self._directory is not None and changed.changed:
            self._wake_supervisor(self._directory)
        # The first decision must precede the first request, whose count would stay in Valkey.
        self._choose_counters(state)

    def findings(self) -> Iterable[Finding]:
        if why := self._disk_fault():
            settings = self.context.settings
            yield Finding(
                DISK_FULL,
                {"why": why},
                Subject("machine", settings.gateway),
                affects=frozenset((gateway_subject(settings.cluster, settings.gateway),)),
            )
        if (membership := self._membership()) is not None:
            yield from redundancy.findings(
                membership, self._nats_health, running_machines(self.context), self._targets()
            )
            yield from stalled_rotations(membership, time.time())
        else:
            yield from self._rotations.reencryption.findings()

    async def status(self) -> Mapping[str, Any]:
        if (membership := self._membership()) is None:
            return {}
        section = {
            "total": len(membership.active),
            "up": sum(machine.id not in self._nats_health.down for machine in membership.active),
            "down": list(self._nats_health.down),
            "redundancy": redundancy.summary(membership, self._nats_health),
        }
        return {"machines": section}

    def metrics(self) -> Iterable[Family]:
        return self._gateways.families()

    def _wake_supervisor(self, directory: MachineDirectory) -> None:
        if not self._writer.queued:
            self._writer.submit(directory.wake_supervisor)

    def _disk_fault(self) -> str:
        """Describe the machine's disk if it is too full for NATS, or else return ""."""
        if self._directory is None:
            return ""
        try:
            free = shutil.disk_usage(self._directory.data).free
        except OSError:
            return ""
        if free >= MIN_FREE_BYTES:
            return ""
        return (
            f"the disk of {self._directory.data} is full ({free >> 20} MiB free, "
            f"{MIN_FREE_BYTES >> 20} MiB needed)"
        )

    def _membership(self) -> Membership | None:
        return None if self._directory is None else self._membership_of(self.context.state)

    def _lost_quorum(self) -> LostQuorum | None:
        if self._nats_health.quorum or (membership := self._membership()) is None:
            return None
        running = running_machines(self.context)
        return redundancy.lost_quorum(membership, self._nats_health, running, self._targets())

    def _targets(self) -> redundancy.Targets:
        statuses = self.context.extensions.statuses
        outages = self.context.heartbeat.outages
        lost = (cluster for cluster, outage in outages.items() if not outage.is_running)
        return {cluster: statuses.lost_apps(cluster).target for cluster in lost}

    def _removal_command(self, cluster: str) -> str:
        membership, machines = self._membership(), self._members_of(cluster)
        if membership is None or not machines:
            return ""
        return redundancy.remove_command(membership, machines, self._targets().get(cluster))

    def _is_restoring(self) -> bool:
        return self._directory is not None and _is_restoring(self._directory, time.time())

    def _is_expected_problem(self, problem_id: str) -> bool:
        if self._directory is None:
            return False
        if problem_id == SETTING_MISSING.id:
            # The first settings arrive with the membership, or afterward from a backup.
            return self._membership() is None or self._is_restoring()
        if problem_id == BUCKET_LOST.id:
            return self._is_restoring()
        if problem_id not in _TRANSITION_PROBLEMS:
            return False
        # The supervisor's copy exists before the gateway has reached NATS for the first time.
        try:
            saved = self._directory.load()
        except OSError, ValueError, CommandError:
            return False
        if saved is None:
            return False
        machine_id, membership = saved
        return is_in_transition(membership.machine(machine_id), time.time())

    def _members_of(self, cluster: str) -> list[str]:
        membership = self._membership()
        machines = () if membership is None else membership.trusted
        return [machine.id for machine in machines if machine.cluster == cluster]

    def _outdated_machines(self, directory: MachineDirectory) -> Iterable[Finding]:
        if not self._nats_health.down or (membership := self._membership()) is None:
            return
        stopped = load_confirmations(directory, membership).keys() & self._nats_health.down
        for machine in membership.trusted:
            if machine.id in stopped:
                subject = Subject("machine", machine.id)
                facts = {"machine": machine.id, "cluster": machine.cluster}
                yield Finding(MACHINE_OUTDATED, facts, subject, affects=frozenset((subject,)))

    def _unfinished_removal(
        self, directory: MachineDirectory, membership: Membership
    ) -> Iterable[Finding]:
        """Report the machines that the supervisor has dropped, but the shared state has not."""
        health = self._nats_health
        if len(membership.active) == 1 or health.servers > 1 or health.moving:
            return
        notices = load_notices(directory)
        dropped = [
            machine.id
            for machine in membership.active
            if notice_id(membership.installation, machine) in notices
        ]
        if dropped:
            yield Finding(REMOVAL_UNFINISHED, {"machines": ", ".join(dropped)})

    def _choose_counters(self, state: ConfigState) -> None:
        """Count rate limits in memory while no other gateway uses the cluster's Valkey."""
        if self._directory is None or (membership := membership_of(state)) is None:
            return
        settings = self.context.settings
        self.context.data_plane.set_alone(
            settings.redis.servers == (self._directory.redis_url,)
            and len(membership.machines_in(settings.cluster)) == 1
        )

    async def check(self, now: float) -> Sequence[Finding]:
        """Report the supervisor's errors. They come from a file, because NATS may be the cause."""
        reports = self.context.heartbeat.reports
        siblings = [*reports.gateways(self.context.settings.cluster)]
        self.context.data_plane.publish(topics.HAS_SIBLINGS, bool(siblings))
        if self._directory is None:
            return ()
        store = self.context.store
        is_nats_suspect = self.context.nats.degraded() or reports.has_late(now)
        if store is None or not store.live or is_nats_suspect or self._disk_fault():
            self._wake_supervisor(self._directory)
        self._nats_health = NatsHealth.load(self._directory)
        status = read_status(self._directory)
        self._lifecycle.tick(self._membership())
        findings = list(self._outdated_machines(self._directory))
        if (membership := self._membership()) is not None:
            findings += self._unfinished_removal(self._directory, membership)
            for cluster in membership.clusters:
                findings += locked_out.findings(self.context.state, cluster)
        if status is not None and status.address_change:
            explained = frozenset((redundancy.QUORUM,))
            findings.append(Finding(ADDRESS_CHANGED, status.address_change, affects=explained))
        if status is not None and status.errors:
            facts = {
                "why": f"the supervisor keeps failing: {status.describe_errors()}",
                "effect": "The machine may not follow changes to the installation. The supervisor "
                "keeps retrying.",
            }
            findings.append(Finding(PROCESS_FAILING, facts))
        return findings


def _is_restoring(directory: MachineDirectory, now: float) -> bool:
    """Return whether `init --restore` began shortly before this Unix time and has not finished."""
    try:
        return now - directory.restore_pending.stat().st_mtime < _RESTORE_SECONDS
    except OSError:
        return False
