"""Follows CONTRIBUTING.md in a new clone of the last commit, with pip and no cache.

`python -m tests.e2e.drills.first_change`. Prints how long the commands took.
"""

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.support.markdown import blocks
from tests.support.paths import REPO

MAX_SECONDS = 15 * 60


def main() -> int:
    """Make the change and return 0 if every step behaves as documented and finishes in time."""
    environment = os.environ | {"RUN_WITHOUT_UV": "1", "PIP_NO_CACHE_DIR": "1"}
    environment.pop("PYTHONPYCACHEPREFIX", None)
    began = time.monotonic()
    with tempfile.TemporaryDirectory() as folder:
        clone = Path(folder)

        def run_shell(lines: str) -> int:
            return subprocess.run(["sh", "-exc", lines], cwd=clone, env=environment).returncode

        author = ("-c", "user.name=Newcomer", "-c", "user.email=newcomer@example.test")
        subprocess.run(["git", "clone", "--quiet", *author, REPO, clone], check=True)
        start, fail, finish = blocks(clone / "CONTRIBUTING.md", "sh")
        test, line = blocks(clone / "CONTRIBUTING.md", "python")
        codes = [run_shell(start)]
        with (clone / "tests/unit/commands/test_keygen.py").open("a") as tests:
            tests.write(f"\n\n{test}")
        codes.append(run_shell(fail))
        source = clone / "smartgw/commands/keygen.py"
        source.write_text(source.read_text().replace('print(f"file', f'{line}    print(f"file'))
        codes.append(run_shell(finish))
        compiled = any(clone.rglob("smartgw_native"))
    seconds = time.monotonic() - began
    steps = ", ".join("failed" if code else "passed" for code in codes)
    print(f"the steps {steps} in {seconds:.0f} s; anything compiled: {compiled}")
    return int(codes != [0, 1, 0] or compiled or seconds > MAX_SECONDS)


if __name__ == "__main__":
    sys.exit(main())
