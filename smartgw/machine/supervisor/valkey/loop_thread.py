"""A second event loop, for work that must go on while the supervisor waits for its disk."""

import asyncio
import signal
import threading
from collections.abc import Coroutine


class LoopThread:
    """Runs an event loop in its own thread until `close`."""

    def __init__(self, name: str) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run_loop, name=name, daemon=True)
        self._thread.start()

    async def run[T](self, work: Coroutine[None, None, T]) -> T:
        """Run a coroutine on the thread's loop. Canceling this call cancels the coroutine."""
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._loop))

    async def close(self) -> None:
        """Cancel the remaining tasks, and end the thread."""
        self._loop.call_soon_threadsafe(self._loop.stop)
        await asyncio.to_thread(self._thread.join)

    def _run_loop(self) -> None:
        # Otherwise this thread would take the signals that an upgrade holds back for the next
        # supervisor.
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        with asyncio.Runner(loop_factory=lambda: self._loop):
            self._loop.run_forever()
