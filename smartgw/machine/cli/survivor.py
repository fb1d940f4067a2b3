"""Lets one machine continue alone when the others have taken the quorum with them."""

import argparse
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from smartgw.client.errors import CommandError, explain_file_error
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.nats_health import NatsHealth
from smartgw.features.gateways.local.status import explain_departure
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.nats_plan import server_name
from smartgw.features.gateways.records import Machine
from smartgw.features.gateways.redundancy import remove_command
from smartgw.machine.cli.options import existing_directory_from
from smartgw.machine.overrides import MembershipOverrides
from smartgw.machine.supervisor.config import STATE_BUCKET
from smartgw.machine.supervisor.nats.journal import Journal
from smartgw.machine.supervisor.pinned import PinnedGateway
from smartgw.state.jetstream import stream


def has_replicas(directory: MachineDirectory, machine: Machine) -> bool:
    """Return whether the local machine holds the shared state. Raises CommandError."""
    if any(machine.id not in holders for holders in NatsHealth.load(directory).replicas):
        return False
    # The supervisor's report is also empty if it was lost, or if NATS never listed the replicas.
    try:
        journal = Journal(directory.nats_stores, server_name(machine), alone=False)
        return journal.has_stream(stream(STATE_BUCKET))  # the other buckets may not exist yet
    except (OSError, ValueError) as error:
        raise CommandError(f"cannot read {directory.nats_stores}: {error}") from None


@dataclass(frozen=True, slots=True)
class Survivor:
    """The machine on which `smartgw gateways remove` runs."""

    directory: MachineDirectory
    membership: Membership
    machine: Machine

    @classmethod
    def find(cls, args: argparse.Namespace, membership: Membership) -> Survivor | None:
        """Return the local machine, if it stays in the installation and this user controls it."""
        directory = existing_directory_from(args)
        try:
            local_id, saved = directory.load() or ("", membership)
        except OSError:
            return None
        machine = membership.machine(local_id)
        if machine is None or saved.installation.id != membership.installation.id:
            return None
        return None if machine.id in args.machines else cls(directory, membership, machine)

    @property
    def has_quorum(self) -> bool:
        """Whether NATS accepts changes. The supervisor takes a few seconds to notice a loss."""
        return NatsHealth.load(self.directory).quorum

    @property
    def dropped(self) -> frozenset[str]:
        """The IDs of the machines that an interrupted command has already dropped."""
        return MembershipOverrides(self.directory).unstored_removals(self.membership)

    @property
    def _others(self) -> list[Machine]:
        return [other for other in self.membership.trusted if other != self.machine]

    def check_all_named(self, dead: Sequence[str]) -> None:
        """Raise CommandError if there is no quorum, and further machines are known to be down."""
        health = NatsHealth.load(self.directory)
        if health.quorum or 2 * len(health.down) < health.servers:
            return
        # The report is about NATS. A machine whose gateway still responds is a survivor.
        suspects = set(health.down).difference(dead)
        probed = [other for other in self._others if other.id in suspects]
        if unnamed := [other.id for other, is_up in self._probe(probed) if not is_up]:
            command = remove_command(self.membership, sorted({*dead, *unnamed}), self.machine.id)
            raise CommandError(
                f"there is no quorum, and no response from {', '.join(unnamed)} either. If they "
                "are running and only this machine is cut off, removing them splits the "
                "installation in two, so read docs/regions/region-down.md first. If they are "
                f"really down, start them, or name them all: {command}"
            )

    def check(self, dead: Sequence[str], *, force: bool) -> list[str]:
        """Check that this machine can continue alone.

        Returns:
            The IDs of the other survivors, which have to join again.

        Raises:
            CommandError: Continuing would split the installation or lose its state.
        """
        dropped = self.dropped
        rejoining = [other.id for other in self._others if other.id not in dead]
        skipped = dropped.union(dead) if force else dropped
        probed = [other for other in self._others if other.id not in skipped]
        for other, is_up in self._probe(probed):
            if is_up and other.id in dead:
                raise CommandError(
                    f'"{other.id}" still responds, so continuing without it would split the '
                    "installation in two. Shut it down first, or add --force."
                )
            if not is_up and other.id not in dead:
                raise CommandError(
                    f'there is no quorum, and "{other.id}" does not respond either. Start it, or '
                    "name every machine that is down in this command."
                )
        self._check_replicas(rejoining)
        return rejoining

    def _probe(self, machines: Sequence[Machine]) -> list[tuple[Machine, bool]]:
        """Return each machine, and whether its gateway responds."""
        with ThreadPoolExecutor(max_workers=len(machines) or 1) as pool:
            return list(zip(machines, pool.map(self._is_up, machines), strict=True))

    def _is_up(self, other: Machine) -> bool:
        return PinnedGateway.of(self.membership, other, self.machine.cluster).is_up()

    def _check_replicas(self, rejoining: Sequence[str]) -> None:
        if has_replicas(self.directory, self.machine):
            return
        candidates = set(rejoining).intersection(*NatsHealth.load(self.directory).replicas)
        names = " or ".join(f'"{name}"' for name in sorted(candidates))
        fix = (
            f"Run this command on {names} instead."
            if candidates
            else "Start one of the other machines, or rebuild the installation from a backup, as "
            "described in docs/operations/upgrade-and-backup.md."
        )
        raise CommandError(
            f'nothing was changed, because "{self.machine.id}" has no complete replica of the '
            f"shared state. {fix}"
        )

    def repair_state(self) -> None:
        """Add the changes that reached this machine's gateway but not its replica.

        Raises:
            CommandError: The restore failed.
        """
        command = [sys.executable, "-Pm", "smartgw", "backup", "restore", "--from-gateway"]
        options = ["--config", str(self.directory.config), "--only", "state", "--replicas", "1"]
        options.append("--ignore-missing-keys")  # the gateway already serves these records
        result = subprocess.run([*command, *options], capture_output=True, text=True)
        if result.returncode:
            raise CommandError(
                f"`smartgw backup restore --from-gateway` failed: {result.stderr.strip()}"
            )

    def continue_alone(self) -> None:
        """Have the supervisor drop all other machines, which NATS cannot decide without them."""
        # Another survivor may have taken over while the operator was reading the question.
        if self.directory.left.exists():
            raise CommandError(explain_departure(self.directory))
        try:
            for other in self._others:
                MembershipOverrides(self.directory).mark_removed(other)
        except OSError as error:
            raise CommandError(explain_file_error(error, self.directory.root)) from None
