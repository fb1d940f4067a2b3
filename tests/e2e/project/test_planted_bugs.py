"""The chaos test notices bugs that were planted in a real installation."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.chaos import checker
from tests.chaos.__main__ import SKIPPED
from tests.chaos.history import History
from tests.chaos.planted import BUGS
from tests.support.paths import REPO


# On a busy machine, the checks of time limits would report violations even without the bug.
@pytest.mark.alone
@pytest.mark.external
@pytest.mark.timeout(600)
@pytest.mark.needs("ip", "tc", "nft", "unshare", "nsenter", "named", "pebble")
@pytest.mark.parametrize("name", BUGS)
def test_the_checker_catches(name: str, tmp_path: Path) -> None:
    output = tmp_path / "run"
    options = ["--seed", "1", "--plant", name, "--output", str(output)]
    code = subprocess.call([sys.executable, "-m", "tests.chaos", *options], cwd=REPO)
    if code == SKIPPED:
        pytest.skip("requires root, and loop devices for a power loss")
    assert code == 1
    assert checker.check(History.load(output / "history.json"))[BUGS[name].check].violations
