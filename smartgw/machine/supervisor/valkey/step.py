"""The step that runs the machine's Valkey, and connects its gateway to the cluster's primary."""

__lazy_modules__ = ()  # the relay's thread must not wait for the disk

import asyncio
import importlib
import logging
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from smartgw.base.os.loop_thread import LoopThread
from smartgw.base.os.programs import find_valkey
from smartgw.features.gateways.records import Machine
from smartgw.machine.supervisor.services import VALKEY
from smartgw.machine.supervisor.steps import LocalMachine
from smartgw.machine.supervisor.valkey.budgets import copy_budgets
from smartgw.machine.supervisor.valkey.election import Election, Server
from smartgw.machine.supervisor.valkey.links import Links
from smartgw.proxy.limits.redis_connection import RedisConnection, StoreError
from smartgw_hosts.tasks import Tasks, cancel_and_wait
from smartgw_hosts.ticks import until_tick

PROBE_SECONDS: Final = 1.0
"""The interval between probes."""
COPY_SECONDS: Final = 5.0
"""The interval at which daily budgets are saved to disk and copied from the primary."""
UNRESPONSIVE_SECONDS: Final = 8.0
"""How long the local server may leave probes unanswered before the step fails."""
_PROBE_TIMEOUT: Final = 1.0
_INFO_NUMBER: Final = re.compile(rb"^(\w+):(\d{1,20})\r$", re.MULTILINE)
_COPY_PAUSE_FACTOR: Final = 20
"""With very many keys, the pause between copies grows to this multiple of a copy's duration."""

_log = logging.getLogger(__name__)
MEMORY_MIB = 256
"""Enough for a million concurrent callers. When full, Valkey rejects writes instead of evicting an
active window, and workers fall back to local counters.
"""
_ACCESS_RULES = ("on", "nopass", "~*", "&*", "+@all", "-@admin", "-migrate", "+client|kill")
"""Other machines reach the server through a relay. With CONFIG or REPLICAOF, a machine could open
a port or a replication link that outlasts its removal.
"""


def valkey_command(program: str, socket: Path, folder: Path, *, save_seconds: int) -> list[str]:
    """Return the command for a server that listens only on a Unix socket.

    The server saves changed counters to `folder` every `save_seconds`.
    """
    options = {
        "port": "0",
        "unixsocket": str(socket),
        "unixsocketperm": "700",
        "dir": str(folder),
        "loglevel": "warning",
        "hz": "2",  # background tasks per second; the default of 10 is most of the idle cost
        "save": f"{save_seconds} 1",
        "stop-writes-on-bgsave-error": "no",  # a full disk must not stop the counting
        "shutdown-on-sigterm": "force",  # nor delay a restart
        "appendonly": "no",
        "maxmemory": f"{MEMORY_MIB}mb",
        "maxmemory-policy": "noeviction",
    }
    words = [word for name, value in options.items() for word in (f"--{name}", value)]
    return [program, *words, "--user", "default", *_ACCESS_RULES]


def _start_time(info: object) -> int | None:
    """Return when a server started, given its reply to INFO, or None if that does not say."""
    found = _INFO_NUMBER.findall(info) if isinstance(info, bytes) else ()
    match dict(found):
        # Both fields come from one reading of the clock, so all machines get the same result.
        case {b"server_time_usec": now, b"uptime_in_seconds": uptime}:
            return int(now) // 1_000_000 - int(uptime)
    return None


class ValkeyStep:
    """Its progress is the ID of the machine whose Valkey the local gateway uses."""

    name = VALKEY

    def __init__(self) -> None:
        self._program: str | None = None
        self._follower: PrimaryFollower | None = None
        self._logged_primary: str | None = None

    async def reconcile(self, machine: LocalMachine) -> str | None:
        directory = machine.directory
        self._program = self._program or find_valkey()
        folder = directory.data / "valkey"
        folder.mkdir(mode=0o700, exist_ok=True)
        command = valkey_command(
            self._program, directory.valkey_socket, folder, save_seconds=round(COPY_SECONDS)
        )
        await machine.services.ensure(self.name, command)
        own = replace(machine.record, address=machine.bind_address)
        if self._follower is None:
            self._follower = PrimaryFollower(Links(directory, own.id), own.id, machine.keep_awake)
        machines = [
            own if other.id == own.id else other
            for other in machine.membership.machines_in(own.cluster)
            if other.state != "removed" or other.id == own.id
        ]
        if len(machines) > 1:
            # Only a failover needs this large package, and the relay's thread must not load it.
            importlib.import_module("smartgw.proxy.limits.redis_client")
        await self._follower.update(machines)
        if self._follower.local_silence > UNRESPONSIVE_SECONDS:
            raise TimeoutError(
                "valkey-server is not responding. If its log says that it cannot load "
                "data/valkey/dump.rdb, delete that file, which may reset the budgets"
            )
        primary = self._follower.primary_id
        if primary != self._logged_primary:
            self._logged_primary = primary
            _log.info("rate limits and budgets are counted in the Valkey of %s", primary)
        return primary

    async def close(self) -> None:
        if self._follower is not None:
            await self._follower.close()


class PrimaryFollower:
    """Probes the cluster's servers, routes the gateway to the primary and copies its budgets.

    It has its own thread, because calls with a budget pass through its relay, and the supervisor's
    other steps block while the disk stalls. So can a log line, which is why `ValkeyStep` logs.

    Attributes:
        primary_id: The machine to which the gateway was last routed.
        local_silence: For how many seconds the local server had not answered, at the last probe.
    """

    def __init__(self, links: Links, machine_id: str, keep_awake: Callable[[], None]) -> None:
        self.primary_id: str | None = None
        self.local_silence = 0.0
        self._local_reply_at = time.monotonic()
        self._links = links
        self._keep_awake = keep_awake
        self._machine_id = machine_id
        self._machines: Sequence[Machine] = ()
        self._election = Election()
        self._routed_to: Server | None = None
        self._probe_connections: dict[str, RedisConnection] = {}
        self._probing: asyncio.Task[None] | None = None
        self._copying = Tasks()
        self._thread = LoopThread("valkey")

    async def update(self, machines: Sequence[Machine]) -> None:
        """Set the trusted machines of the cluster. Raises OSError."""
        await self._thread.run(self._update(machines))

    async def close(self) -> None:
        await self._thread.run(self._close())
        await self._thread.close()

    # ---- in the thread ----

    async def _update(self, machines: Sequence[Machine]) -> None:
        self._machines = machines
        if (previous := self._probing) is None or previous.done():
            # Started first, so that the gateway has a server even if the port is taken.
            self._probing = asyncio.create_task(self._follow(), name="valkey election")  # noqa: TID251 - the next round reads the result
            if previous is not None:
                previous.result()  # raises the error that ended it
        await self._links.update(machines)

    async def _close(self) -> None:
        await cancel_and_wait(self._probing)
        await self._copying.stop()
        for connection in self._probe_connections.values():
            connection.close()
        await self._links.close()

    async def _follow(self) -> None:
        while True:
            ids = [machine.id for machine in self._machines]
            for machine_id in self._probe_connections.keys() - ids:
                self._probe_connections.pop(machine_id).close()
            probes = dict(zip(ids, await asyncio.gather(*map(self._probe, ids)), strict=True))
            now = time.monotonic()
            if probes.get(self._machine_id) is not None:
                self._local_reply_at = now
            self.local_silence = now - self._local_reply_at
            if None in probes.values():
                self._keep_awake()  # this is often the first sign that a machine has failed
            self._election.update(self._machines, probes)
            primary = self._election.primary
            if primary is not None and primary != self._routed_to:
                await self._switch_to(primary)
            # The gateway is waiting for the first server to start.
            interval = PROBE_SECONDS / 10 if primary is None else PROBE_SECONDS
            # Between the main thread's ticks, so that the two do not compete for the GIL.
            await asyncio.sleep(until_tick(interval, time.monotonic() + interval / 2))

    async def _probe(self, machine_id: str) -> int | None:
        """Return when a machine's server started, or None if it does not respond."""
        connection = self._probe_connections.get(machine_id)
        try:
            async with asyncio.timeout(_PROBE_TIMEOUT):
                if connection is None or connection.lost is not None:
                    connection = await self._links.connect(machine_id)
                    self._probe_connections[machine_id] = connection
                return _start_time(await connection.call("INFO", "server"))
        except OSError, StoreError:
            if connection is not None:
                connection.close()
            return None

    async def _switch_to(self, primary: Server) -> None:
        # A switch that fails halfway must be followed by another, even to the previous server.
        self._routed_to = None
        await self._copying.stop()
        await self._links.route_to(primary.machine_id)
        self._routed_to = primary
        self.primary_id = primary.machine_id
        self._keep_awake()
        if primary.machine_id != self._machine_id:
            self._copying.once(self._copy_budgets(primary.machine_id), name="valkey budgets")

    async def _copy_budgets(self, primary_id: str) -> None:
        """Give a new primary the counts that it lacks, and then keep a copy of its counts."""
        is_merged = False
        while True:
            start = time.monotonic()
            try:
                async with (
                    self._links.client(self._machine_id) as own,
                    self._links.client(primary_id) as primary,
                ):
                    if not is_merged:
                        await copy_budgets(own, primary, keep_higher=True)
                        is_merged = True
                    # Overwrite the copy, because refunds lower a count.
                    await copy_budgets(primary, own, keep_higher=False)
            except (TimeoutError, StoreError) as error:
                _log.debug("cannot copy the daily budgets from %s: %s", primary_id, error)
                await asyncio.sleep(PROBE_SECONDS)
            else:
                elapsed = time.monotonic() - start
                await asyncio.sleep(max(COPY_SECONDS, _COPY_PAUSE_FACTOR * elapsed))
