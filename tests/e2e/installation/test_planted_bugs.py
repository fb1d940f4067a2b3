"""The chaos test notices bugs that were planted in a real installation."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.chaos import checker
from tests.chaos.history import History
from tests.chaos.planted import BUGS
from tests.support.internet import can_create_namespaces
from tests.support.paths import REPO


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.needs("ip", "tc", "nft", "unshare", "nsenter", "named", "pebble")
@pytest.mark.parametrize("name", BUGS)
def test_the_checker_catches(name: str, tmp_path: Path) -> None:
    if not can_create_namespaces():
        pytest.skip("creating network namespaces requires root")
    output = tmp_path / "run"
    options = ["--seed", "1", "--plant", name, "--only", BUGS[name].step, "--output", str(output)]
    assert subprocess.call([sys.executable, "-m", "tests.chaos", *options], cwd=REPO) == 1
    assert checker.check(History.load(output / "history.json"))[BUGS[name].check].violations
