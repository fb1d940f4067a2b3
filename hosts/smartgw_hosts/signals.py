"""Holds back a shutdown signal until the hosts in this process have left the rotation.

Servers close their connections before they run an app's cleanup code, and offer no earlier hook.
A write that a gateway sends at that moment fails, so the host has to act on the signal itself.

Python delivers a signal in two ways, and both are intercepted. It calls the handler from
`signal.signal`, and it writes the signal's number to the wakeup descriptor, from which an event
loop runs the handler from `add_signal_handler`.
"""

import asyncio
import concurrent.futures
import logging
import os
import signal
import threading
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from types import FrameType
from typing import Final

from smartgw_hosts import system

REINSTALL_INTERVAL: Final = 0.25
"""Seconds between checks for handlers that the app has installed since, as nothing reports them."""

_log = logging.getLogger(__name__)


class LeaveOnSignal:
    """Between `start` and `stop`, runs `leave` before the app receives a shutdown signal.

    Only the main thread can intercept signals. An instance in another thread therefore takes
    effect only while the main thread has one too.

    Args:
        leave: takes the host out of the rotation.
        timeout: seconds after which the app receives the signal, even if the event loop is blocked.
    """

    def __init__(self, leave: Callable[[], Coroutine[object, None, None]], timeout: float) -> None:
        self.leave = leave
        self.timeout = timeout

    def start(self) -> None:
        loop = asyncio.get_running_loop()
        _hosts[self] = loop
        if threading.current_thread() is threading.main_thread() and loop not in _interceptors:
            _interceptors[loop] = _Interceptor(loop)

    def stop(self) -> None:
        """Restore the app's handlers if this is the last host. Does nothing before `start`."""
        loop = _hosts.pop(self, None)
        if loop in _interceptors and loop not in list(_hosts.values()):
            _interceptors.pop(loop).close()


_hosts: Final[dict[LeaveOnSignal, asyncio.AbstractEventLoop]] = {}
_interceptors: Final[dict[asyncio.AbstractEventLoop, _Interceptor]] = {}


@dataclass(frozen=True, slots=True)
class _Handler:
    """Wraps one of the app's handlers. The app may save it, and call or reinstall it later."""

    interceptor: _Interceptor
    wrapped: Callable[[int, FrameType | None], object] | int

    def __call__(self, number: int, frame: FrameType | None) -> None:
        # If a newer handler calls this one, the app has already received the signal.
        is_outermost = signal.getsignal(number) is self
        if is_outermost and self.interceptor.hold(number):
            return
        if callable(self.wrapped):
            self.wrapped(number, frame)
        elif self._is_installed(number):
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)

    def _is_installed(self, number: int) -> bool:
        """Return false if called by a newer handler, which could not have called SIG_DFL."""
        handler = signal.getsignal(number)
        while isinstance(handler, _Handler) and handler is not self:
            handler = handler.wrapped
        return handler is self


class _Interceptor:
    """Holds back the first shutdown signal, merges a repeated SIGTERM, and passes on all others."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._pid = os.getpid()
        self._is_armed = True
        self._held: list[int] = []  # a list, because two threads compete to pop the signal
        self._wakeup = system.WakeupFilter(loop) if system.HAS_LOOP_SIGNAL_HANDLERS else None
        self._install()

    def _install(self) -> None:
        self._timer = self._loop.call_later(REINSTALL_INTERVAL, self._install)
        if self._wakeup is not None:
            self._wakeup.install()
        for number in system.shutdown_signals():
            handler = signal.getsignal(number)
            is_wrapped = isinstance(handler, _Handler) and handler.interceptor is self
            # None stands for a handler outside Python, which could not be restored.
            if handler is not None and handler != signal.SIG_IGN and not is_wrapped:
                signal.signal(number, _Handler(self, handler))

    def close(self) -> None:
        self._is_armed = False
        self._timer.cancel()
        for number in system.shutdown_signals():
            handler = signal.getsignal(number)
            if isinstance(handler, _Handler) and handler.interceptor is self:
                signal.signal(number, handler.wrapped)
        if self._wakeup is not None:
            self._wakeup.close()
        self._release(signal.raise_signal)

    def hold(self, number: int) -> bool:
        """Return whether this signal is held back. A second Ctrl-C releases the first at once."""
        if os.getpid() != self._pid:  # a forked child inherits the handlers, but not the hosts
            return False
        if number == signal.SIGTERM and number in self._held:
            # A supervisor may signal both the app and a wrapper that forwards signals to it.
            return self._wakeup is None or self._wakeup.drop(number)
        if not (self._is_armed and self._loop.is_running()):
            self._release(signal.raise_signal)
            return False
        self._is_armed = False
        is_held = self._wakeup is None or self._wakeup.drop(number)
        if is_held:
            self._held.append(number)
        threading.Thread(target=self._leave, name="smartgw-host-leave", daemon=True).start()
        return is_held

    def _leave(self) -> None:
        """Wait for the hosts, in a thread so that a blocked loop cannot hold the signal forever."""
        try:
            _log.info("shutting down: leaving the rotation first")
            hosts = {host: loop for host, loop in _hosts.copy().items() if loop.is_running()}
            leaving = [
                asyncio.run_coroutine_threadsafe(host.leave(), loop) for host, loop in hosts.items()
            ]
            concurrent.futures.wait(leaving, max((host.timeout for host in hosts), default=0))
        finally:
            self._release(system.signal_own_process)

    def _release(self, send: Callable[[int], None]) -> None:
        try:
            number = self._held.pop()
        except IndexError:
            return
        send(number)
