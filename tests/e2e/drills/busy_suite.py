"""Runs the full test suite three times on two cores while three busy loops compete for CPU.

Run it with `python -m tests.e2e.drills.busy_suite`. It takes almost an hour.
"""

import os
import subprocess
import sys
from contextlib import ExitStack
from functools import partial

from tests.support.paths import REPO
from tests.support.servers import die_with

RUNS, LOOPS, CORES = 3, 3, 2


def main() -> int:
    """Run the drill and return 0 if every run passes."""
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:CORES])
    with ExitStack() as stack:
        for _ in range(LOOPS):
            # Linux divides CPU time among sessions, so loops in our session would count as one.
            loop = subprocess.Popen(
                [sys.executable, "-c", "while True: pass"],
                start_new_session=True,
                preexec_fn=partial(die_with, os.getpid()),
            )
            stack.callback(stack.enter_context(loop).kill)
        for number in range(1, RUNS + 1):
            suite = [sys.executable, "-m", "pytest"]
            completed = subprocess.run(
                suite, cwd=REPO, stdout=subprocess.PIPE, text=True, check=False
            )
            result = completed.stdout.splitlines()[-1].strip("= ")
            if completed.returncode:
                print(f"{completed.stdout}run {number} of {RUNS} failed: {result}")
                return 1
            print(f"run {number}: {result}", flush=True)
    print(f"{RUNS} runs in a row are green beside {LOOPS} busy loops")
    return 0


if __name__ == "__main__":
    sys.exit(main())
