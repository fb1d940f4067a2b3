"""The example's deploy script for several servers, with a stand-in for ssh."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import REPO

BACK = "v1 --skip-comparison"


@pytest.mark.parametrize(
    ("failing", "deploys"),
    [
        ("none", ["a v2", "b v2"]),
        ("a", ["a v2", f"a {BACK}"]),
        ("b", ["a v2", "b v2", f"a {BACK}", f"b {BACK}"]),
    ],
)
def test_servers_go_back_together(tmp_path: Path, failing: str, deploys: list[str]) -> None:
    (tmp_path / "ssh").write_text(f'#!/bin/sh\necho "$*"\ntest "$1" != root@{failing}\n')
    (tmp_path / "ssh").chmod(0o755)
    script = (REPO / "infra/examples/deploy/deploy-all.sh").read_text()
    result = subprocess.run(
        ["bash", "-c", script, "deploy-all.sh", "shop", "v2", "v1", "a", "b"],
        env={"PATH": f"{tmp_path}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
    )
    expected = [f"root@{deploy[0]} bash deploy.sh shop {deploy}" for deploy in deploys]
    assert result.stdout.splitlines() == expected
    assert result.returncode == (failing != "none")
