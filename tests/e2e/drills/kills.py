"""Repeatedly kills a gateway with SIGKILL while it writes its snapshot (contract 11.2).

`python -m tests.e2e.drills.kills [--times 50]` prints its result last and fails at the first
unsuccessful restart.
"""

import argparse
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.support.gateway import Cluster
from tests.support.restarting_gateway import kill_during_writes


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser("kills", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--times", type=int, default=50)
    times = parser.parse_args(argv).times
    cluster = Cluster()
    try:
        with tempfile.TemporaryDirectory() as folder:
            kill_during_writes(cluster, Path(folder) / "state", times)
    finally:
        cluster.stop()
    print(f"{times} of {times} good starts after kill -9, the last without a bus")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
