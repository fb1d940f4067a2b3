"""Hosts leave before the app receives a shutdown signal, however the app handles it."""

import signal
import subprocess
import sys
import textwrap

import pytest

PROGRAM = """
import asyncio, os, signal, time, uvloop
from signal import SIGHUP, SIGINT, SIGTERM
from smartgw_hosts import signals

signals.REINSTALL_INTERVAL = 0.01
signal.signal(SIGINT, signal.default_int_handler)

def send(number):
    os.kill(os.getpid(), number)

def start_host(seconds=0.05, timeout=600):
    async def leave():
        await asyncio.sleep(seconds)
        os.write(1, b"left ")
    host = signals.LeaveOnSignal(leave, timeout)
    host.start()
    return host

async def main():
    loop = asyncio.get_running_loop()
    calls = asyncio.Queue()
    def handler(*_):
        os.write(1, b"handled ")
        loop.call_soon_threadsafe(calls.put_nowait, None)
    def install(number):
        {install}(number, handler)
{steps}
    await asyncio.sleep(0.02)  # for a duplicate signal to show

{loop}.run(main())
"""

every_handler = pytest.mark.parametrize(
    ("loop", "install"),
    [
        ("asyncio", "loop.add_signal_handler"),
        pytest.param("asyncio", "signal.signal", marks=pytest.mark.extended),
        pytest.param("uvloop", "loop.add_signal_handler", marks=pytest.mark.extended),
        pytest.param("uvloop", "signal.signal", marks=pytest.mark.extended),
    ],
)


def run(steps: str, loop: str = "asyncio", install: str = "signal.signal", status: int = 0) -> str:
    """Run the steps in a new process, and return its events in order."""
    body = textwrap.indent(textwrap.dedent(steps), "    ")
    program = PROGRAM.format(steps=body, loop=loop, install=install)
    result = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=30, check=False
    )
    assert (result.returncode, result.stderr) == (status, "")
    return result.stdout.strip()


@every_handler
def test_every_running_host_leaves_before_an_earlier_handler(loop: str, install: str) -> None:
    steps = """
        install(SIGTERM)
        stopped = start_host()
        start_host()
        start_host(seconds=0.1)
        stopped.stop()
        send(SIGTERM)
        await calls.get()
    """
    assert run(steps, loop, install) == "left left handled"


@every_handler
def test_a_later_handler_is_delayed_but_other_signals_are_not(loop: str, install: str) -> None:
    steps = """
        start_host()
        install(SIGTERM)
        install(SIGHUP)
        await asyncio.sleep(0.05)
        for number in (SIGHUP, SIGTERM):
            send(number)
            await calls.get()
    """
    assert run(steps, loop, install) == "handled left handled"


@every_handler
@pytest.mark.parametrize("number", ["SIGTERM", "SIGHUP"])
def test_a_signal_right_after_a_new_handler_arrives_once(
    loop: str, install: str, number: str
) -> None:
    steps = f"""
        install(SIGTERM)
        host = start_host()
        install({number})
        send(SIGTERM)
        await calls.get()
        host.stop()
    """
    assert run(steps, loop, install).count("handled") == 1


@every_handler
def test_a_repeated_sigterm_does_not_end_the_wait(loop: str, install: str) -> None:
    steps = """
        install(SIGTERM)
        host = start_host(seconds=600)
        send(SIGTERM)
        send(SIGTERM)
        await asyncio.sleep(0.02)
        assert calls.empty()
        host.stop()
        await calls.get()
    """
    assert run(steps, loop, install) == "handled"


@every_handler
def test_a_second_ctrl_c_delivers_both_at_once(loop: str, install: str) -> None:
    steps = """
        install(SIGINT)
        start_host(seconds=600)
        send(SIGINT)
        await asyncio.sleep(0.02)
        assert calls.empty()
        send(SIGINT)
        await calls.get()
        await calls.get()
    """
    assert run(steps, loop, install) == "handled handled"


@every_handler
def test_stopping_restores_the_handler_and_delivers_a_held_signal(loop: str, install: str) -> None:
    steps = """
        install(SIGTERM)
        before = signal.getsignal(SIGTERM)
        host = start_host(seconds=600)
        send(SIGTERM)
        await asyncio.sleep(0.02)
        host.stop()
        assert signal.getsignal(SIGTERM) is before
        await calls.get()
    """
    assert run(steps, loop, install) == "handled"


@pytest.mark.parametrize(
    ("first", "events"), [("handler", "left handled handled"), ("signal.SIG_DFL", "left handled")]
)
def test_a_later_handler_can_call_the_one_that_it_replaced(first: str, events: str) -> None:
    steps = f"""
        signal.signal(SIGTERM, {first})
        start_host()
        def chain(number, frame):
            if callable(previous):
                previous(number, frame)
            handler()
        previous = signal.signal(SIGTERM, chain)
        await asyncio.sleep(0.05)
        send(SIGTERM)
        await calls.get()
    """
    assert run(steps) == events


def test_default_and_ignored_signals_keep_their_effect() -> None:
    steps = """
        signal.signal(SIGINT, signal.SIG_IGN)
        start_host()
        send(SIGINT)
        send(SIGTERM)
        await calls.get()
    """
    assert run(steps, status=-signal.SIGTERM) == "left"


def test_a_blocked_event_loop_does_not_keep_the_process_alive() -> None:
    steps = """
        start_host(timeout=0.05)
        send(SIGTERM)
        time.sleep(600)
    """
    assert run(steps, status=-signal.SIGTERM) == ""


def test_a_forked_child_is_terminated_without_affecting_the_host() -> None:
    steps = """
        start_host(seconds=0)
        if os.fork() == 0:
            send(SIGTERM)
            os._exit(0)
        assert os.waitstatus_to_exitcode(os.wait()[1]) == -SIGTERM
    """
    assert run(steps) == ""


def test_a_host_in_another_thread_leaves_with_those_of_the_main_thread() -> None:
    steps = """
        import threading
        install(SIGTERM)
        async def serve():
            start_host()
            loop.call_soon_threadsafe(calls.put_nowait, None)
            await asyncio.sleep(600)
        threading.Thread(target=asyncio.run, args=[serve()], daemon=True).start()
        await calls.get()
        assert signal.getsignal(SIGTERM) is handler
        start_host()
        send(SIGTERM)
        await calls.get()
    """
    assert run(steps) == "left left handled"
