"""Atomic replacement of files."""

import errno
import os
import stat
from pathlib import Path
from unittest.mock import Mock

import pytest

from smartgw_hosts import keyfile
from smartgw_hosts.files import open_atomic, remove_file, write_atomic


def test_the_file_is_synced_before_the_rename_and_its_directory_after(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "file"
    synced = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append((os.fstat(fd).st_ino, path.exists())))
    write_atomic(tmp_path / "volatile", "text", sync=False)
    write_atomic(path, "text")
    assert synced == [(path.stat().st_ino, False), (tmp_path.stat().st_ino, True)]


@pytest.mark.parametrize(("umask", "mode"), [(0, 0o600), (0o077, 0o644)])
def test_the_mode_ignores_the_umask(tmp_path: Path, umask: int, mode: int) -> None:
    previous = os.umask(umask)
    try:
        write_atomic(tmp_path / "file", "text", mode=mode)
    finally:
        os.umask(previous)
    assert stat.S_IMODE((tmp_path / "file").stat().st_mode) == mode


def test_a_failed_write_leaves_only_the_old_file(tmp_path: Path) -> None:
    write_atomic(tmp_path / "file", "old")
    with pytest.raises(KeyboardInterrupt), open_atomic(tmp_path / "file"):
        raise KeyboardInterrupt
    assert [path.read_text() for path in tmp_path.iterdir()] == ["old"]


def test_writers_with_random_names_can_overlap(tmp_path: Path) -> None:
    with open_atomic(tmp_path / "file", random_name=True) as slow:
        with open_atomic(tmp_path / "file", random_name=True) as fast:
            fast.write(b"fast")
        slow.write(b"slow")
    assert [path.read_text() for path in tmp_path.iterdir()] == ["slow"]


def test_new_directories_keys_and_deletions_are_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = tmp_path / "state" / "keys" / "host.seed"
    synced = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append((os.fstat(fd).st_ino, key.exists())))
    keyfile.make_folder(key)
    assert {inode for inode, _ in synced} == {path.stat().st_ino for path in key.parents[1:3]}
    keyfile.generate(key)
    # A key that appeared before its content would block every later start.
    assert synced[2:] == [(key.stat().st_ino, False), (key.parent.stat().st_ino, True)]
    remove_file(key)
    assert synced[4:] == [(key.parent.stat().st_ino, False)]


@pytest.mark.parametrize("has_links", [True, False])
def test_an_exclusive_write_keeps_an_existing_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_links: bool
) -> None:
    if not has_links:
        monkeypatch.setattr(os, "link", Mock(side_effect=PermissionError))
    with open_atomic(tmp_path / "file", overwrite=False) as file:
        file.write(b"first")
    with pytest.raises(FileExistsError), open_atomic(tmp_path / "file", overwrite=False) as file:
        file.write(b"second")
    assert [path.read_text() for path in tmp_path.iterdir()] == ["first"]


def test_a_full_disk_error_names_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space")))
    with pytest.raises(OSError, match="No space") as caught:
        write_atomic(tmp_path / "file", "text")
    assert caught.value.filename == str(tmp_path / "file")
    assert not list(tmp_path.iterdir())
