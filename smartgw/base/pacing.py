"""Makes background jobs yield to visitors and to changes.

Domain checks, certificate orders and probes share the event loop with requests. Each of them awaits
`turn` before it starts. Turns are granted one at a time, and the more the loop lags, the further
apart they are. Jobs never stop entirely, so that certificates are renewed under any load.

A gateway that restarts with a large state also postpones whatever requests do not need, such as the
status of every app, until it serves again.
"""

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Final
from weakref import WeakKeyDictionary

MIN_GAP_SECONDS: Final = 0.001
MAX_GAP_SECONDS: Final = 5.0
TOLERATED_LAG_SECONDS: Final = 0.02
"""Timers are this late even on a machine with CPU time to spare."""
_GAP_PER_LAG: Final = 4
_SAMPLE_SECONDS: Final = 0.02


def next_gap(gap: float, lag: float) -> float:
    """Return the seconds between two jobs, given the last gap and the longest lag during it.

    The gap shrinks only gradually, because a job does most of its work some time after it starts.
    """
    needed = _GAP_PER_LAG * (lag - TOLERATED_LAG_SECONDS)
    return min(MAX_GAP_SECONDS, max(MIN_GAP_SECONDS, gap / 2, needed))


class _Pacer:
    """Grants the turns of one event loop. It measures the lag only while a job is waiting."""

    def __init__(self) -> None:
        self._queue = asyncio.Lock()
        self._gap = MIN_GAP_SECONDS
        self._last_turn = 0.0

    async def turn(self) -> None:
        clock = asyncio.get_running_loop().time
        arrived = clock()
        async with self._queue:
            # This covers the first step of the job that had the previous turn.
            lag = clock() - max(arrived, self._last_turn)
            pause = MIN_GAP_SECONDS
            while pause >= MIN_GAP_SECONDS:
                due = clock() + pause
                await asyncio.sleep(pause)
                lag = max(lag, clock() - due)
                end = self._last_turn + max(self._gap, next_gap(self._gap, lag))
                pause = min(end - clock(), _SAMPLE_SECONDS)
            self._gap = next_gap(self._gap, lag)
            self._last_turn = clock()


_pacers: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, _Pacer]()


_starting: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, asyncio.Event]()


@contextlib.contextmanager
def starting() -> Iterator[None]:
    """Hold back the background work of this event loop for the duration of a block."""
    loop = asyncio.get_running_loop()
    started = _starting[loop] = asyncio.Event()
    try:
        yield
    finally:
        started.set()
        if _starting.get(loop) is started:
            del _starting[loop]


def is_starting() -> bool:
    """Return whether background work is being held back."""
    return asyncio.get_running_loop() in _starting


async def after_start() -> None:
    """Wait while background work is being held back."""
    if (started := _starting.get(asyncio.get_running_loop())) is not None:
        await started.wait()


async def turn() -> None:
    """Wait until the event loop has room for another background job."""
    await after_start()
    loop = asyncio.get_running_loop()
    if loop not in _pacers:
        _pacers[loop] = _Pacer()
    await _pacers[loop].turn()
