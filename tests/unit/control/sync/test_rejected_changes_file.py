"""The file that persists rejected changes across restarts."""

from pathlib import Path

import pytest

from smartgw.control.sync import applier
from smartgw.control.sync.applier import TrackedChangeFile
from smartgw.control.sync.nacks import TrackedChange
from smartgw.state.disk.folder import retired_key_file
from smartgw_hosts import keyfile
from tests.support.gateways.gateway import seed_file


def test_a_file_of_an_unknown_key_is_reported_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "changes.probation"
    old, new = (keyfile.load(seed_file(tmp_path / name, name)) for name in ("old", "new"))
    file = TrackedChangeFile(path, old)
    file.write(TrackedChange((2,), 1, {}))
    file.close()
    for _ in range(2):
        file = TrackedChangeFile(path, new)
        assert file.read() == []
        file.write()
        file.close()
    assert caplog.text.count("ignoring") == 1


def test_rejected_changes_survive_a_key_rotation(tmp_path: Path) -> None:
    path, seed = tmp_path / "changes.rejected", tmp_path / "new"
    old, new = (keyfile.load(seed_file(tmp_path / name, name)) for name in ("old", "new"))
    change = TrackedChange((2,), 1, {})
    file = TrackedChangeFile(path, old)
    file.write(change)
    file.close()

    retired_key_file(seed).write_text(old.public_key.text)
    for _ in range(2):
        file = TrackedChangeFile(path, new, seed)
        assert file.read() == [change]
        file.write(change)
        file.close()
        retired_key_file(seed).unlink(missing_ok=True)


def test_only_the_first_start_after_a_boot_is_excused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A loss of power is not a crash, but a crash that follows it is."""
    monkeypatch.setattr(applier, "_BOOT_ID", tmp_path / "boot_id")
    identity = keyfile.load(seed_file(tmp_path / "key", "key"))
    excused = []
    for boot in ("first", "first", "second", "second"):
        (tmp_path / "boot_id").write_text(boot)
        file = TrackedChangeFile(tmp_path / "changes.probation", identity)
        file.read()
        excused.append(file.predates_boot)
        file.write(TrackedChange((2,), 1, {}))
        file.close()
    assert excused == [False, False, True, False]
