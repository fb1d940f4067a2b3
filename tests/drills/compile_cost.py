"""What does `smartgw compile` cost, beside that of the commit with one C file for all modules?

`python -m tests.drills.compile_cost`. Takes about six minutes, and the history of the repository.
Each version has one core. Ours compiles again and again meanwhile, so both meet the same machine.
"""

import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import fmean

from tests.drills.earlier_version import REPO, checked_out

BEFORE, MOST = "9c40375", 0.25
_THEN = "from smartgw.cli.compile import _compile; _compile(work, work / 'out')"
_NOW = "from smartgw.installation.compiler import build; build(work / 'out')"
_MEASURED = """
import os, pathlib, resource
os.sched_setaffinity(0, [{core}])
work = pathlib.Path({work!r})
{code}
used = resource.getrusage(resource.RUSAGE_CHILDREN)
print(used.ru_utime + used.ru_stime, used.ru_maxrss / 1024)
"""


def cost(checkout: Path, code: str, core: int) -> tuple[float, float]:
    """Return the seconds of CPU of one build, and the MiB of its largest process."""
    env = os.environ | {"PYTHONPATH": f"{checkout}{os.pathsep}{checkout / 'hosts'}"}
    with tempfile.TemporaryDirectory() as work:
        program = _MEASURED.format(core=core, work=work, code=code)
        seconds, mib = subprocess.check_output([sys.executable, "-Pc", program], env=env).split()
    return float(seconds), float(mib)


def main(argv: Sequence[str]) -> int:
    """Run the drill; 0 if ours takes at most a quarter of both."""
    cores = sorted(os.sched_getaffinity(0))
    ours: list[tuple[float, float]] = []
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(1) as pool:
        earlier = pool.submit(cost, checked_out(BEFORE, Path(folder)), _THEN, cores[0])
        while not ours or not earlier.done():
            ours.append(cost(REPO, _NOW, cores[-1]))
            print("now: {:.0f} s of CPU, {:.0f} MiB".format(*ours[-1]), flush=True)
    print("{}: {:.0f} s of CPU, {:.0f} MiB".format(BEFORE, *earlier.result()))
    seconds, mib = (fmean(one[n] for one in ours) / earlier.result()[n] for n in (0, 1))
    print(f"{seconds:.2f}x the CPU time and {mib:.2f}x the memory, at most {MOST}x")
    return 0 if max(seconds, mib) <= MOST else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
