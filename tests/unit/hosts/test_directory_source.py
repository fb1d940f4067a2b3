"""Which apps a directory's files describe, and when a change counts."""

import os
from pathlib import Path

import pytest

from smartgw_hosts.containers.app_file import parse_app_file
from smartgw_hosts.containers.directory import MAX_FILE_BYTES, SCAN_SECONDS, DirectorySource
from smartgw_hosts.containers.labels import LabelError
from smartgw_hosts.containers.model import BackendTls, Container
from smartgw_hosts.tunnel.inventory import AppTimes

FUTURE = 4_000_000_000
"""A time of writing that never looks old, so that only the test's clock lets a file settle."""


def parse(text: str, name: str = "shop.toml") -> list[Container]:
    return parse_app_file(name, text, modified=1)


def test_the_keys_are_the_labels_and_a_table_is_a_group() -> None:
    shop, admin = parse(
        """
        address = "http://10.0.0.5:3000"
        hostnames = ["a.example", "b.example"]
        smartgw.policy = "staff"
        sleep-after = "15m"
        expire-after = 60
        expires-at = 2027-01-31T12:00:00Z
        [admin]
        app = "console"
        port = 9001
        http2 = true
        """
    )
    assert (shop.app, shop.address, shop.source) == ("shop", ("10.0.0.5", 3000), "file shop.toml")
    assert shop.hostnames == ("a.example", "b.example")
    assert (admin.app, admin.address, admin.http2) == ("console", ("10.0.0.5", 9001), True)
    assert shop.policy == admin.policy == "staff"
    assert shop.times == admin.times == AppTimes(900, 60, 1_801_396_800)


def test_addresses() -> None:
    assert parse("port = 80")[0].address == parse("address = 80")[0].address == ("localhost", 80)
    assert parse('address = "unix:/run/a.sock"')[0].socket == "/run/a.sock"
    assert parse('address = "https://nas.lan"')[0].tls == BackendTls("nas.lan", verify=True)
    assert parse('address = "https://nas.lan"\nhttps = true')[0].tls == BackendTls()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "needs one of the keys port and address"),
        ("port = 1\naddress = 2", "but not both"),
        ("port = 1\npolicy = staff", "^line 2: Invalid value; write each line as"),
        ("adress = 1", r"^unknown key 'adress'; did you mean address\?"),
        ("port = 70000", "^key port is '70000', but must be a port"),
        ('port = "web"', "^key port is 'web', but must be a number"),
        ('port = 1\nsleep-after = "soon"', "^key sleep-after is 'soon', but must be a duration"),
        ("port = 1\nexpires-at = 2027-01-31", "must be a time with a UTC offset"),
        ('address = "http://anna:secret@a"', "^key address must be (?!.*secret)"),
        ('address = "http://a/base"', "a URL without a path"),
        ("port = " + "[" * 5000, "write each line as"),
    ],
    ids=lambda text: text[:20],
)
def test_an_error_names_the_key_or_line_and_the_fix(text: str, message: str) -> None:
    with pytest.raises(LabelError, match=message):
        parse(text)


def test_a_file_with_another_name_needs_the_key_app() -> None:
    with pytest.raises(LabelError, match="add the key app"):
        parse("port = 1", "shop - Copy.toml")
    assert parse('port = 1\napp = "shop"', "Shop 2.toml")[0].app == "shop"


class Directory:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.source = DirectorySource(path)
        self.now = 0.0

    def write(self, name: str, content: bytes) -> None:
        (self.path / name).write_bytes(content)
        os.utime(self.path / name, (FUTURE, FUTURE))

    def ports(self, polls: int = 2) -> dict[str, int]:
        for _ in range(polls):
            self.now += SCAN_SECONDS + 0.01
            self.source.poll(self.now)
        return {each.app: each.address[1] for each in self.source.inventory().containers}

    @property
    def problems(self) -> str:
        return "\n".join(map(str, self.source.inventory().problems))


@pytest.fixture
def directory(tmp_path: Path) -> Directory:
    return Directory(tmp_path)


def test_only_app_files_count_and_a_broken_one_affects_no_other(directory: Directory) -> None:
    directory.write("shop.toml", b'\xef\xbb\xbfport = 1\r\npolicy = "staff"\r\n')
    for name in (".shop.toml.swp", "shop.toml~", "#shop.toml#", ".#shop.toml", "shop.toml.bak"):
        directory.write(name, b"\0")
    (directory.path / "folder.toml").mkdir()
    os.mkfifo(directory.path / "pipe.toml")
    assert (directory.ports(), directory.problems) == ({"shop": 1}, "")
    directory.write("wide.toml", "port = 2".encode("utf-16"))
    directory.write("big.toml", b"#" * (MAX_FILE_BYTES + 1))
    assert directory.ports() == {"shop": 1}
    assert "file wide.toml: cannot be read: not UTF-8 text; save it as UTF-8" in directory.problems
    assert "file big.toml: cannot be read: larger than" in directory.problems


def test_a_file_counts_only_once_it_has_stopped_changing(directory: Directory) -> None:
    for part in (b"", b"port = 30", b"port = 3000"):
        directory.write("shop.toml", part)
        assert (directory.ports(polls=1), directory.problems) == ({}, "")
    assert directory.ports(polls=1) == {"shop": 3000}


def test_a_save_by_renaming_does_not_remove_the_app(directory: Directory) -> None:
    directory.write("shop.toml", b"port = 1")
    assert directory.ports() == {"shop": 1}
    (directory.path / "shop.toml").rename(directory.path / "shop.toml~")
    assert directory.ports(polls=1) == {"shop": 1}
    directory.write("shop.toml", b"port = 22")
    assert directory.ports(polls=1) == {"shop": 1}
    assert directory.ports(polls=1) == {"shop": 22}


def test_a_broken_edit_keeps_the_last_valid_version_until_removal(directory: Directory) -> None:
    directory.write("shop.toml", b"port = 1")
    assert directory.ports() == {"shop": 1}
    directory.write("shop.toml", b"prot = 22")
    assert directory.ports() == {"shop": 1}
    assert "did you mean port? (its last valid version is still served)" in directory.problems
    (directory.path / "shop.toml").unlink()
    assert (directory.ports(), directory.problems) == ({}, "")
    directory.path.rmdir()
    assert directory.ports() == {}
    assert "does not exist" in directory.problems
