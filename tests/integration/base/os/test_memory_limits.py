"""Memory accounting under resource limits."""

import subprocess
import sys

MIB = 1 << 20


def test_address_space_counts_as_used_even_if_it_is_not_resident() -> None:
    program = """
import mmap, resource
from smartgw.base.os import memory
resource.setrlimit(resource.RLIMIT_AS, (512 << 20, 512 << 20))
limit = memory.address_space_limit()
untouched = mmap.mmap(-1, 256 << 20)
print(memory.used(limit) - memory.resident())
"""
    assert int(subprocess.check_output([sys.executable, "-c", program])) > 250 * MIB


def test_memory_is_measured_while_no_descriptor_is_free() -> None:
    program = """
import resource
from smartgw.base.os import memory
before = memory.resident()
resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))
filled = b"x" * (64 << 20)
print(memory.resident() - before)
"""
    assert int(subprocess.check_output([sys.executable, "-c", program])) > 60 * MIB
