"""One slot of the worker pool: its process and its channel.

When a worker dies, the slot starts another one and keeps the counters.
"""

import asyncio
import contextlib
import logging
import os
import secrets
import socket
import sys
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from smartgw.base.os import memory
from smartgw.base.os.listeners import ListeningSocket
from smartgw.base.settings.load import Settings
from smartgw.base.telemetry.counters import Counters, add, exported
from smartgw.base.telemetry.traffic_counts import TrafficCounts
from smartgw.features.metering.data.response_keys import worker_environment
from smartgw.features.probes.data.nonce import ProbedGateway
from smartgw.features.tunnels.service import HostTunnels
from smartgw.proxy.explain import Question
from smartgw.proxy.worker.channel import Channel
from smartgw.proxy.worker.data_plane import Endpoints
from smartgw.proxy.worker.drain import DrainStep
from smartgw.proxy.worker.messages import (
    Message,
    apps_messages,
    hosts_messages,
    keys_messages,
    registered_messages,
)
from smartgw.routing.canary import Trial
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.routing.table import HostUpdate
from smartgw.routing.tunnels import AskedOpening, TunnelPlace
from smartgw.state.desired import Desired
from smartgw_hosts.tunnel.opening import PLACE_BYTES

if TYPE_CHECKING:
    from smartgw.proxy.auth.token_cache import IssuerSource
    from smartgw_certs.pending import PendingOrder

_log = logging.getLogger(__name__)


UpdateKind = Literal[
    "hosts", "registered", "certificates", "apps", "clusters", "keys", "trials", "probes", "confirm"
]
FIRST_SECONDS = 0.25
MOST_SECONDS = 10.0
CALM_SECONDS = 10.0
"""A worker that ran for this long did not die of its start."""
SILENT_TICKS = 10
STARTING_TICKS = 30
"""A worker that starts says nothing for as long as an interpreter takes on a busy machine."""


class Restarts:
    """Delays the restarts of a worker that keeps dying.

    Attributes:
        count: number of workers of this slot that died.
    """

    __slots__ = ("_delay", "count")

    def __init__(self) -> None:
        self.count = 0
        self._delay = 0.0

    def died(self, lived: float) -> float:
        """Return the delay in seconds. It is 0 after a worker that lived long."""
        self.count += 1
        if lived >= CALM_SECONDS:
            self._delay = 0.0
        delay = self._delay
        self._delay = min(MOST_SECONDS, max(FIRST_SECONDS, delay * 2))
        return delay


class Silence:
    """Counts the ticks of this process since the last message of a worker.

    It does not measure time: while this process was suspended, it could not receive messages
    (contract 1.7).
    """

    __slots__ = ("_most", "_ticks")

    def __init__(self) -> None:
        self.begin()

    def begin(self) -> None:
        """Restart the count for a new worker."""
        self._ticks = 0
        self._most = STARTING_TICKS

    def heard(self) -> None:
        """Restart the count after a message."""
        self._ticks = 0
        self._most = SILENT_TICKS

    def tick(self) -> bool:
        """Count a tick. Return whether the worker counts as stuck."""
        self._ticks += 1
        return self._ticks > self._most


async def _send_all(channel: Channel, messages: Iterable[Message]) -> None:
    for message in messages:
        channel.send(message)
        # Others have their turn, though the worker is quick to take it.
        await asyncio.sleep(0)
        await channel.room()


def _doing(pid: int | None) -> str:
    """Return the kernel's view of a process: its state, and what it waits for."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
        return f", state {state} in {Path(f'/proc/{pid}/wchan').read_text()}"
    except (OSError, IndexError):
        return ""


class WorkerConfig:
    """The configuration that all workers get when they start."""

    def __init__(
        self,
        settings: Settings,
        listeners: tuple[ListeningSocket, ...],
        own: Endpoints,
        api: str | None,
        as_json: bool,
        on_suspect: Callable[[str], None],
        on_stale: Callable[[], None],
        tunnels: HostTunnels,
        issuers: "IssuerSource",
    ) -> None:
        self.settings = settings
        self.listeners = listeners
        self.api = api
        self.as_json = as_json
        self.on_suspect = on_suspect
        self.on_stale = on_stale
        self.tunnels = tunnels
        self.issuers = issuers
        self.stale = False
        self.places: Sequence[TunnelPlace] = ()
        self.hosts: dict[str, HostUpdate] = {}
        self.desired: Desired | None = None
        self.probed: ProbedGateway | None = None
        self.trials: Sequence[Trial] = ()
        self.records: Path | None = None
        self.orders: dict[str, PendingOrder] = {}
        self.apps: frozenset[str] = frozenset()
        self.complete = False
        self.view = ClusterView(Mode.NONE, settings.cluster)
        self.retiring = False
        self.accepting = False
        self.stopped = False
        self._own = own

    def message(self) -> Message:
        """Return the settings as a message. Each process gets an equal part of the memory limit."""
        values = self.settings.model_dump(mode="json")
        mib = self.settings.limits.memory_mib
        limit = memory.limit() if mib is None else mib << 20
        if limit is not None:
            part = limit // (self.settings.processes.workers + 1)
            values["limits"]["memory_mib"] = max(1, part >> 20)
        return {
            "type": "settings",
            "settings": values,
            "own": self._own,
            "api": self.api,
            "places": self.places,
        }

    def order(self, step: DrainStep) -> None:
        """Remember a step of a drain for workers that start later."""
        if step is DrainStep.RETIRE:
            self.retiring = True
        elif step is DrainStep.STOP:
            self.accepting = False
            self.stopped = True
        elif step is DrainStep.RESUME:
            self.retiring = False
            self.accepting = True
            self.stopped = False


class WorkerSlot:
    """A slot. `counters` belong to the present worker, `counted` to all that died.

    `traffic` has the counts since they were last taken. `place_id` names the worker to hosts.
    """

    def __init__(self, number: int, setup: WorkerConfig) -> None:
        self.number = number
        self.place_id = ""
        self.serving = asyncio.Event()
        self.restarts = Restarts()
        self.counters: Mapping[str, Any] | None = None
        self.counted: Mapping[str, Any] = exported(Counters())
        self.traffic = TrafficCounts()
        self.memory = 0
        self.filling = False
        self._cpu = [0.0, 0.0]
        self._log_lines = ([0, 0], [0, 0])
        self._setup = setup
        self._process: asyncio.subprocess.Process | None = None
        self._channel: Channel | None = None
        self._silence = Silence()
        self._due: dict[UpdateKind, dict[str, None]] = {}
        self._linked: list[Collection[str]] = []
        self.loaded = False
        self.registered_told = True
        self.certificate_changes = self._certified = 0
        self.state_changes = self._confirmed = 0
        self._told: frozenset[str] = frozenset()
        self._told_all = self._resume_due = False
        self._wake = asyncio.Event()
        self._asked: asyncio.Future[None] | None = None
        self._asked_about = 0
        self._explaining: dict[int, asyncio.Future[dict[str, Any] | None]] = {}
        self._life: asyncio.Task[None] | None = None
        self._judging: set[asyncio.Task[None]] = set()
        self._stopping = False

    @property
    def pid(self) -> int | None:
        """The id of the worker's process, None between two workers."""
        return None if self._process is None else self._process.pid

    @property
    def cpu(self) -> float:
        """CPU seconds of all workers of this slot."""
        return sum(self._cpu)

    @property
    def connections(self) -> int:
        """The number of open client connections, as last reported."""
        return 0 if self.counters is None else int(self.counters["connections"])

    @property
    def log(self) -> tuple[int, int]:
        """The number of written and of dropped log lines of all workers of this slot."""
        now, before = self._log_lines
        return now[0] + before[0], now[1] + before[1]

    def start(self) -> None:
        """Start to keep a worker running. Further calls do nothing."""
        if self._life is not None and not self._life.done():
            return
        self._life = asyncio.create_task(self._live(), name=f"worker {self.number}")

    async def stop(self, timeout: float) -> None:
        """Stop the worker. Kill it after `timeout` seconds."""
        self._stopping = True
        self.send({"type": "stop"})
        if self._life is None:
            return
        if self._process is None:
            self._life.cancel()
        _, late = await asyncio.wait([self._life], timeout=timeout)
        if late:
            self._kill()
            await asyncio.wait([self._life])

    # ---- what it is told ----

    def changed(
        self, kind: UpdateKind, names: Iterable[str] = (), linked: Sequence[Collection[str]] = ()
    ) -> None:
        """Queue an update, for some kinds of these names only. Repeated changes are sent once."""
        if self._channel is not None:
            self._due.setdefault(kind, {}).update(dict.fromkeys(names))
            self._linked += linked
            self.registered_told = self.registered_told and kind != "registered"
            self.certificate_changes += kind == "certificates"
            self.state_changes += kind == "confirm"
            self._wake.set()

    def confirmed(self, change: int) -> bool:
        """Whether the worker has all that was sent before this "confirm", or there is no worker."""
        return self._confirmed >= change or self._channel is None

    def certified(self, change: int) -> bool:
        """Whether the worker has the orders of this change, or accepts no clients yet."""
        return self._certified >= change or not self.serving.is_set()

    def order(self, step: DrainStep) -> None:
        """Send a step of a drain. The worker accepts again only after all updates."""
        self._resume_due = step is DrainStep.RESUME and not self._told_all
        if not self._resume_due:
            self.send({"type": "order", "step": step})

    def send(self, message: Message) -> None:
        """Send a message to the worker, if there is one."""
        if self._channel is not None:
            self._channel.send(message)

    def ask(self) -> "asyncio.Future[None]":
        """Ask for the worker's counters. The future ends with the answer or with the worker."""
        if self._asked is None:
            self._asked = asyncio.get_running_loop().create_future()
            self.send({"type": "stats"})
        return asyncio.shield(self._asked)

    def explain(self, question: Question) -> "asyncio.Future[dict[str, Any] | None]":
        """Ask the worker to explain a request. The result is None if the worker ends first."""
        answer: asyncio.Future[dict[str, Any] | None] = asyncio.get_running_loop().create_future()
        self._asked_about += 1
        self._explaining[self._asked_about] = answer
        self.send({"type": "explain", "number": self._asked_about, "question": question})
        return answer

    def tick(self) -> None:
        """Kill the worker if it has been silent for too long. Called once a second."""
        if self._channel is not None and self._silence.tick():
            doing = _doing(self.pid)
            _log.error(
                "worker %d (pid %s%s) says nothing: it is ended", self.number, self.pid, doing
            )
            self._kill()

    # ---- its life ----

    async def _live(self) -> None:
        loop = asyncio.get_running_loop()
        while not (self._stopping or self._setup.stopped):
            born = loop.time()
            fault: Exception | None = None
            try:
                ended = await self._one_life()
            except OSError as error:
                ended = f"could not be started: {error}"
            except Exception as error:  # an error of ours must not leave the place empty
                ended, fault = f"was given up: {type(error).__name__}", error
            self._bury()
            if self._stopping:
                return
            if self._setup.stopped:
                _log.info("worker %d %s; none follows while there is a drain", self.number, ended)
                return
            delay = self.restarts.died(loop.time() - born)
            _log.error(
                "worker %d %s; replaced in %.2f s", self.number, ended, delay, exc_info=fault
            )
            await asyncio.sleep(delay)

    async def _one_life(self) -> str:
        ours, theirs = socket.socketpair()
        fds = [
            (f"--{listener.name}", listener.socket.fileno()) for listener in self._setup.listeners
        ]
        try:
            with theirs:
                self._process = await asyncio.create_subprocess_exec(
                    sys.executable,
                    "-Pm",
                    "smartgw",
                    "worker",
                    "--channel",
                    str(theirs.fileno()),
                    "--parent",
                    str(os.getpid()),
                    *(word for option, fd in fds for word in (option, str(fd))),
                    *(("--json",) if self._setup.as_json else ()),
                    stdin=asyncio.subprocess.DEVNULL,
                    env=worker_environment(),
                    pass_fds=(theirs.fileno(), *(fd for _, fd in fds)),
                )
        except BaseException:
            ours.close()
            raise
        self._silence.begin()
        try:
            channel = await Channel.open(ours, self._heard, self._closed)
            try:
                await self._accompany(channel)
            finally:
                channel.close()
        finally:
            self._kill()
            code = await self._process.wait()
        how = f"was ended by signal {-code}" if code < 0 else f"ended with {code}"
        return f"(pid {self.pid}) {how}"

    async def _accompany(self, channel: Channel) -> None:
        """Send all updates until the worker ends. Raise the exceptions of this."""
        assert self._process is not None
        # The settings first, before anything else can be sent.
        self.place_id = secrets.token_hex(PLACE_BYTES)
        channel.send({**self._setup.message(), "place": self.place_id})
        if self._setup.stale:
            channel.send({"type": "access", "stale": True})
        if self._setup.retiring:
            channel.send({"type": "order", "step": DrainStep.RETIRE})
        self._channel = channel
        if self._stopping or self._setup.stopped:  # meanwhile: there is nothing it could carry
            channel.send({"type": "stop"})
        feeding = asyncio.create_task(self._feed(channel))
        ending = asyncio.create_task(self._process.wait())
        try:
            await asyncio.wait((feeding, ending), return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in (feeding, ending):
                task.cancel()
            told, _ = await asyncio.gather(feeding, ending, return_exceptions=True)
        # That nothing can be sent any more is no fault of ours: the worker ends, or is ended.
        if isinstance(told, Exception) and not isinstance(told, OSError):
            raise told

    async def _feed(self, channel: Channel) -> None:
        """Send the whole state, let the worker accept clients, then send each change."""
        setup = self._setup
        self._due = {
            "certificates": dict.fromkeys(setup.orders),
            "clusters": {},
            "probes": {},
            "hosts": dict.fromkeys(setup.hosts),
            "apps": {},
        }
        if setup.desired is not None:
            whole = setup.desired.whole()
            self._due["registered"] = dict.fromkeys(whole.apps)
            self._due["keys"] = dict.fromkeys(whole.keys)
        if setup.trials:
            self._due["trials"] = {}
        self._told = frozenset()
        self._linked = []
        self.loaded = False
        await self._tell(channel)
        channel.send({"type": "accept" if self._setup.accepting else "started"})
        self._told_all = True
        if self._resume_due:
            self.order(DrainStep.RESUME)
        while True:
            await self._wake.wait()
            self._wake.clear()
            await self._tell(channel)

    async def _tell(self, channel: Channel) -> None:
        setup = self._setup
        while self._due:
            due, self._due = self._due, {}
            linked, self._linked = self._linked, []
            # A later state may have other parts of a change than the names that are due (16.2).
            change, asked, desired = self.certificate_changes, self.state_changes, setup.desired
            if "certificates" in due and setup.records is not None:
                orders = {key: setup.orders.get(key) for key in due["certificates"]}
                channel.send({"type": "certificates", "records": setup.records, "changes": orders})
            if self._certified < change:
                channel.send({"type": "certified", "change": change})
            if "clusters" in due:
                await _send_all(channel, [{"type": "clusters", "view": setup.view}])
            await _send_all(channel, hosts_messages(due.get("hosts", ()), setup.hosts))
            if "keys" in due and desired is not None:
                # Before the apps that ask for them.
                await _send_all(channel, keys_messages(due["keys"], desired))
            if "registered" in due and desired is not None:
                await _send_all(channel, registered_messages(due["registered"], desired, linked))
                self.loaded = True
                self.registered_told = "registered" not in self._due
            if "probes" in due and setup.probed is not None:
                channel.send({"type": "probes", "gateway": setup.probed})
            if "trials" in due:
                await _send_all(channel, [{"type": "trials", "trials": setup.trials}])
            if "apps" in due:
                apps, complete = setup.apps, setup.complete
                await _send_all(channel, apps_messages(apps, self._told, complete))
                self._told = apps
            if self._confirmed < asked:
                channel.send({"type": "confirm", "change": asked})

    def _heard(self, message: Message) -> None:
        self._silence.heard()
        match message["type"]:
            case "started":
                self.serving.set()
            case "certified":
                self._certified = message["change"]
            case "confirm":
                self._confirmed = message["change"]
            case "explained":
                self._explained(message["number"], message["answer"])
            case "suspect":
                self._setup.on_suspect(str(message["host"]))
            case "stale":
                self._setup.on_stale()
            case "opening":
                self._answer(self._judge(message["asked"]))
            case "issuer":
                self._answer(self._tell_issuer(message))
            case "measured":
                self._setup.tunnels.measured(self.place_id, message["round_trips"])
            case "tunnel_ended":
                self._setup.tunnels.ended(message["ended"])
            case "counters":
                self.counters = message["counters"]
                self._log_lines[0][:] = message["log"]
                traffic = message["traffic"]
                self.traffic.add(traffic)
                self.traffic.wrong += traffic.wrong
                self.memory = message["memory"]
                self.filling = message["filling"]
                self._cpu[0] = message["cpu"]
                self._answered()

    async def _judge(self, asked: AskedOpening) -> None:
        answer = await self._setup.tunnels.judge(asked)
        if asked.place_id == self.place_id:
            self.send({"type": "judged", "number": asked.number, "answer": answer})
        else:
            # The worker has died meanwhile, and has no tunnel.
            self._setup.tunnels.left(asked.place_id)

    def _answer(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._judging.add(task)
        task.add_done_callback(self._judging.discard)

    async def _tell_issuer(self, asked: Message) -> None:
        answer = await self._setup.issuers.issuer_keys(asked["issuer"], asked["kid"])
        self.send({"type": "issuer_keys", "number": asked["number"], "answer": answer})

    def _explained(self, number: int, answer: dict[str, Any] | None) -> None:
        future = self._explaining.pop(number, None)
        if future is not None and not future.done():
            future.set_result(answer)

    def _closed(self) -> None:
        # It can neither be told anything any more nor say anything.
        if not self._stopping:
            self._kill()

    def _kill(self) -> None:
        if self._process is not None and self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                self._process.kill()

    def _bury(self) -> None:
        """Add the counters of a dead worker to those of the slot."""
        self.serving.clear()
        self._process = self._channel = None
        self._setup.tunnels.left(self.place_id)
        self.place_id = ""
        self._told_all = self._resume_due = False
        if self.counters is not None:
            total = Counters()
            add(total, self.counted)
            add(total, self.counters, ended=True)
            self.counted = exported(total)
            self.counters = None
        now, before = self._log_lines
        before[0], before[1] = before[0] + now[0], before[1] + now[1]
        now[:] = [0, 0]
        self._cpu = [0.0, sum(self._cpu)]
        self.memory = 0
        self._answered()
        for number in list(self._explaining):
            self._explained(number, None)

    def _answered(self) -> None:
        if self._asked is not None and not self._asked.done():
            self._asked.set_result(None)
        self._asked = None
