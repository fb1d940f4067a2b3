"""A second event loop in a process that forks."""

import subprocess
import sys

PROGRAM = """
import asyncio, sys
from smartgw.base import lazy_imports

lazy_imports.install()
from smartgw.base.os.loop_thread import LoopThread

thread = LoopThread("second")
assert "concurrent.futures.thread" in sys.modules
assert asyncio.run(thread.run(asyncio.to_thread(int, "7"))) == 7
asyncio.run(thread.close())
"""


def test_the_thread_registers_no_fork_handlers_after_its_start():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)
