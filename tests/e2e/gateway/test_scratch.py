"""Temporary directories left by a killed process are removed on the next start."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from smartgw.base.os.scratch import PREFIX, ScratchFolder
from tests.support.gateway import Cluster, Gateway

_MAKE = """
import sys
from pathlib import Path
from smartgw.base.os.scratch import ScratchFolder
folder = ScratchFolder(Path(sys.argv[1]))
(folder.path / "api.sock").touch()
print(folder.path, flush=True)
sys.stdin.read()
"""


def _start(parent: Path) -> tuple[subprocess.Popen[str], Path]:
    """Start a process that owns a scratch directory, and return both."""
    process = subprocess.Popen(
        [sys.executable, "-c", _MAKE, str(parent)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    return process, Path(process.stdout.readline().strip())


def test_the_folder_of_a_killed_process_goes_and_that_of_a_living_one_stays(tmp_path: Path) -> None:
    """11.1: orphaned directories are eventually removed, and those in use never are."""
    killed, left = _start(tmp_path)
    living, used = _start(tmp_path)
    try:
        assert left.is_dir()  # the second process did not remove the first one's directory
        killed.kill()
        killed.wait()
        with ScratchFolder(tmp_path) as own:
            assert set(tmp_path.iterdir()) == {used, own.path}
            assert (used / "api.sock").exists()
            assert own.path.stat().st_mode & 0o777 == 0o700
        assert set(tmp_path.iterdir()) == {used}
    finally:
        for process in (killed, living):
            process.kill()
            process.communicate()


def test_a_folder_that_is_being_made_is_left_alone_for_a_while(tmp_path: Path) -> None:
    """11.1: a directory without a lock may be brand new, or its creator may have died."""
    making, forgotten, foreign = (tmp_path / name for name in (f"{PREFIX}1", f"{PREFIX}2", "other"))
    for path in (making, forgotten, foreign):
        path.mkdir()
    os.utime(forgotten, (1, 1))
    os.utime(foreign, (1, 1))
    ScratchFolder(tmp_path).remove()
    assert set(tmp_path.iterdir()) == {making, foreign}


class TidyGateway(Gateway):
    """A gateway with its own temporary directory."""

    temporary: Path

    def command(self) -> list[str]:
        return ["env", f"TMPDIR={self.temporary}", *super().command()]

    def files(self) -> set[str]:
        """Return the temporary and state files, ignoring the parts of names that vary."""
        state = self.folder / "state"
        found = [*self.temporary.rglob("*"), *state.rglob("*")]
        return {path.name.partition(PREFIX)[0] or PREFIX for path in found}


@pytest.fixture
def tidy() -> Iterator[TidyGateway]:
    cluster = Cluster(enrolled=1)
    processes = {"workers": 2, "shutdown_delay": 0, "drain_timeout": 1}
    made = TidyGateway(cluster, {"hostnames": ["gw.test"], "processes": processes})
    made.config.write_text(made.config.read_text() + f'\n[state]\ndir = "{made.folder}/state"\n')
    cluster.gateways.append(made)
    # Keep the path short, because a Unix socket path is limited to 107 bytes.
    with tempfile.TemporaryDirectory(prefix="tidy-") as folder:
        made.temporary = Path(folder)
        yield made
        cluster.stop()


STATE = {"snapshot", "generation", "desired", "desired.generation", "desired.changes"}
"""Permanent files that are written shortly after startup."""


def test_a_gateway_that_is_killed_again_and_again_leaves_nothing_more(tidy: TidyGateway) -> None:
    """11.1: sockets, tokens and partially written files are cleaned up."""
    tidy.start()
    files, folders = tidy.files(), len(list(tidy.temporary.iterdir()))
    for _ in range(2):
        tidy.signal(signal.SIGKILL)
        tidy.kill()
        for half in ("snapshot.new", "identity.new", "operator.json.new"):
            (tidy.folder / "state" / half).touch()
        tidy.start()
        assert {name.partition("-")[0] for name in tidy.files() - files} <= STATE
        assert len([*(tidy.folder / "state").glob("desired.changes-*")]) <= 2
        assert len(list(tidy.temporary.iterdir())) == folders
    tidy.terminate()
    assert list(tidy.temporary.iterdir()) == []
