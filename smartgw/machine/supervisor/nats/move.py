"""Moves the buckets between a standalone server and a cluster.

A move locks out the gateways, snapshots every bucket, restores the snapshots into a new store and
verifies them. Only then does the journal switch to the new store. Until that moment, a failure or a
crash leaves the machine on its old store, which still has every write.
"""

import asyncio
import contextlib
import shutil
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import replace
from typing import Any, Final

from smartgw.client.errors import CommandError
from smartgw.features.gateways.nats_plan import Layout, peer_of, server_name
from smartgw.features.gateways.records import Machine
from smartgw.machine.supervisor.nats.admin import NATS_ERRORS
from smartgw.machine.supervisor.nats.journal import Journal
from smartgw.machine.supervisor.nats.server import NatsServer, cluster_name, command
from smartgw.machine.supervisor.nats_config import render_nats_config
from smartgw_hosts.files import write_atomic

STAGE_TIMEOUT: Final = 30.0
"""Seconds after which a stage that makes no progress fails the move."""
_MIN_BYTES_PER_SECOND: Final = 500_000
_HELPER_SERVICE: Final = "nats-rescue"
_LOOPBACK: Final = "127.0.0.1"

type _Snapshots = Mapping[str, Mapping[str, Any]]


class MoveFailed(CommandError):
    """A move was abandoned, and the old store is still in use."""


class Move:
    """One attempt to move the buckets. Its methods raise MoveFailed, OSError or `NATS_ERRORS`."""

    def __init__(self, server: NatsServer, journal: Journal) -> None:
        self._server = server
        self._journal = journal

    async def grow(self, partner: Machine) -> None:
        """Move to a cluster with `partner`, which follows the layout that we advertise."""
        journal = self._journal
        generation = await asyncio.to_thread(journal.begin_move)
        # Unlike a reload, a restart guarantees that no write is still in flight.
        await self._server.stop()
        await self._server.run(
            replace(journal.layout, committed=False), journal.store(journal.layout)
        )
        snapshots = await self._snapshot()
        await self._restore(snapshots, Layout(generation=generation, partner=server_name(partner)))

    async def shrink(self) -> None:
        """Move to a standalone server. The other servers take no part, so they may be dead."""
        journal = self._journal
        generation = await asyncio.to_thread(journal.begin_move)
        await self._server.stop()
        copy = journal.scratch / "store"
        await asyncio.to_thread(shutil.copytree, journal.store(journal.layout), copy)
        # The new cluster name keeps the other servers away from the copy.
        isolated = replace(journal.layout, generation=generation, committed=False, partner="")
        async with self._helper(isolated) as helper:
            await self._server.run(isolated, copy, routes=[helper])
            await self._take_over()
            snapshots = await self._snapshot()
        await self._restore(snapshots, Layout(generation=generation))

    @contextlib.asynccontextmanager
    async def _helper(self, layout: Layout) -> AsyncIterator[Machine]:
        """Run a server without JetStream, because a server without a route holds no elections."""
        machine = self._server.machine
        with (
            socket.create_server((_LOOPBACK, 0)) as one,
            socket.create_server((_LOOPBACK, 0)) as two,
        ):
            ports = replace(
                machine.record.ports, nats=one.getsockname()[1], nats_routes=two.getsockname()[1]
            )
        helper = replace(
            machine.record, id=f"{machine.record.id}-rescue", address=_LOOPBACK, ports=ports
        )
        config = self._journal.scratch / "helper.conf"
        text = render_nats_config(
            replace(machine, record=helper),
            routes=[helper],
            store_dir=None,
            cluster_name=cluster_name(layout),
            fenced=True,
        )
        write_atomic(config, text)
        await machine.services.stop(_HELPER_SERVICE)  # in case an upgrade interrupted a move
        try:
            await machine.services.ensure(_HELPER_SERVICE, command(config))
            yield helper
        finally:
            await machine.services.stop(_HELPER_SERVICE)

    async def _take_over(self) -> None:
        """Make the local server the only member of its cluster."""
        system = await self._server.admin(system=True)
        own = peer_of(self._server.machine.record)

        async def lower_quorum() -> bool:
            # Once is enough, and each repetition would postpone the election.
            return bool(await system.call("META.RESCUE", quorum_needed=1))

        async def remove_others() -> bool:
            _, cluster = await system.cluster()
            if cluster is None:
                return False
            for peer in cluster.members - {own}:
                await system.call("SERVER.REMOVE", peer_id=peer)
            return cluster.members == {own}

        await _until("NATS to lower its quorum", lower_quorum)
        await _until("this server to lead the cluster", remove_others)

    async def _snapshot(self) -> _Snapshots:
        admin = await self._server.admin()
        snapshots = {}

        async def snapshot_all() -> bool:
            streams = await admin.streams()
            if not all(stream.group.leader or stream.replicas == 1 for stream in streams):
                return False
            for name in (stream.name for stream in streams):
                snapshots[name] = await admin.snapshot(name, self._journal.scratch / name)
                _verify(snapshots[name], (await admin.call(f"STREAM.INFO.{name}"))["state"])
            return True

        await _until("the buckets to open", snapshot_all)
        return snapshots

    async def _restore(self, snapshots: _Snapshots, layout: Layout) -> None:
        """Fill the store of `layout`, and switch to it if it is complete."""
        replicas = 2 if layout.clustered else 1
        await self._server.run(layout, self._journal.store(layout))
        admin = await self._server.admin()
        system = await self._server.admin(system=True)

        async def is_up() -> bool:
            await admin.streams()
            if not layout.clustered:
                return True
            _, cluster = await system.cluster()
            return cluster is not None and len(cluster.current) == replicas

        async def is_replicated() -> bool:
            streams = await admin.streams()
            if any(len(stream.group.current) != replicas for stream in streams):
                return False
            assert layout.partner is not None
            # "Current" describes the Raft log, which restored messages do not pass through.
            for server in (server_name(self._server.machine.record), layout.partner):
                stored = await system.stored_streams(server)
                for name, snapshot in snapshots.items():
                    if _difference(snapshot, stored.get(name, {})):
                        return False
            return True

        await _until(f"the NATS server {layout.partner or 'of this machine'} to connect", is_up)
        for name, snapshot in snapshots.items():
            await admin.restore(snapshot, self._journal.scratch / name, replicas)
        if layout.clustered:
            size = sum(snapshot["state"]["bytes"] for snapshot in snapshots.values())
            timeout = STAGE_TIMEOUT + size / _MIN_BYTES_PER_SECOND
            await _until(f"{layout.partner} to receive the buckets", is_replicated, timeout)
        for name, snapshot in snapshots.items():
            _verify(snapshot, (await admin.call(f"STREAM.INFO.{name}"))["state"])
        await asyncio.to_thread(self._journal.switch, replace(layout, committed=True))


def _verify(snapshot: Mapping[str, Any], state: Mapping[str, Any]) -> None:
    """Raise MoveFailed unless a stream's state matches its snapshot."""
    if difference := _difference(snapshot, state):
        raise MoveFailed(difference)


def _difference(snapshot: Mapping[str, Any], state: Mapping[str, Any]) -> str:
    """Describe how a stream's state differs from its snapshot, or return "" if they match."""
    config = snapshot["config"]
    # Messages may have expired in the meantime if the stream has a maximum age.
    for counter in ("last_seq",) if config["max_age"] else ("last_seq", "messages"):
        found, expected = state.get(counter), snapshot["state"][counter]
        if found != expected:
            return f"{config['name']} has {counter} {found} instead of {expected}"
    return ""


async def _until(
    description: str, condition: Callable[[], Awaitable[bool]], timeout: float | None = None
) -> None:
    deadline = time.monotonic() + (timeout or STAGE_TIMEOUT)
    reason = ""
    while time.monotonic() < deadline:
        try:
            if await condition():
                return
        except NATS_ERRORS as error:
            reason = f" ({error})"
        await asyncio.sleep(0.1)
    raise MoveFailed(f"timed out waiting for {description}{reason}")
