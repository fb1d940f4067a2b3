"""Runs several programs as one process tree, so that their CPU time is measured as one.

`python -m tests.bench.together COMMAND...`, each command in the syntax of a shell.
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
    """Return how to start these commands as one."""
    return Launch([sys.executable, "-m", "tests.bench.together", *map(shlex.join, commands)])


def main(commands: Sequence[str]) -> int:
    """Run the commands until one of them ends, or a signal comes."""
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
