"""Runs `smartgw` with continuous snapshot writes. It takes the same arguments.

fsync is disabled because it is slow on a busy machine. It only matters on power loss, and tests
only kill processes.
"""

import os
import sys

from smartgw.cli import main
from smartgw.features.hosts import cache

if __name__ == "__main__":
    defaults = cache.HostSnapshotWriter.__init__.__kwdefaults__
    assert defaults is not None
    defaults["interval"] = 0.001
    vars(cache).update(REFRESH_INTERVAL=0)
    vars(os).update(fsync=lambda _: None)
    sys.exit(main.main(sys.argv[1:]))
