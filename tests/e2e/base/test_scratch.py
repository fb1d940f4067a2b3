"""Temporary directories left by a killed process are removed on the next start."""

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from smartgw.base.os.scratch import PREFIX, ScratchFolder, folders_in_use
from tests.support.gateways.gateway import Cluster, Gateway, wait_until

_CREATE_FOLDER_SCRIPT = """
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
        [sys.executable, "-c", _CREATE_FOLDER_SCRIPT, str(parent)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    return process, Path(process.stdout.readline().strip())


def test_only_folders_of_dead_processes_are_removed(tmp_path: Path) -> None:
    """Orphaned directories are eventually removed, and those in use never are."""
    killed, orphaned_folder = _start(tmp_path)
    running, active_folder = _start(tmp_path)
    try:
        assert (
            orphaned_folder.is_dir()
        )  # the second process did not remove the first one's directory
        killed.kill()
        killed.wait()
        with ScratchFolder(tmp_path) as scratch:
            assert set(tmp_path.iterdir()) == {active_folder, scratch.path}
            assert (active_folder / "api.sock").exists()
            assert scratch.path.stat().st_mode & 0o777 == 0o700
        assert set(tmp_path.iterdir()) == {active_folder}
    finally:
        for process in (killed, running):
            process.kill()
            process.communicate()


def test_unlocked_folder_is_kept_for_a_grace_period(tmp_path: Path) -> None:
    """An unlocked directory is kept for a grace period, because it may be brand new."""
    fresh, abandoned, foreign = (tmp_path / name for name in (f"{PREFIX}1", f"{PREFIX}2", "other"))
    for path in (fresh, abandoned, foreign):
        path.mkdir()
    os.utime(abandoned, (1, 1))
    os.utime(foreign, (1, 1))
    ScratchFolder(tmp_path).remove()
    assert set(tmp_path.iterdir()) == {fresh, foreign}


class IsolatedTempGateway(Gateway):
    """A gateway with its own temporary directory."""

    temporary: Path

    def command(self) -> list[str]:
        return ["env", f"TMPDIR={self.temporary}", *super().command()]

    def files(self) -> set[str]:
        """Return the temporary and state files, ignoring the parts of names that vary."""
        state = self.folder / "state"
        paths = [*self.temporary.rglob("*"), *state.rglob("*")]
        return {path.name.partition(PREFIX)[0] or PREFIX for path in paths}


@pytest.fixture
def isolated_gateway() -> Iterator[IsolatedTempGateway]:
    cluster = Cluster()
    processes = {"workers": 2, "shutdown_delay": 0, "drain_timeout": 1}
    instance = IsolatedTempGateway(cluster, {"hostnames": ["gw.test"], "processes": processes})
    instance.edit_config({"state": {"dir": str(instance.folder / "state")}})
    cluster.gateways.append(instance)
    # Keep the path short, because a Unix socket path is limited to 107 bytes.
    with tempfile.TemporaryDirectory(prefix="tidy-") as folder:
        instance.temporary = Path(folder)
        yield instance
        cluster.stop()


STATE_FILES = {
    "snapshot",
    "generation",
    "desired",
    "desired.generation",
    "desired.changes",
    "dns-gateways.json",
}
"""Permanent files that are written shortly after startup."""


def test_repeated_kills_do_not_accumulate_files(isolated_gateway: IsolatedTempGateway) -> None:
    """Sockets, tokens and partially written files are cleaned up."""
    isolated_gateway.start()
    files, folders = isolated_gateway.files(), len(list(isolated_gateway.temporary.iterdir()))

    def added_files() -> set[str]:
        added = isolated_gateway.files() - files
        return {name if name in STATE_FILES else name.partition("-")[0] for name in added}

    for _ in range(2):
        isolated_gateway.signal(signal.SIGKILL)
        isolated_gateway.kill()
        for partial_file in ("snapshot.new", "identity.seed.new", "operator.json.new"):
            (isolated_gateway.folder / "state" / partial_file).touch()
        isolated_gateway.start()
        # The running gateway may be in the middle of replacing a file.
        wait_until(lambda: added_files() <= STATE_FILES, description=added_files)
        assert len([*(isolated_gateway.folder / "state").glob("desired.changes-*")]) <= 2
        assert len(list(isolated_gateway.temporary.iterdir())) == folders
    isolated_gateway.terminate()
    assert list(isolated_gateway.temporary.iterdir()) == []


def test_memory_is_used_if_every_temporary_directory_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "gettempdir", Mock(side_effect=FileNotFoundError))
    monkeypatch.setattr("smartgw.base.os.scratch._MEMORY", tmp_path)
    with ScratchFolder() as folder:
        assert folder.path.parent == tmp_path
        assert folder.path in folders_in_use([os.geteuid()])
