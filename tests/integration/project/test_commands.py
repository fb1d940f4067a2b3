"""12.5 and 12.8: `./run prove` and `./run cases`."""

import importlib.util
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import prove
from tests.support.cases import corpus
from tests.support.cases.__main__ import RUNNERS
from tests.support.paths import REPO


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", *arguments]
    return subprocess.run(command, cwd=REPO, capture_output=True, text=True, check=False)


def test_prove_lists_every_drill(capsys: pytest.CaptureFixture[str]) -> None:
    prove.main([])
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines if not line.startswith(" ")] == list(prove.DRILLS)


def test_drills_name_modules_and_files_that_exist() -> None:
    for name, drill in prove.DRILLS.items():
        module, *arguments = drill.command
        assert importlib.util.find_spec(module), name
        assert all((REPO / path).exists() for path in arguments if path.startswith("tests/")), name


def test_prove_runs_only_the_named_drill() -> None:
    result = run("tests.support.prove", "rollout-cases")
    assert result.returncode == 0, result.stdout
    assert " passed, 0 failed" in result.stdout
    assert "1 passed" in result.stdout.splitlines()[-1]


def test_prove_rejects_an_unknown_name() -> None:
    result = run("tests.support.prove", "nothing")
    assert result.returncode == 2
    assert "unknown drill: nothing" in result.stderr


def test_prove_suggests_a_similar_name(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        prove.main(["versoins"])
    assert "Did you mean versions?" in capsys.readouterr().err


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
