"""Runs several programs as one process tree, so that their CPU time is measured together.

Usage: `python -m tests.bench.together COMMAND...`, with each command in shell syntax.
"""

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Sequence

from smartgw.base.os.parent import die_with
from tests.bench.site import Launch


def together(*commands: Sequence[str]) -> Launch:
    """Return a launch that runs these commands as one process tree."""
    return Launch([sys.executable, "-m", "tests.bench.together", *map(shlex.join, commands)])


def main(commands: Sequence[str]) -> int:
    """Run the commands until one exits or a signal arrives."""
    parent = os.getpid()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    children = [
        subprocess.Popen(shlex.split(command), preexec_fn=lambda: die_with(parent))
        for command in commands
    ]
    try:
        os.wait()
    finally:
        for child in children:
            child.kill()
    return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
