"""Schedules the steps of a graceful drain.

The order is: report not ready, stop accepting, close WebSockets, abort what is left. A stopping
process cannot restart until it has exited. So it waits only briefly for subscriptions, and no
longer for other requests unless another gateway serves in the meantime.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from enum import StrEnum

from smartgw.settings.sections.processes import ProcessesConfig
from smartgw.telemetry.readiness import Phase
from smartgw_hosts.tasks import Tasks

CLOSE_GRACE_SECONDS = 2.0
"""Time reserved for closing idle connections and WebSockets, capped at a fifth of the drain
timeout.
"""
SETTLE_SECONDS = 0.2
"""Time to wait after the last accept, because a connection may not be counted yet."""


class DrainStep(StrEnum):
    """A step of a drain.

    RETIRE: close each connection after its response. STOP: stop accepting connections. RELEASE:
    close the listening sockets. CLOSE_IDLE: close idle connections and WebSockets. ABORT_STREAMS:
    abort the subscriptions that have been open since STOP, or since the previous ABORT_STREAMS.
    ABORT_ALL: abort the rest. RESUME: accept connections again.
    """

    RETIRE = "retire"
    STOP = "stop"
    RELEASE = "release"
    CLOSE_IDLE = "send_away"
    ABORT_STREAMS = "abort_streams"
    ABORT_ALL = "cut"
    RESUME = "resume"

    @property
    def description(self) -> str:
        """The description of the step for the log."""
        return _DESCRIPTIONS[self]


_DESCRIPTIONS = {
    DrainStep.RETIRE: "reporting not ready; closing each connection after its response",
    DrainStep.STOP: "no longer accepting connections; finishing requests in flight",
    DrainStep.RELEASE: "closing the listening sockets",
    DrainStep.CLOSE_IDLE: "closing idle connections and WebSockets",
    DrainStep.ABORT_STREAMS: "aborting subscriptions; finishing answers while a gateway is ready",
    DrainStep.ABORT_ALL: "aborting all remaining requests",
    DrainStep.RESUME: "drain canceled; serving traffic again",
}


class Drain:
    """The state of a drain. Times are monotonic seconds.

    Attributes:
        phase: the current phase.
        final: whether the process exits after the drain, which then cannot be canceled.
        is_diverted: whether DNS and load balancers have had time to drop the gateway.
    """

    __slots__ = (
        "_config",
        "_deadline",
        "_held",
        "_replaced",
        "_stopped_at",
        "_streams_due",
        "final",
        "is_diverted",
        "phase",
    )

    def __init__(self, config: ProcessesConfig) -> None:
        self._config = config
        self._deadline = 0.0
        self._stopped_at = 0.0
        self._streams_due = 0.0
        self._replaced = False
        self._held = False
        self.is_diverted = False
        self.phase = Phase.SERVING
        self.final = False

    def begin(
        self,
        now: float,
        *,
        wait: bool = True,
        final: bool = False,
        replaced: bool = False,
        hold: bool = False,
        keep_accepting: bool = False,
        has_substitute: bool = False,
    ) -> list[DrainStep]:
        """Start a drain, or make a running drain final, shorter or longer.

        Args:
            wait: Report not ready first, so that load balancers notice.
            final: Exit after the drain.
            replaced: A successor is serving, so the exit can wait for long requests.
            hold: Stay unready, but keep serving, until a call without `hold`.
            keep_accepting, has_substitute: See `tick`.
        """
        self._replaced = replaced or (self._replaced and not final)
        steps: list[DrainStep] = []
        if final and not self.final and self.phase not in (Phase.SERVING, Phase.UNREADY):
            steps.append(DrainStep.RELEASE)
        self.final = self.final or final
        self._held = hold and not self.final
        if self.phase is Phase.SERVING:
            self.phase = Phase.UNREADY
            self._deadline = now + self._config.shutdown_delay
            steps.append(DrainStep.RETIRE)
        if self.phase is Phase.UNREADY and not wait:
            self._deadline = now
        keep = wait and keep_accepting
        return steps + self.tick(now, 1, keep_accepting=keep, has_substitute=has_substitute)

    def undo(self) -> list[DrainStep]:
        """End the drain and serve again, unless it is final."""
        if self.final or self.phase is Phase.SERVING:
            return []
        self.phase = Phase.SERVING
        self.is_diverted = False
        return [DrainStep.RESUME]

    def tick(
        self,
        now: float,
        connections: int,
        *,
        keep_accepting: bool = False,
        has_substitute: bool = False,
    ) -> list[DrainStep]:
        """Return the steps that are due.

        Args:
            connections: The number of open client connections.
            keep_accepting: Extends the wait beyond `shutdown_delay`.
            has_substitute: Another gateway is ready, so nobody waits for this one to restart.
        """
        steps: list[DrainStep] = []
        if self.phase is Phase.UNREADY and now >= self._deadline and not keep_accepting:
            self.is_diverted = True
        if self.phase is Phase.UNREADY and self.is_diverted and not self._held:
            self.phase = Phase.DRAINING
            self._stopped_at = now
            self._deadline = self._streams_due = now + self._config.drain_timeout
            steps += [DrainStep.STOP, DrainStep.RELEASE] if self.final else [DrainStep.STOP]
        if self.phase in (Phase.DRAINING, Phase.LEAVING):
            timeout = self._config.drain_timeout
            keeps_streams = self._replaced or not self.final
            if keeps_streams or has_substitute:
                timeout = max(timeout, self._config.stream_drain_timeout)
            if not connections and now >= self._stopped_at + SETTLE_SECONDS:
                self.phase = Phase.DRAINED
            elif self.phase is Phase.LEAVING and now >= self._stopped_at + timeout:
                self.phase = Phase.DRAINED
                steps.append(DrainStep.ABORT_ALL)
            elif self.phase is Phase.LEAVING and not keeps_streams and now >= self._streams_due:
                # This repeats, because a request that is answered later may become a stream.
                self._streams_due = now + self._config.drain_timeout
                steps.append(DrainStep.ABORT_STREAMS)
            elif self.phase is Phase.DRAINING and now >= self._deadline - min(
                CLOSE_GRACE_SECONDS, self._config.drain_timeout / 5
            ):
                self.phase = Phase.LEAVING
                steps.append(DrainStep.CLOSE_IDLE)
        return steps


TICK_SECONDS = 0.1


class DrainController:
    """Runs a drain.

    `run_step` executes a step, and `connections` returns the number of open client connections.

    Args:
        must_keep_accepting: Returns whether new clients are still expected, for example because
            resolvers have cached the gateway's address. It must eventually return False.
        has_substitute: Returns whether another gateway is ready to serve this one's clients.

    Attributes:
        ended: set when a final drain completes.
    """

    def __init__(
        self,
        config: ProcessesConfig,
        run_step: Callable[[DrainStep], Awaitable[None]],
        connections: Callable[[], Awaitable[int]],
        must_keep_accepting: Callable[[], bool],
        has_substitute: Callable[[], bool],
    ) -> None:
        self.tasks = Tasks()
        self._drain = Drain(config)
        self._run_step = run_step
        self._connections = connections
        self._lock = asyncio.Lock()
        self.ended = asyncio.Event()
        self._must_keep_accepting = must_keep_accepting
        self._has_substitute = has_substitute

    @property
    def phase(self) -> Phase:
        return self._drain.phase

    @property
    def final(self) -> bool:
        """Whether the process ends after the drain."""
        return self._drain.final

    @property
    def is_diverted(self) -> bool:
        """Whether DNS and load balancers have had time to drop the gateway."""
        return self._drain.is_diverted

    def configure(self, config: ProcessesConfig) -> None:
        """Set the timeouts for the next drain."""
        if self.phase is Phase.SERVING:
            self._drain = Drain(config)

    async def begin(
        self, *, wait: bool = True, final: bool = False, replaced: bool = False, hold: bool = False
    ) -> None:
        """Start a drain, and run the first steps. See `Drain.begin`."""
        now = asyncio.get_running_loop().time()
        keep = wait and self._must_keep_accepting()
        steps = self._drain.begin(
            now,
            wait=wait,
            final=final,
            replaced=replaced,
            hold=hold,
            keep_accepting=keep,
            has_substitute=self._has_substitute(),
        )
        await self._run_steps(steps)
        if not self.tasks.running("drain"):
            self.tasks.supervise(self._tick, name="drain")

    async def undo(self) -> bool:
        """End the drain and serve again. Return False if it is final."""
        await self._run_steps(self._drain.undo())
        return self.phase is Phase.SERVING

    async def _tick(self) -> None:
        loop = asyncio.get_running_loop()
        while self.phase not in (Phase.SERVING, Phase.DRAINED):
            await asyncio.sleep(TICK_SECONDS)
            connections = await self._connections()
            keep = self.phase is Phase.UNREADY and self._must_keep_accepting()
            steps = self._drain.tick(
                loop.time(), connections, keep_accepting=keep, has_substitute=self._has_substitute()
            )
            await self._run_steps(steps)
        if self.phase is Phase.DRAINED and self.final:
            self.ended.set()

    async def _run_steps(self, steps: Iterable[DrainStep]) -> None:
        async with self._lock:
            for step in steps:
                await self._run_step(step)
