"""A pytest plugin that makes sure that a test ends at its timeout.

pytest-timeout raises an exception once, from a signal handler. That is not enough: an event loop
logs what a callback raises and carries on, and a failed test's teardown has no timeout at all.
"""

import faulthandler
import os
import signal
from collections.abc import Generator
from types import FrameType
from typing import Any

import pytest

GRACE_SECONDS = 30.0
"""How long a test may keep running after its timeout, before its whole process is ended."""

_STDERR = pytest.StashKey[int]()
_SETTINGS = pytest.StashKey[Any]()
_IS_ARMED = pytest.StashKey[bool]()
_EXPIRED = pytest.StashKey[str]()


class TimedOut(SystemExit):
    """Event loops let only SystemExit and KeyboardInterrupt through."""


def pytest_configure(config: pytest.Config) -> None:
    # Output is captured while a test runs, and would be lost with the process.
    stderr = config.stash[_STDERR] = os.dup(2)
    config.add_cleanup(lambda: os.close(stderr))


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(item: pytest.Item, settings: Any) -> Generator[None, object, object]:
    result = yield
    item.stash[_SETTINGS], item.stash[_IS_ARMED] = settings, True
    fail_test = signal.getsignal(signal.SIGALRM)
    if not callable(fail_test):
        return result  # --timeout-method=thread

    def interrupt(number: int, frame: FrameType | None) -> None:
        try:
            fail_test(number, frame)  # returns if a debugger is attached
        except pytest.fail.Exception as failure:
            item.stash[_EXPIRED] = str(failure)
            stderr = item.config.stash[_STDERR]
            faulthandler.dump_traceback_later(GRACE_SECONDS, exit=True, file=stderr)
            raise TimedOut(str(failure)) from None

    signal.signal(signal.SIGALRM, interrupt)
    return result


@pytest.hookimpl(wrapper=True)
def pytest_timeout_cancel_timer(item: pytest.Item) -> Generator[None, object, object]:
    item.stash[_IS_ARMED] = False
    faulthandler.cancel_dump_traceback_later()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    yield
    if _EXPIRED in item.stash:  # the test caught the exception
        pytest.fail(item.stash[_EXPIRED])


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item) -> None:
    if _SETTINGS in item.stash and not item.stash[_IS_ARMED]:
        item.config.hook.pytest_timeout_set_timer(item=item, settings=item.stash[_SETTINGS])
