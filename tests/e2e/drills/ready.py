"""Measures the time until the demo is READY, in a new directory and then on restarts.

`python -m tests.e2e.drills.ready [--times 4]` prints the slowest start and exits with 1 if it
exceeds the limit.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence

MAX_SECONDS = 5.0


def main(argv: Sequence[str]) -> int:
    """Run the drill."""
    parser = argparse.ArgumentParser("ready", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--times", type=int, default=4)
    args = parser.parse_args(argv)
    durations: list[float] = []
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "smartgw", "demo", "--dir", folder, "--port", "0"]
        for _ in range(args.times):
            begun = time.monotonic()
            with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as demo:
                assert demo.stdout is not None
                assert "READY\n" in demo.stdout  # reads the output up to that line
                durations.append(time.monotonic() - begun)
                demo.terminate()
    print(f"READY after {max(durations):.1f} s, the slowest of {len(durations)}")
    return 0 if max(durations) <= MAX_SECONDS else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
