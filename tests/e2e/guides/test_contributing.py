"""Follows CONTRIBUTING.md in a new clone of the last commit, using pip."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import REPO
from tests.support.project.markdown import blocks

pytestmark = [pytest.mark.external, pytest.mark.timeout(1800), pytest.mark.needs("git")]


def test_the_first_change_works_as_documented(tmp_path: Path) -> None:
    clone = tmp_path / "clone"
    environment = os.environ | {"RUN_WITHOUT_UV": "1"}
    environment.pop("PYTHONPYCACHEPREFIX", None)

    def run_shell(lines: str) -> int:
        return subprocess.run(["sh", "-exc", lines], cwd=clone, env=environment).returncode

    author = ("-c", "user.name=Newcomer", "-c", "user.email=newcomer@example.test")
    subprocess.run(["git", "clone", "--quiet", *author, REPO, clone], check=True)
    start, fail, finish = blocks(clone / "CONTRIBUTING.md", "sh")
    test, line = blocks(clone / "CONTRIBUTING.md", "python")
    assert run_shell(start) == 0
    with (clone / "tests/unit/cli/test_keygen.py").open("a") as tests:
        tests.write(f"\n\n{test}")
    assert run_shell(fail) == 1
    source = clone / "smartgw/cli/keygen.py"
    call = "return print_result("
    source.write_text(source.read_text().replace(call, f"{line}    {call}"))
    assert run_shell(finish) == 0
    assert not any(clone.rglob("smartgw_native"))
