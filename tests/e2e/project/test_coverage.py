"""`./run test --cov` measures the gateways that tests start as subprocesses."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from coverage import CoverageData

from tests.support.paths import REPO


@pytest.mark.slow
def test_a_single_file_run_measures_the_gateway_process(tmp_path: Path) -> None:
    """A single file runs without workers, so coverage starts after conftest is imported."""
    data_file = tmp_path / "coverage"
    inherited = ("COVERAGE_", "PYTEST_", "SMARTGW_NATIVE")
    env = {name: value for name, value in os.environ.items() if not name.startswith(inherited)}
    arguments = ["tests/e2e/proxy/test_app_header.py", "--cov", "--cov-report="]
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *arguments],
        cwd=REPO,
        env=env | {"COVERAGE_FILE": str(data_file)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    data = CoverageData(str(data_file))
    data.read()
    source = REPO / "smartgw/proxy/proxy.py"
    covered = [source.read_text().splitlines()[n - 1] for n in data.lines(str(source)) or ()]
    assert any(line.startswith("class ") for line in covered), "import time is not measured"
    assert any(line.lstrip().startswith("if ") and "self." in line for line in covered), (
        "requests are not measured"
    )
