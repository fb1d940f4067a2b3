"""Runs each acceptance drill in drills/drills.toml as a slow test."""

import subprocess
import sys

import pytest

from tests.support.paths import REPO
from tests.support.prove import DRILLS

TIMEOUT_SECONDS = 3 * 60 * 60


@pytest.mark.slow
@pytest.mark.timeout(TIMEOUT_SECONDS)
@pytest.mark.parametrize("name", DRILLS)
def test_drill(name: str, pytestconfig: pytest.Config) -> None:
    last_line = ""
    with subprocess.Popen(
        [sys.executable, "-m", *DRILLS[name].command],
        cwd=REPO,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        assert process.stdout is not None
        try:
            for line in process.stdout:
                print(line, end="", flush=True)
                last_line = line.strip() or last_line
            process.wait()
        finally:
            process.kill()
    if last_line.startswith("skipped:"):
        # The drill lacks a tool or a privilege, so it has checked nothing.
        if pytestconfig.getoption("require_programs"):
            pytest.fail(last_line, pytrace=False)
        pytest.skip(last_line.removeprefix("skipped:").strip())
    assert process.returncode == 0, last_line
