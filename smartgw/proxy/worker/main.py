"""A worker process, which carries traffic (11.1).

It follows the messages of the control process, and ends with it.
"""

import asyncio
import contextlib
import logging
import resource
import signal
import socket
from collections.abc import Mapping, Sequence

from smartgw.base.os import memory
from smartgw.base.os.listeners import ListeningSocket, address_of
from smartgw.base.readiness import FILL_SECONDS
from smartgw.base.settings.load import Settings
from smartgw.base.telemetry.counters import exported
from smartgw.proxy.worker.channel import Channel
from smartgw.proxy.worker.data_plane import POLL_SECONDS, LocalDataPlane
from smartgw.proxy.worker.messages import Message, parted
from smartgw.routing.tunnels import AdmittedTunnel, AskedOpening, EndedTunnel, RefusedTunnel

REPORT_SECONDS = 1.0
PAUSE_SECONDS = 0.001
"""Between two parts of a change of registered apps, for requests."""

_log = logging.getLogger(__name__)


def inherited(name: str, fd: int) -> ListeningSocket:
    """Return an inherited listening socket."""
    sock = socket.socket(fileno=fd)
    sock.setblocking(False)
    sock.set_inheritable(False)  # plugin processes must not keep the address in use
    return ListeningSocket(name, address_of(sock), sock)


class Worker:
    """Runs until the channel closes or a message stops it."""

    def __init__(self, listeners: Sequence[ListeningSocket]) -> None:
        self._listeners = listeners
        self._channel: Channel | None = None
        self._data_plane: LocalDataPlane | None = None
        self._apps: set[str] = set()
        # Bounded by what one read of the channel brings: it is not read while any wait.
        self._messages: asyncio.Queue[Message | None] = asyncio.Queue()
        self._timer: asyncio.TimerHandle | None = None
        self._judged: dict[int, asyncio.Future[AdmittedTunnel | RefusedTunnel]] = {}
        self._asked: dict[int, asyncio.Future[tuple[bytes | None, bool]]] = {}
        self._questions = 0
        self._told_filling = False
        self._accepting: asyncio.Task[None] | None = None
        self._deferred: dict[str, Message] = {}
        self._deferring: asyncio.Task[None] | None = None

    async def run(self, end: socket.socket) -> None:
        """Carry traffic. `end` is the worker's end of the channel."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            # These go to the control process; a terminal or a service sends them to all.
            loop.add_signal_handler(number, lambda: None)
        self._channel = await Channel.open(
            end, self._heard, lambda: self._messages.put_nowait(None)
        )
        try:
            # One after the other: no message overtakes another that waits.
            while (message := await self._messages.get()) is not None:
                if message["type"] == "stop":
                    break
                await self._obey(message)
                if self._data_plane and self._data_plane.filling and not self._told_filling:
                    self._report()
                if self._messages.empty():
                    self._channel.behind(False)
        finally:
            for work in (self._timer, self._accepting, self._deferring):
                if work is not None:
                    work.cancel()
            if self._data_plane is not None:
                await self._data_plane.stop()
                self._report()  # the last, with what the end itself counted
            self._channel.close()
            # The channel leaves with the next turn of the loop.
            await asyncio.sleep(0.05)

    def _heard(self, message: Message) -> None:
        if message["type"] == "judged":
            judged = self._judged.pop(message["number"])
            if not judged.done():  # it is cancelled when this worker ends
                judged.set_result(message["answer"])
            return
        if message["type"] == "issuer_keys":
            asked = self._asked.pop(message["number"], None)
            if asked is not None and not asked.done():
                asked.set_result(message["answer"])
            return
        self._messages.put_nowait(message)
        if self._channel is not None:  # it is, but for the very first
            self._channel.behind(True)

    async def _obey(self, message: Message) -> None:
        kind = message["type"]
        if kind == "settings":
            self._settings(message)
            return
        data_plane = self._data_plane
        assert data_plane is not None, "settings come first"
        match kind:
            case "hosts":
                data_plane.apply(*parted(message["changes"]))
                # Traffic has its turn before the next.
                await asyncio.sleep(0)
            case "registered":
                data_plane.changes.stage(message["changes"])
                # Before the first are in force, there is no traffic that could be held up.
                await asyncio.sleep(PAUSE_SECONDS if data_plane.loaded else 0)
            case "keys":
                data_plane.take_keys(message["changes"])
                await asyncio.sleep(0)
            case "trials":
                self._defer(data_plane, message)
            case "probes":
                data_plane.answer_probes(message["gateway"])
            case "access":
                data_plane.doubt_access(message["stale"])
            case "publish":
                data_plane.changes.submit(message["linked"])
            case "apps":
                for app, declared in message["changes"].items():
                    (self._apps.add if declared else self._apps.discard)(app)
            case "complete":
                data_plane.declare(frozenset(self._apps), message["complete"])
            case "certificates":
                data_plane.certify(message["records"], message["changes"])
            case "certified":
                self._send(message)
            case "confirm":
                if self._deferring is None and data_plane.changes.idle:
                    self._send(message)
                else:
                    self._defer(data_plane, message)
            case "clusters":
                data_plane.follow_clusters(message["view"])
            case "accept":
                await self._finish_deferred()
                self._accepting = asyncio.create_task(self._accept(data_plane), name="accept")
            case "started":
                await self._finish_deferred()
                self._send({"type": "started"})
            case "order":
                if self._accepting is not None:
                    await self._accepting
                await data_plane.order(message["step"])
            case "expect_tunnels":
                data_plane.expect_tunnels()
            case "places":
                data_plane.tell_places(message["places"])
            case "explain":
                answer = await data_plane.explain(message["question"])
                self._send({"type": "explained", "number": message["number"], "answer": answer})
            case "stats":
                self._report()

    def _defer(self, data_plane: LocalDataPlane, message: Message) -> None:
        """Handle a message that waits for rules to compile, without holding up later messages.

        Those may be suspensions or revoked keys. A message replaces a waiting one of its type.
        """
        self._deferred[message["type"]] = message
        if self._deferring is None:
            self._deferring = asyncio.create_task(self._run_deferred(data_plane), name="deferred")

    async def _run_deferred(self, data_plane: LocalDataPlane) -> None:
        try:
            while self._deferred:
                messages, self._deferred = self._deferred, {}
                if not data_plane.changes.idle:
                    await data_plane.in_force()
                if "trials" in messages:
                    await data_plane.follow_trials(messages["trials"]["trials"])
                if "confirm" in messages:
                    self._send(messages["confirm"])
        except Exception:  # it ends, so that another worker takes its place
            _log.exception("the worker cannot apply a rollout")
            self._messages.put_nowait(None)
        finally:
            self._deferring = None

    async def _finish_deferred(self) -> None:
        """Wait for the rollouts that a new worker needs before it serves."""
        if self._deferring is not None:
            await self._deferring

    async def _accept(self, data_plane: LocalDataPlane) -> None:
        """Accept clients when the table has filled. Other workers serve, and changes go on."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FILL_SECONDS):
                while data_plane.filling:  # noqa: ASYNC110
                    await asyncio.sleep(POLL_SECONDS)
        try:
            await data_plane.accept()
        except Exception:  # it ends, so that another worker takes its place
            _log.exception("the worker cannot accept clients")
            self._messages.put_nowait(None)
        else:
            self._send({"type": "started"})

    def _settings(self, message: Message) -> None:
        settings = Settings.model_validate(message["settings"])
        logging.getLogger().setLevel(settings.log.level.upper())
        if self._data_plane is not None:
            self._data_plane.reload(settings, message["api"])
            return
        self._data_plane = LocalDataPlane(
            settings,
            self._listeners,
            own=message["own"],
            api=message["api"],
            on_suspect=lambda host_id: self._send({"type": "suspect", "host": host_id}),
            on_stale=lambda: self._send({"type": "stale"}),
            place_id=message["place"],
            control=self,
            issuers=self,
        )
        self._data_plane.tell_places(message["places"])
        self._data_plane.start()
        self._report_on()

    async def judge(self, asked: AskedOpening) -> AdmittedTunnel | RefusedTunnel:
        """Ask the control process about an opening."""
        answer: asyncio.Future[AdmittedTunnel | RefusedTunnel] = (
            asyncio.get_running_loop().create_future()
        )
        self._judged[asked.number] = answer
        self._send({"type": "opening", "asked": asked})
        return await answer

    async def issuer_keys(self, issuer: str, kid: str | None) -> tuple[bytes | None, bool]:
        """Ask the control process for the keys of an issuer."""
        answer: asyncio.Future[tuple[bytes | None, bool]] = (
            asyncio.get_running_loop().create_future()
        )
        self._questions += 1
        self._asked[self._questions] = answer
        self._send({"type": "issuer", "number": self._questions, "issuer": issuer, "kid": kid})
        return await answer

    def ended(self, ended: EndedTunnel) -> None:
        """Tell the control process of the end of a tunnel."""
        self._send({"type": "tunnel_ended", "ended": ended})

    def measured(self, place_id: str, round_trips: Mapping[int, float]) -> None:
        """Tell the control process how far the hosts are."""
        self._send({"type": "measured", "round_trips": round_trips})

    def _report_on(self) -> None:
        self._report()
        self._timer = asyncio.get_running_loop().call_later(REPORT_SECONDS, self._report_on)

    def _report(self) -> None:
        data_plane = self._data_plane
        assert data_plane is not None
        usage = resource.getrusage(resource.RUSAGE_SELF)
        self._told_filling = data_plane.filling
        self._send(
            {
                "type": "counters",
                "counters": exported(data_plane.counters),
                "log": [data_plane.log.written, data_plane.log.dropped],
                "traffic": data_plane.log.take_traffic(),
                "filling": self._told_filling,
                "memory": memory.resident(),
                "cpu": usage.ru_utime + usage.ru_stime,
            }
        )

    def _send(self, message: Message) -> None:
        assert self._channel is not None
        self._channel.send(message)
