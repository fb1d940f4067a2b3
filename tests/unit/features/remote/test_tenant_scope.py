"""Tests which records a remote gateway receives and persists."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.encryption import DecryptionError, Encryptor, RemoteEncryptor
from smartgw.base.secrets import Secret, secret_key
from smartgw.control.tenants.records import Tenant
from smartgw.features.apps.records import PLATFORM, App, RulesHead
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.features.remote.service import BundleCache
from smartgw.features.remote.source import BundleSource, StateSubset
from smartgw.features.remote.verify import BundleRecipient, VerifiedBundle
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
from tests.support.api.tokens import remote_gateway
from tests.support.gateways.gateway import identity_of
from tests.support.gateways.tenant_gateways import SIGNER

KEY = SIGNER.public_key
TENANT_RECORDS: list[Record] = [
    App("shop", tenant="acme"),
    RulesHead("shop", b"{}"),
    RulesHead(PLATFORM, b'{"plugins":[{"headers":{"request":{"set":{"a":"secret:all"}}}}]}'),
    Secret(None, "all", "AAAA"),
    Secret("acme", "own", "AAAA"),
    Tenant("acme", networks=("10.0.0.0/8",)),
]
FOREIGN_RECORDS: list[Record] = [
    App("bank", tenant="beta"),
    RulesHead("bank", b"{}"),
    ApiKey("0" * 12, "0" * 64, ("*",), tenant="beta"),
    *(Secret("beta", "own", "AAAA"), Secret(None, "unused", "AAAA")),
    *(Tenant("beta"), remote_gateway("edge", ("acme",), "0" * 64)),
    Enrollment("both", KEY, "c1", ("bank", "shop", "ba*", "s*")),
    Enrollment("theirs", KEY, "c1", ("bank",)),
    Enrollment("far", KEY, "c2", ("shop",)),
    EnrollmentToken("t", "0" * 64, ("*",), 2, 1.0, "", "c1", (("dials", KEY), ("theirs", KEY))),
]
SCOPE, EDGE = BundleScope("c1", "edge", ("acme",)), BundleRecipient("c1", "edge", [KEY])


def with_records(state: ConfigState, *records: Record) -> ConfigState:
    after = state.with_change({key_of(record): record for record in records})[0]
    return replace(after, revision=state.revision + 1)


def scope_of(state: ConfigState) -> StateSubset:
    scope = StateSubset("c1", ["acme"])
    scope.update(state)
    return scope


def test_other_tenants_are_excluded() -> None:
    """Other tenants' apps are excluded, even from the enrollment of a shared host."""
    values = scope_of(with_records(ConfigState(), *TENANT_RECORDS, *FOREIGN_RECORDS)).values
    hosts = Enrollment("both", KEY, "c1", ("shop", "s*")), Enrollment("dials", KEY, "c1", ("*",))
    assert {decode(key, value) for key, value in values.items()} == {*TENANT_RECORDS, *hosts}


@pytest.mark.parametrize(
    ("tenants", "readable"), [(["acme"], {"acme"}), (["acme", "default"], {"acme", None})]
)
def test_a_gateway_can_decrypt_only_its_own_secrets(
    tenants: list[str], readable: set[str | None]
) -> None:
    """Sources agree on the ciphertext, even while their primary encryption keys differ."""
    old, new, edge = map(identity_of, ("old", "new", "edge"))
    secrets = [
        Secret(tenant, "all", Encryptor([old]).seal(secret_key(tenant, "all"), b"value"))
        for tenant in ("acme", "beta", None)
    ]
    state = with_records(ConfigState(), *TENANT_RECORDS, *secrets)
    first, second = (
        StateSubset("c1", tenants, Encryptor(keys), edge.public_key)
        for keys in ([old, new], [new, old])
    )
    first.update(state)
    second.update(state)
    assert first.values == second.values

    def readable_with(encryptor: Encryptor) -> set[str | None]:
        owners = set()
        for key, value in first.values.items():
            if isinstance(secret := decode(key, value), Secret):
                with suppress(DecryptionError):
                    assert encryptor.open(key, secret.sealed) == b"value"
                    owners.add(secret.tenant)
        return owners

    assert readable_with(RemoteEncryptor(edge)) == readable
    assert readable_with(RemoteEncryptor(identity_of("thief"))) == set()
    assert readable_with(Encryptor([old])) == set()


def test_a_host_keeps_the_policy_of_its_join_token() -> None:
    """A remote gateway gets enrollments instead of tokens."""
    token = EnrollmentToken("t", "0" * 64, ("*",), 1, 1.0, "", "c1", (("h", KEY),), policy="staff")
    values = scope_of(with_records(ConfigState(), *TENANT_RECORDS, token)).values
    expected = Enrollment("h", KEY, "c1", ("*",), policy="staff")
    assert decode(key_of(expected), values[key_of(expected)]) == expected


MOVES = [App("shop", tenant="beta"), App("bank", tenant="acme"), App("sale", tenant="acme")]


@given(
    st.lists(
        st.dictionaries(st.sampled_from([*TENANT_RECORDS, *FOREIGN_RECORDS, *MOVES]), st.booleans())
    )
)
def test_scope_depends_only_on_the_state(changes: list[dict[Record, bool]]) -> None:
    """Every sequence of changes to a state gives the same records."""
    state = with_records(ConfigState(), *TENANT_RECORDS, *FOREIGN_RECORDS)
    incremental = scope_of(state)
    for change in changes:
        state = state.with_change(
            {key_of(record): record if put else None for record, put in change.items()}
        )[0]
        incremental.update(state)
        fresh = scope_of(state)
        assert incremental.values == fresh.values
        assert incremental.checksums.version == fresh.checksums.version


async def bundle_files(*changes: list[Record]) -> list[bytes]:
    """Return the full bundle after the first change, then a diff for each later change."""
    source, state, base_version, files = BundleSource(None), ConfigState(), "", []
    for records in changes:
        state = with_records(state, *records)
        files.append(
            await source.build_update(base_version, state, SCOPE, SIGNER, True, None) or b""
        )
        base_version = scope_of(state).checksums.version
    return files


async def test_diff_applies_only_to_its_base_bundle() -> None:
    """Skipped diffs and conflicting records are detected."""
    rival = App("rival", "shop", tenant="acme")
    full_bundle, first, second = await bundle_files(TENANT_RECORDS, [MOVES[2]], [rival])
    applied = VerifiedBundle().apply(full_bundle, EDGE, HighestSeen())
    with pytest.raises(SnapshotRefused, match="bad_checksum"):
        applied.apply(second, EDGE, applied.seen)
    with pytest.raises(SnapshotRefused, match="bad_record: shop is claimed by both"):
        applied.apply(first, EDGE, applied.seen).apply(second, EDGE, applied.seen)


def test_the_disk_has_the_last_bundle_or_none(tmp_path: Path) -> None:
    """A restart also loads the diffs, because the bundle is stale without them."""
    persisted, applied = BundleCache(tmp_path, None, EDGE), VerifiedBundle()
    for data in asyncio.run(
        bundle_files(TENANT_RECORDS, [MOVES[2]], [MOVES[0]], [App("elsewhere")])
    ):
        applied = applied.apply(data, EDGE, applied.seen)
        persisted.add(data, applied)
        persisted.prepare_write()(1.0)
        reloaded = BundleCache(tmp_path, None, EDGE)
        assert (reloaded.read() or VerifiedBundle()).desired.version == applied.seen.version
        assert reloaded.seen == applied.seen
    next(tmp_path.glob("desired.changes-*")).unlink()
    assert reloaded.read() is None
    assert reloaded.folder.refused is FileRejectReason.ROLLED_BACK


async def test_new_cluster_key_is_persisted(tmp_path: Path) -> None:
    """After a rotation, the stored bundle must not need the old key."""
    persisted, (full_bundle, empty_diff) = (
        BundleCache(tmp_path, None, EDGE),
        await bundle_files(TENANT_RECORDS, []),
    )
    applied, needs_write = VerifiedBundle().apply(full_bundle, EDGE, HighestSeen()), []
    for data in (
        full_bundle,
        empty_diff,
        DELTA_FORMAT.seal(DELTA_FORMAT.body(empty_diff, KEY), identity_of("new")),
    ):
        persisted.add(data, applied)
        needs_write.append(persisted.full)
    assert needs_write == [False, False, True]


def test_old_token_expires_after_a_day() -> None:
    """The token expires even if the new one was never used."""
    rotated = remote_gateway("edge", (), "old").rotated("lost", 0).rotated("new", 80_000)
    assert [rotated.accepts("old", now) for now in (86_399, 86_400)] == [True, False]
