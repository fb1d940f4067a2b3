"""The step that observes NATS and carries out the decisions of `nats_plan`."""

import asyncio
import contextlib
import logging
import shutil
import time
from dataclasses import replace
from typing import Final

from smartgw.client.errors import CommandError
from smartgw.features.gateways import nats_plan
from smartgw.features.gateways.local.keys import write_if_changed
from smartgw.features.gateways.local.nats_health import NatsHealth
from smartgw.features.gateways.nats_plan import (
    IDLE,
    Action,
    Adopt,
    Evict,
    Grow,
    Layout,
    Observation,
    Relocate,
    Scale,
    Shrink,
    StepDown,
)
from smartgw.features.gateways.records import Machine
from smartgw.machine.supervisor.nats.admin import NATS_ERRORS
from smartgw.machine.supervisor.nats.journal import Journal, replacement_advice
from smartgw.machine.supervisor.nats.move import Move, MoveFailed
from smartgw.machine.supervisor.nats.recovery import RestartPolicy
from smartgw.machine.supervisor.nats.replica_check import ReplicaCheck
from smartgw.machine.supervisor.nats.server import NatsServer
from smartgw.machine.supervisor.steps import LocalMachine
from smartgw_hosts.backoff import backoff_delay
from smartgw_hosts.tasks import cancel_and_wait

GROW_RETRY_SECONDS: Final = 30.0
"""The pause after a failed attempt to grow. It doubles with each attempt."""
_MAX_RETRY_SECONDS: Final = 900.0
MAX_GROW_ATTEMPTS: Final = 2
"""The limit for one join, because each attempt blocks changes."""
IDLE_OBSERVE_SECONDS: Final = 60.0
"""Time between two observations of the cluster while the supervisor is idle. Each one involves
every server. A stream's advisory or a gateway's late report wakes the supervisor sooner.
"""
_ROUND_WAIT_SECONDS: Final = 0.5
_RECONNECT_SECONDS: Final = 6.0
"""How long after a move the gateway may still be waiting to reconnect."""

_log = logging.getLogger(__name__)


class NatsStep:
    """Runs the NATS server. Its progress is the last membership on which NATS had settled."""

    name = nats_plan.STEP_NAME

    def __init__(self) -> None:
        self._follower: _MembershipFollower | None = None
        self._round: asyncio.Task[None] | None = None

    async def reconcile(self, machine: LocalMachine) -> str | None:
        if self._follower is None:
            self._follower = _MembershipFollower(machine)
        self._follower.server.machine = machine
        # A round can take many seconds, during which the other steps must keep running.
        self._round = self._round or asyncio.create_task(self._follower.advance(), name="nats step")  # noqa: TID251 - the next round reads the result
        done, _ = await asyncio.wait({self._round}, timeout=_ROUND_WAIT_SECONDS)
        if done:
            self._round = None
            done.pop().result()
        elif not self._follower.is_calm:  # between distant regions, every observation is slow
            machine.keep_awake()
        if self._follower.failure:
            raise MoveFailed(self._follower.failure)
        # An error would withhold the progress for which a join or a removal is waiting.
        is_reported = self._follower.progress == dict(machine.record.progress).get(self.name)
        if is_reported and (damaged := self._follower.replicas.damaged):
            raise CommandError(
                f"this machine's replica of {', '.join(damaged)} has lost records; while the "
                f"other machines are up, {replacement_advice(machine.directory.nats_stores)}"
            )
        return self._follower.progress

    async def close(self) -> None:
        await cancel_and_wait(self._round)
        if self._follower is not None:
            await self._follower.server.disconnect()


class _MembershipFollower:
    """The state that lasts from one round to the next.

    Attributes:
        failure: Why the last move failed, until NATS settles or a move succeeds.
        is_calm: Whether the last observation found nothing to do or to wait for.
        replicas: The comparison of this machine's replicas with the others.
    """

    def __init__(self, machine: LocalMachine) -> None:
        self.server = NatsServer(machine)
        self.progress = dict(machine.record.progress).get(nats_plan.STEP_NAME)
        self.failure = ""
        self.is_calm = False
        self._journal = Journal(
            machine.directory.nats_stores,
            nats_plan.server_name(machine.record),
            alone=len(machine.membership.machines) == 1,
        )
        self._leaderless_since: float | None = None
        self._stalled_since: float | None = None
        self._moved_at = float("-inf")
        self._observed_at = float("-inf")
        self._restarts = RestartPolicy()
        self.replicas = ReplicaCheck()
        self._partner = ""
        self._attempts = 0
        self._retry_at = 0.0

    async def advance(self) -> None:
        """Observe NATS and take one action."""
        machine = self.server.machine
        membership = machine.membership
        layout = self._journal.layout
        await self._run_server()
        # A server that is evicted disables JetStream too, and a restart would make it rejoin.
        if layout.committed and any(peer.id == machine.record.id for peer in membership.staying):
            await self._restart_if_failed()
        is_recent = time.monotonic() < self._observed_at + IDLE_OBSERVE_SECONDS
        if machine.is_idle and self.is_calm and is_recent:
            return
        self._observed_at = time.monotonic()
        seen = await self._observe(machine, layout)
        known = NatsHealth.load(machine.directory)
        health = NatsHealth.observed(
            membership, machine.record, layout, seen, known.replicas, known.down
        )
        self._publish(
            replace(health, moving=time.monotonic() < self._moved_at + _RECONNECT_SECONDS)
        )
        if settled := nats_plan.is_settled(membership, layout, seen):
            self.progress = nats_plan.settled_progress(membership)
            self.failure = ""
            await self._compare_replicas(seen)
        action = nats_plan.decide(membership, machine.record, layout, seen)
        self.is_calm = settled and action is None and not (health.down or health.excluded)
        if not self.is_calm:
            machine.keep_awake()
        if action is not None:
            try:
                await self._perform(action)
            except NATS_ERRORS as error:  # expected during elections
                _log.info("nats: %s failed and will be retried: %s", action, error)
            await self._run_server()

    def _publish(self, health: NatsHealth) -> None:
        write_if_changed(NatsHealth.path(self.server.machine.directory), health.to_json())

    async def _run_server(self) -> None:
        layout = self._journal.layout
        await self.server.run(layout, self._journal.store(layout))

    async def _compare_replicas(self, seen: Observation) -> None:
        if self.replicas.has_passed:
            return
        machine = self.server.machine
        if seen.cluster is None:
            self.replicas.observe({}, [], time.monotonic())
            return
        machine.keep_awake()
        with contextlib.suppress(*NATS_ERRORS):
            others = [
                await self._count_keys(other)
                for other in machine.membership.staying
                if other.id != machine.record.id and nats_plan.peer_of(other) in seen.cluster.online
            ]
            self.replicas.observe(await self._count_keys(machine.record), others, time.monotonic())

    async def _count_keys(self, target: Machine) -> dict[str, int]:
        admin = await self.server.admin(system=True)
        streams = await admin.stored_streams(nats_plan.server_name(target))
        return {name: state.get("num_subjects", 0) for name, state in streams.items()}

    async def _restart_if_failed(self) -> None:
        try:
            failure = await (await self.server.admin(system=True)).storage_failure()
        except NATS_ERRORS:
            return
        if failure is not None:
            self.server.machine.keep_awake()
        free = shutil.disk_usage(self._journal.root).free
        if self._restarts.should_restart(
            failed=failure is not None, free_bytes=free, now=time.monotonic()
        ):
            _log.warning("nats: restarting the server after a storage failure: %s", failure)
            await self.server.stop()
            await self._run_server()

    async def _observe(self, machine: LocalMachine, layout: Layout) -> Observation:
        seen = Observation()
        in_cluster = layout.committed and layout.clustered
        if in_cluster:
            with contextlib.suppress(*NATS_ERRORS):
                size, cluster = await (await self.server.admin(system=True)).cluster()
                seen = Observation(cluster_size=size)
                # A leader takes 20 s to notice that it has lost its majority.
                if cluster is not None and 2 * len(cluster.online) > len(cluster.members):
                    seen = replace(seen, cluster=cluster)
                    seen = replace(seen, streams=await (await self.server.admin()).streams())
        now = time.monotonic()
        if seen.cluster is not None or not in_cluster:
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = now
        has_leaders = seen.streams is not None and all(each.group.leader for each in seen.streams)
        if has_leaders or not in_cluster:
            self._stalled_since = None
        elif self._stalled_since is None:
            self._stalled_since = now
        others = [other for other in machine.membership.trusted if other.id != machine.record.id]
        if seen.cluster is not None:
            others = []
        await self.server.disconnect(keep=[*others, machine.record] if layout.committed else others)
        layouts: dict[str, Layout] = {}
        refused_by: set[str] = set()

        async def query(other: Machine) -> None:
            admin = await self.server.admin(other, system=True)
            with contextlib.suppress(*NATS_ERRORS):
                layouts[other.id] = await admin.layout()
            if admin.refused:
                refused_by.add(other.id)

        await asyncio.gather(*map(query, others))
        return replace(
            seen,
            leaderless_seconds=now - (self._leaderless_since or now),
            stalled_seconds=now - (self._stalled_since or now),
            layouts=layouts,
            refused_by=frozenset(refused_by),
        )

    async def _perform(self, action: Action) -> None:
        match action:
            case Adopt(layout):
                _log.info("nats: %s", "waiting" if layout == IDLE else f"switching to {layout}")
                if layout.generation != self._journal.layout.generation:
                    await self.server.stop()
                await asyncio.to_thread(self._journal.adopt, layout)
            case Grow(partner):
                await self._grow(partner)
            case Shrink():
                await self._move(None)
            case StepDown():
                await (await self.server.admin(system=True)).call("META.LEADER.STEPDOWN")
            case Evict(peer):
                _log.info("nats: removing the server %s from the cluster", peer)
                await (await self.server.admin(system=True)).call("SERVER.REMOVE", peer_id=peer)
            case Scale(streams, replicas):
                for stream in streams:
                    _log.info("nats: changing %s to %d replicas", stream, replicas)
                    await (await self.server.admin()).scale(stream, replicas)
            case Relocate(stream, source, target):
                _log.info("nats: moving a replica of %s from %s to %s", stream, source, target)
                account = self.server.machine.membership.installation.nats_account
                await (await self.server.admin(system=True)).call(
                    f"ACCOUNT.STREAM.MOVE.{account}.{stream}", server=source, tags=[target]
                )

    async def _grow(self, partner: Machine) -> None:
        name = nats_plan.server_name(partner)
        if name != self._partner:
            self._partner = name
            self._attempts = 0
            self._retry_at = 0.0
        is_joining = partner.state == "joining"
        if is_joining and self._attempts >= MAX_GROW_ATTEMPTS:
            self._give_up(partner)
        elif time.monotonic() >= self._retry_at:
            # A move that succeeds counts too, because it is undone if the partner then fails.
            self._attempts += 1
            if await self._move(partner):
                return
            delay = backoff_delay(self._attempts - 1, GROW_RETRY_SECONDS, _MAX_RETRY_SECONDS)
            self._retry_at = time.monotonic() + delay
            if is_joining and self._attempts >= MAX_GROW_ATTEMPTS:
                self._give_up(partner)

    def _give_up(self, partner: Machine) -> None:
        """Report that a join has failed, so that the gateway removes the machine."""
        progress = nats_plan.given_up_progress(partner)
        if progress != self.progress:
            _log.error("nats: giving up on %s: %s", partner.id, self.failure or "it keeps failing")
        self.progress = progress
        self.failure = ""  # a step that fails reports no progress

    async def _move(self, partner: Machine | None) -> bool:
        """Move the buckets, and return whether that succeeded."""
        target = "a standalone server" if partner is None else f"a cluster with {partner.id}"
        _log.info("nats: moving the shared state to %s", target)
        self._publish(NatsHealth(moving=True))
        move = Move(self.server, self._journal)
        try:
            await (move.shrink() if partner is None else move.grow(partner))
        except (MoveFailed, OSError, *NATS_ERRORS) as error:
            self.failure = f"cannot move the shared state to {target}: {error}"
            return False
        finally:
            self._leaderless_since = None
            self._stalled_since = None
            self._moved_at = time.monotonic()
        _log.info("nats: moved the shared state to %s", target)
        self.failure = ""
        return True
