"""`python -m tests.support.snapshot_writer ...` is `smartgw` whose gateway keeps its hosts without
a pause.

It does not wait for the disk, which a busy machine keeps busy: only a power cut would lose what was
written, and tests kill processes.
"""

import os
import sys

from smartgw.commands import main
from smartgw.features.hosts import cache

if __name__ == "__main__":
    defaults = cache.LastGood.__init__.__kwdefaults__
    assert defaults is not None
    defaults["interval"] = 0.001
    vars(cache).update(REFRESH=0)
    vars(os).update(fsync=lambda _: None)
    sys.exit(main.main(sys.argv[1:]))
