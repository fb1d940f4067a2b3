"""Tests which records a remote gateway receives and persists (contract 16.8, 16.9)."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.secrets import Secret
from smartgw.features.apps.records import PLATFORM, App, RulesHead
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.features.remote.records import RemoteGateway
from smartgw.features.remote.service import BundleCache
from smartgw.features.remote.source import BundleSource, StateSubset
from smartgw.features.remote.verify import BundleRecipient, VerifiedBundle
from smartgw.features.tenants.records import Tenant
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.state.config_state import ConfigState
from smartgw.state.disk.bundle import (
    DELTA_FORMAT,
    BundleScope,
    FileRejectReason,
    HighestSeen,
    SnapshotRefused,
)
from smartgw.state.kinds import Record, decode, key_of
from smartgw_hosts.protocol.enrollment import Enrollment
from tests.support.gateway import identity_of
from tests.support.tenant_gateways import SIGNER

KEY = SIGNER.public_key
OWN: list[Record] = [
    App("shop", tenant="acme"),
    RulesHead("shop", b"{}"),
    RulesHead(PLATFORM, b'{"plugins":[{"headers":{"request":{"set":{"a":"secret:all"}}}}]}'),
    Secret(None, "all", "AAAA"),
    Secret("acme", "own", "AAAA"),
    Tenant("acme", networks=("10.0.0.0/8",)),
]
OTHERS: list[Record] = [
    App("bank", tenant="beta"),
    RulesHead("bank", b"{}"),
    ApiKey("0" * 12, "0" * 64, ("*",), tenant="beta"),
    *(Secret("beta", "own", "AAAA"), Secret(None, "unused", "AAAA")),
    *(Tenant("beta"), RemoteGateway("edge", ("acme",), "0" * 64)),
    Enrollment("both", KEY, "c1", ("bank", "shop", "ba*", "s*")),
    Enrollment("theirs", KEY, "c1", ("bank",)),
    Enrollment("far", KEY, "c2", ("shop",)),
    EnrollmentToken("t", "0" * 64, ("*",), 2, 1.0, "", "c1", (("dials", KEY), ("theirs", KEY))),
]
SCOPE, EDGE = BundleScope("c1", "edge", ("acme",)), BundleRecipient("c1", "edge", [KEY])


def having(desired: ConfigState, *records: Record) -> ConfigState:
    after = desired.with_change({key_of(record): record for record in records})[0]
    return replace(after, revision=desired.revision + 1)


def portion_of(desired: ConfigState) -> StateSubset:
    portion = StateSubset("c1", ["acme"])
    portion.update(desired)
    return portion


def test_nothing_of_other_tenants_is_in_it() -> None:
    """16.9: their apps are also removed from the enrollment of a shared host."""
    values = portion_of(having(ConfigState(), *OWN, *OTHERS)).values
    hosts = Enrollment("both", KEY, "c1", ("shop", "s*")), Enrollment("dials", KEY, "c1", ("*",))
    assert {decode(key, value) for key, value in values.items()} == {*OWN, *hosts}


MOVES = [App("shop", tenant="beta"), App("bank", tenant="acme"), App("sale", tenant="acme")]


@given(st.lists(st.dictionaries(st.sampled_from([*OWN, *OTHERS, *MOVES]), st.booleans())))
def test_each_source_comes_to_the_same(changes: list[dict[Record, bool]]) -> None:
    """16.5: every sequence of changes to a state gives the same records."""
    desired = having(ConfigState(), *OWN, *OTHERS)
    followed = portion_of(desired)
    for change in changes:
        desired = desired.with_change(
            {key_of(one): one if put else None for one, put in change.items()}
        )[0]
        followed.update(desired)
        fresh = portion_of(desired)
        assert followed.values == fresh.values
        assert followed.checksums.version == fresh.checksums.version


async def files_of(*changes: list[Record]) -> list[bytes]:
    """Return the full bundle after the first change, then a diff for each later change."""
    source, desired, have, files = BundleSource(), ConfigState(), "", []
    for records in changes:
        desired = having(desired, *records)
        files.append(await source.build_update(have, desired, SCOPE, SIGNER, True) or b"")
        have = portion_of(desired).checksums.version
    return files


async def test_a_difference_fits_one_bundle_only() -> None:
    """16.6: skipped diffs and conflicting records are detected."""
    rival = App("rival", "shop", tenant="acme")
    whole, first, second = await files_of(OWN, [MOVES[2]], [rival])
    taken = VerifiedBundle().apply(whole, EDGE, HighestSeen())
    with pytest.raises(SnapshotRefused, match="bad_checksum"):
        taken.apply(second, EDGE, taken.seen)
    with pytest.raises(SnapshotRefused, match="bad_record: shop is claimed by both"):
        taken.apply(first, EDGE, taken.seen).apply(second, EDGE, taken.seen)


def test_the_disk_has_the_last_bundle_or_none(tmp_path: Path) -> None:
    """16.8: a restart also loads the diffs, because the bundle is stale without them."""
    kept, taken = BundleCache(tmp_path, None, EDGE), VerifiedBundle()
    for data in asyncio.run(files_of(OWN, [MOVES[2]], [MOVES[0]], [App("elsewhere")])):
        taken = taken.apply(data, EDGE, taken.seen)
        kept.add(data, taken)
        kept.prepare_write()(1.0)
        again = BundleCache(tmp_path, None, EDGE)
        assert (again.read() or VerifiedBundle()).desired.version == taken.seen.version
        assert again.seen == taken.seen
    next(tmp_path.glob("desired.changes-*")).unlink()
    assert again.read() is None
    assert again.folder.refused is FileRejectReason.ROLLED_BACK


async def test_a_new_key_of_the_cluster_gets_to_the_disk(tmp_path: Path) -> None:
    """16.9: after a rotation, the stored bundle must not need the old key."""
    kept, (whole, same) = BundleCache(tmp_path, None, EDGE), await files_of(OWN, [])
    taken, wanted = VerifiedBundle().apply(whole, EDGE, HighestSeen()), []
    for data in (whole, same, DELTA_FORMAT.seal(DELTA_FORMAT.unverified(same), identity_of("new"))):
        kept.add(data, taken)
        wanted.append(kept.full)
    assert wanted == [False, False, True]


def test_an_old_token_ends_after_a_day() -> None:
    """16.9: the token expires even if the new one was never used."""
    rotated = RemoteGateway("edge", (), "old").rotated("lost", 0).rotated("new", 80_000)
    assert [rotated.accepts("old", now) for now in (86_399, 86_400)] == [True, False]
