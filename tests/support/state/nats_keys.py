"""Creates NATS user keys with the example script in infra/nats."""

import subprocess
import sys
from pathlib import Path

from tests.support.paths import REPO


def make_key(path: Path) -> str:
    """Run nkey.py and return the public key."""
    script = str(REPO / "infra/nats/nkey.py")
    argv = [sys.executable, script, str(path)]
    return subprocess.run(argv, capture_output=True, text=True, check=True).stdout.strip()
