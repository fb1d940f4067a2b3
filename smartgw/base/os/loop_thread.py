"""A second event loop, for work that must go on while the first one is busy or blocked."""

import asyncio
import contextlib
import signal
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor


class UrgentThread(threading.Thread):
    """A thread that keeps its priority when the control process lowers its own."""


class LoopThread:
    """Runs an event loop in its own thread until `close`."""

    def __init__(
        self, name: str, new_loop: Callable[[], asyncio.AbstractEventLoop] = asyncio.new_event_loop
    ) -> None:
        self._loop = new_loop()
        # The executor's module locks itself around forks. If the new thread imported it during
        # one, only the second half of that would run, and release the thread's lock.
        self._loop.set_default_executor(ThreadPoolExecutor(thread_name_prefix=name))
        self._thread = UrgentThread(target=self._run_loop, name=name, daemon=True)
        self._thread.start()

    async def run[T](self, work: Coroutine[None, None, T]) -> T:
        """Run a coroutine on the thread's loop. Canceling this call cancels the coroutine."""
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._loop))

    async def close(self) -> None:
        """Cancel the remaining tasks, and end the thread. Safe to call more than once."""
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._loop.stop)
        await asyncio.to_thread(self._thread.join)

    def _run_loop(self) -> None:
        # Otherwise this thread would take the signals that an upgrade holds back for the next
        # supervisor.
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        with asyncio.Runner(loop_factory=lambda: self._loop):
            self._loop.run_forever()
