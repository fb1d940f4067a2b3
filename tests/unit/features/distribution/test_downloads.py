"""What a gateway offers to new machines."""

import io
import platform
import sys
import zipfile
from pathlib import Path

import pytest

from smartgw.base.build import installer, record, wheels
from smartgw.features.distribution import commands
from smartgw.features.distribution.downloads import load_downloads
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.protocol.identity import Identity


@pytest.fixture
def pure(tmp_path: Path) -> Path:
    wheel = tmp_path / "smart_gateway-1.0-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr(record.RECORD, record.BuildRecord("", {}).as_json())
        archive.writestr("smart_gateway-1.0.dist-info/RECORD", "")
    installer.write_bundle(record.ROOT, [wheel], tmp_path / "bundle")
    return wheel


@pytest.fixture
def build(tmp_path: Path) -> Path:
    folder = tmp_path / "smartgw_native/0123"
    folder.mkdir(parents=True)
    (folder / "code.so").write_bytes(b"\0GLIBC_2.34\0")
    return folder


def test_a_build_becomes_a_wheel_for_its_platform(tmp_path: Path, pure: Path, build: Path) -> None:
    name, content = wheels.add_compiled(pure.name, pure.read_bytes(), build)
    for glibc, expected in ((34, name), (33, pure.name)):
        abi = f"cp3{sys.version_info.minor}{sys.abiflags}"
        names = [name, pure.name]
        chosen = installer.choose_wheel(names, abi=abi, machine=platform.machine(), glibc=glibc)
        assert chosen == expected
    zipfile.ZipFile(io.BytesIO(content)).extractall(tmp_path / "installed")
    installed = record.read(tmp_path / "installed")
    assert installed is not None
    assert list(installed.compiled) == ["smartgw_native/0123/code.so"]
    assert record.differences(installed, tmp_path / "installed") == {}


def test_a_build_invalidates_no_invitation(tmp_path: Path, pure: Path, build: Path) -> None:
    before = load_downloads(tmp_path / "bundle", None)
    after = load_downloads(tmp_path / "bundle", build)
    assert after.checksum.startswith(f"{before.checksum}_")
    assert before.files.keys() < after.files.keys()

    name, content = wheels.add_compiled(pure.name, pure.read_bytes(), build)
    (tmp_path / name).write_bytes(content)
    installer.write_bundle(record.ROOT, [pure, tmp_path / name], tmp_path / "sibling")
    sibling = load_downloads(tmp_path / "sibling", None)
    assert sibling.checksum == after.checksum
    assert sibling.files.keys() == after.files.keys()


def test_a_damaged_bundle_is_not_offered(tmp_path: Path, pure: Path) -> None:
    (tmp_path / "bundle" / pure.name).write_bytes(b"")
    with pytest.raises(ValueError, match="wrong checksum"):
        load_downloads(tmp_path / "bundle", None)


def test_a_large_cluster_keeps_each_kind_of_address() -> None:
    private = [f"https://10.0.0.{number}" for number in range(1, 50)]
    others = ["https://[fd00::1]", "https://api.example.com:8443"]
    urls = " ".join([*private[:2], *others])
    assert f'urls="{urls}";' in commands.checksum_command("0", [*private, *others])


def test_a_large_cluster_has_a_short_token() -> None:
    name = "https://api.apps.example.com:443"
    token = JoinToken(
        cluster="main",
        urls=(*(f"https://10.0.0.{number}:443" for number in range(1, 50)), name),
        pins=(Identity.from_seed(bytes(32)).public_key,),
        secret=f"join-0123456789ab.{'a' * 43}",
        apps=("shop",),
    )
    command = commands.short_command(name)
    text = commands.shorten_token(token, command).encode()
    assert len(f"{command} host --join {text}") <= commands.MAX_SHORT_LINE
    short = JoinToken.parse(text)
    assert (short.urls[0], short.urls[-1], short.pins) == (token.urls[0], name, token.pins)


@pytest.mark.parametrize("url", ['https://a"b', "https://$(id)", "https://a/;id", "https://a b"])
def test_a_url_cannot_inject_shell_text(url: str) -> None:
    with pytest.raises(ValueError, match=r"must|has|contains"):
        commands.checksum_command("0", [url])
