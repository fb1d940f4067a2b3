"""What commands keep and say when their output cannot be written."""

import argparse
import errno
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from smartgw.client.errors import CommandError, explain_uncaught
from smartgw.client.files import write_file
from smartgw.client.output import print_secret

FULL = errno.ENOSPC, "No space left on device"


def test_a_failed_write_keeps_the_previous_file(tmp_path, monkeypatch):
    path = tmp_path / "example.zone"
    write_file(path, b"old")
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(*FULL)))
    with pytest.raises(CommandError, match=f"{path}: No space left on device; free up disk space"):
        write_file(path, b"new")
    assert [(file, file.read_bytes()) for file in tmp_path.iterdir()] == [(path, b"old")]


def test_a_write_keeps_a_link_and_the_permissions(tmp_path):
    path, link = tmp_path / "example.zone", tmp_path / "link"
    path.write_bytes(b"old")
    path.chmod(0o640)
    link.symlink_to(path)
    write_file(link, b"new")
    assert link.is_symlink()
    assert (path.read_bytes(), path.stat().st_mode & 0o777) == (b"new", 0o640)


def test_a_device_is_written_in_place():
    with pytest.raises(CommandError, match="/dev/full: No space"):
        write_file(Path("/dev/full"), b"text")


def test_a_lost_secret_is_reported_as_created(monkeypatch):
    monkeypatch.setattr("sys.stdout", Mock(write=Mock(side_effect=OSError(*FULL))))
    with pytest.raises(CommandError, match=r"the change was made.*Delete or revoke") as caught:
        print_secret(argparse.Namespace(json=False), {}, "hunter2", [])
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("code", [errno.EIO, errno.EACCES])
def test_an_error_without_a_file_is_not_blamed_on_one(code):
    assert explain_uncaught(OSError(code, "failed")) is None
    assert "/data: failed; " in explain_uncaught(OSError(code, "failed", "/data"))
