"""The cluster keys that a tunnel host stores."""

from pathlib import Path

import pytest

from smartgw.features.hosts.tunnels.keys import PinState, pin_state
from smartgw_hosts.tunnel.pins import PinnedKeys
from tests.support.gateways.gateway import identity_of

OLD, NEW, NEWER = (identity_of(name).public_key for name in ("old", "new", "newer"))


def test_a_retired_key_stays_retired_after_restarts(tmp_path: Path) -> None:
    path = tmp_path / "state/pins"
    pins = PinnedKeys([OLD], path)
    assert not pins.replace(frozenset({OLD}))
    assert not path.exists()
    for keys in ({OLD, NEW}, {NEW}, {NEW, NEWER}, {NEWER}):
        assert pins.replace(frozenset(keys))
        pins = PinnedKeys([OLD], path)
        assert pins.keys == keys
    for key in (OLD, NEW):
        with pytest.raises(OSError, match="retired by a key rotation"):
            PinnedKeys([OLD, NEW], path).verify(key)


def test_a_new_pin_replaces_the_stored_keys(tmp_path: Path) -> None:
    path = tmp_path / "pins"
    PinnedKeys([OLD], path).replace(frozenset({NEW}))
    assert PinnedKeys([OLD, NEWER], path).keys == {NEWER}
    assert not PinnedKeys([], path).keys


def test_a_key_that_cannot_be_stored_is_used_but_not_confirmed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    obstacle = tmp_path / "state"
    obstacle.touch()
    pins = PinnedKeys([OLD], obstacle / "pins")
    assert not pins.replace(frozenset({OLD, NEW}))
    pins.verify(NEW)
    assert pins.stored == {OLD}
    assert "cannot store the cluster's keys" in caplog.text
    obstacle.unlink()
    assert pins.replace(frozenset({OLD, NEW}))


@pytest.mark.parametrize("content", ["", "{}", '{"keys": [], "retired": []}', '{"keys": ["x"]}'])
def test_a_damaged_file_does_not_revive_the_original_pin(tmp_path: Path, content: str) -> None:
    path = tmp_path / "pins"
    path.write_text(content)
    with pytest.raises(ValueError, match="cannot read the stored cluster keys"):
        PinnedKeys([OLD], path)


def test_only_a_host_with_exactly_the_current_keys_is_ready() -> None:
    assert pin_state([NEW, OLD], [OLD, NEW]) is PinState.READY
    assert pin_state([], [OLD, NEW]) is PinState.READY
    assert pin_state([OLD], [OLD, NEW]) is PinState.MISSING_KEY
    assert pin_state([OLD, NEW], [NEW]) is PinState.RETIRED_KEY
    assert pin_state(None, [NEW]) is PinState.UNKNOWN
