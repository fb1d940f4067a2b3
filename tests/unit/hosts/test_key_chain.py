"""How a host that missed key rotations catches up."""

from dataclasses import replace
from pathlib import Path

import pytest

from smartgw_hosts.tunnel.key_chain import MAX_LINKS, KeyLink, encode_chain, read_chain
from smartgw_hosts.tunnel.pins import KeyNotPinned, PinnedKeys
from tests.support.gateways.gateway import identity_of


def key(name):
    return identity_of(name).public_key


def link(old, new):
    return KeyLink.sign(identity_of(old), key(new))


CHAIN = [link("a", "b"), link("b", "c"), link("c", "d")]


@pytest.mark.parametrize("pinned", ["a", "b", "c"])
def test_a_host_follows_several_rotations_and_retires_its_key(tmp_path: Path, pinned):
    PinnedKeys([key(pinned)], tmp_path / "pins").follow(read_chain(encode_chain(CHAIN)), key("d"))
    assert PinnedKeys([key(pinned)], tmp_path / "pins").keys == {key("d")}


@pytest.mark.parametrize(
    "chain",
    [
        pytest.param([], id="empty"),
        pytest.param(CHAIN[:2], id="ends elsewhere"),
        pytest.param([CHAIN[0], CHAIN[2]], id="gap"),
        pytest.param([link("d", "a")], id="backward"),
        pytest.param([replace(CHAIN[0], new=key("d").text)], id="signature on another key"),
        pytest.param([replace(link("d", "d"), old=key("a").text)], id="another signer"),
        pytest.param([replace(link("a", "d"), signature="?")], id="malformed"),
    ],
)
def test_a_broken_chain_changes_nothing(tmp_path: Path, chain):
    pins = PinnedKeys([key("a")], tmp_path / "pins")
    pins.follow(chain, key("d"))
    assert pins.keys == {key("a")}


@pytest.mark.parametrize("offered", ["a", "b", "other"])
def test_a_removed_machine_cannot_use_its_keys_once_the_host_has_caught_up(tmp_path: Path, offered):
    pins = PinnedKeys([key("a")], tmp_path / "pins")
    pins.follow(CHAIN, key("d"))
    pins.follow([*CHAIN, link("a", offered), link("b", offered)], key(offered))
    with pytest.raises(KeyNotPinned):
        pins.verify(key(offered))


@pytest.mark.parametrize(
    "data",
    [b"", b"{}", b'{"links": [1]}', b'{"links": [{}]}', encode_chain(CHAIN[:1] * (MAX_LINKS + 1))],
    ids=range(5),
)
def test_a_malformed_chain_is_refused(data):
    with pytest.raises(ValueError, match=r"links|JSON"):
        read_chain(data)
