"""A restore never returns a deleted app to a former owner or an earlier epoch."""

from dataclasses import replace

import pytest

from smartgw.features.apps.deleted import marker_for
from smartgw.features.apps.records import App
from smartgw.features.changes.backup.archive import BucketSnapshot, Records
from smartgw.features.changes.backup.restore import review_restore, with_lasting_changes
from smartgw.state.config_state import KeyValueEntry
from smartgw.state.kinds import Record, decode, encode, key_of

EAST = App("shop", owner="east", owner_epoch=1)
WEST = App("shop", owner="west", owner_epoch=3)


def stored(record: Record, time: float = 0.0) -> Records:
    return {key_of(record): KeyValueEntry(key_of(record), encode(record), 1, time)}


def restored(backed_up: Record, current: Record) -> Record:
    backup = BucketSnapshot(revision=1, records=stored(backed_up))
    entry = with_lasting_changes(backup, stored(current)).records[key_of(backed_up)]
    return decode(entry.key, entry.value or b"")


@pytest.mark.parametrize("owner", ["west", "any", None])
def test_a_restored_app_gets_its_last_placement(owner: str | None) -> None:
    last = replace(WEST, owner=owner)
    assert restored(EAST, marker_for(last)) == last
    assert restored(replace(EAST, owner_epoch=2, moving_to="west"), marker_for(last)) == last
    assert restored(last, marker_for(EAST)) == last


def test_another_tenants_app_leaves_only_its_epoch() -> None:
    assert restored(EAST, marker_for(replace(WEST, tenant="rival"))) == replace(EAST, owner_epoch=3)


@pytest.mark.parametrize(("deleted_at", "owner"), [(20, "west"), (5, "north")])
def test_a_reused_id_gives_no_owner_but_a_handover_does(deleted_at: float, owner: str) -> None:
    rival = App("shop", tenant="rival", owner="north", owner_epoch=5)
    current = {**stored(marker_for(WEST), deleted_at), **stored(rival, 30)}
    backup = BucketSnapshot(revision=1, records=stored(EAST, 10))
    records = with_lasting_changes(backup, current).records
    assert records[key_of(EAST)].value == encode(App("shop", owner=owner, owner_epoch=5))
    effects = review_restore(records, current).by_cause[key_of(EAST)]
    assert any(f"go to {owner};" in effect.message for effect in effects)


def test_an_app_that_has_not_moved_keeps_its_owner_over_another_tenants() -> None:
    assert restored(EAST, replace(EAST, tenant="rival", owner="west")) == EAST


@pytest.mark.parametrize("tenant", ["rival", None])
def test_a_restore_warns_if_the_last_owner_is_forgotten(tenant: str | None) -> None:
    current = stored(marker_for(replace(EAST, tenant=tenant, owner_epoch=3)))
    backup = with_lasting_changes(BucketSnapshot(revision=1, records=stored(EAST)), current)
    effects = review_restore(backup.records, current).effects
    assert any("apps move shop" in effect.message for effect in effects) == (tenant == "rival")


def test_a_restore_keeps_the_later_marker() -> None:
    assert restored(marker_for(EAST), WEST) == marker_for(WEST)
    assert restored(marker_for(EAST), marker_for(WEST)) == marker_for(WEST)
    assert restored(marker_for(WEST), marker_for(EAST)) == marker_for(WEST)
