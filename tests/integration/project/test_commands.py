"""12.5 and 12.8: `./run cases`."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cases import corpus
from tests.support.cases.__main__ import RUNNERS
from tests.support.paths import REPO


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", *arguments]
    return subprocess.run(command, cwd=REPO, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("pattern", "message"),
    [("no-such-case", "no file in"), ("*.raw", "not a valid regular expression")],
)
def test_a_filter_that_selects_no_case_is_an_error(
    pattern: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        corpus.main([str(REPO / RUNNERS["http1"][1]), "--only", pattern])
    assert message in capsys.readouterr().err


def test_cases_names_a_missing_input_file() -> None:
    result = run("tests.support.cases", "routes", RUNNERS["admission"][1])
    assert result.returncode == 2
    assert "tables.json does not exist. See tests/data/routes" in result.stderr


def test_cases_runs_the_given_folder() -> None:
    result = run("tests.support.cases", "domains", RUNNERS["domains"][1])
    assert result.returncode == 0, result.stdout + result.stderr
    assert result.stdout.endswith(" passed, 0 failed\n")


@pytest.mark.parametrize("kind", RUNNERS)
def test_an_empty_folder_is_not_a_success(kind: str, tmp_path: Path) -> None:
    result = run("tests.support.cases", kind, str(tmp_path))
    assert result.returncode != 0
    assert "Traceback" not in result.stderr
