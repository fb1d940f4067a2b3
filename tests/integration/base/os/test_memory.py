"""Tests for excluding long-lived objects from garbage collection."""

import subprocess
import sys

PROGRAM = """
import gc, sys
from smartgw.base.os.memory import RebuildFreezer

gc.disable()  # as good as in a gateway, where each step also resets its count
rebuilding, before = RebuildFreezer(0.0), sys.getallocatedblocks()
for step in range(100):
    for _ in range(before // 20):
        garbage = []
        garbage.append(garbage)
    rebuilding.record(100, 300.0 * step, large_backlog=True)
print(sys.getallocatedblocks() / before)
"""


def test_hosts_that_keep_changing_leak_no_memory() -> None:
    """Garbage that is frozen along with the host table is eventually collected."""
    assert float(subprocess.check_output([sys.executable, "-c", PROGRAM])) < 4


RECLAIM_PROGRAM = """
import gc, weakref
from smartgw.base.os.memory import MemoryReclaimer

class Cycle:
    def __init__(self):
        self.itself = self

gc.disable()
reclaiming = MemoryReclaimer()
for now in (100.0, 101.0, 110.0):
    garbage = weakref.ref(Cycle())
    reclaiming.step(now)
    print(garbage() is None)
"""


def test_garbage_is_collected_while_memory_is_short() -> None:
    """The first collection is immediate; later ones are rare because they block requests."""
    freed = subprocess.check_output([sys.executable, "-c", RECLAIM_PROGRAM]).split()
    assert freed == [b"True", b"False", b"True"]


GROWTH_PROGRAM = """
import gc
from smartgw.base.os import memory

memory.tune_for_traffic()
table, largest = [], 0
for step in range(200):
    table += [[] for _ in range(1_000)]
    largest = max(largest, len(gc.get_objects()))
    memory.freeze_growth()
print(largest)
"""


def test_no_collection_visits_all_of_a_growing_table() -> None:
    assert int(subprocess.check_output([sys.executable, "-c", GROWTH_PROGRAM])) < 10_000
