"""After a restart, a large cache continues its journal instead of being written again."""

import pytest

from smartgw.features.apps.records import register
from smartgw.state import disk_cache
from smartgw.state.config_state import ConfigState, Draft, KeyValueEntry
from smartgw.state.disk.bundle import ALL_TENANTS, BundleScope
from smartgw.state.kinds import encode, key_of
from tests.support.gateways.gateway import seed_file


def with_app(state, app_id):
    draft, app, revision = Draft(state), register(app_id=app_id), state.revision + 1
    draft.apply_entry(KeyValueEntry(key_of(app), encode(app), revision, 5.0))
    return draft.build(revision, "bucket")[0]


@pytest.mark.parametrize("event", [None, "torn write", "write by the previous process"])
async def test_the_journal_is_continued_only_if_it_ends_as_it_was_read(
    tmp_path, monkeypatch, event
):
    monkeypatch.setattr(disk_cache, "SMALL_BUNDLE_RECORDS", 0)
    seed = seed_file(tmp_path / "cluster.seed", "the cluster")
    state = with_app(ConfigState(), "shop")

    def process():
        scope = BundleScope("c1", "gw-1", ALL_TENANTS)
        return disk_cache.StateFileWriter(tmp_path, scope, seed, lambda: state)

    first, second = process(), process()
    first.flush(1.0)
    state = with_app(state, "blog")
    first.flush(2.0)
    bundle = (tmp_path / "desired").read_bytes()
    if event == "torn write":
        (journal,) = tmp_path.glob("desired.changes-*")
        journal.write_bytes(journal.read_bytes() + b"smartgw-changes 1 ")
    restored = (await second.restore()).state
    assert restored.full_diff() == state.full_diff()
    if event == "write by the previous process":
        state = with_app(state, "wiki")
        first.flush(3.0)
    await first.stop()
    state = with_app(restored, "docs")
    second.flush(4.0)
    await second.stop()
    assert ((tmp_path / "desired").read_bytes() == bundle) == (event is None)
    assert process().read().state.digest == state.digest
