"""What is kept from the garbage collector."""

import subprocess
import sys

PROGRAM = """
import gc, sys
from smartgw.memory import Rebuilding

gc.disable()  # as good as in a gateway, where each step also resets its count
rebuilding, before = Rebuilding(0.0), sys.getallocatedblocks()
for step in range(100):
    for _ in range(before // 20):
        garbage = []
        garbage.append(garbage)
    rebuilding.note(100, 300.0 * step, much_left=True)
print(sys.getallocatedblocks() / before)
"""


def test_hosts_that_keep_changing_leak_no_memory() -> None:
    """1.8: garbage is excluded with the table at each step, but not for ever."""
    assert float(subprocess.check_output([sys.executable, "-c", PROGRAM])) < 4
