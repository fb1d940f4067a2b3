"""Tests that host snapshots round-trip and that invalid files are rejected."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.features.hosts import cache
from smartgw.features.hosts.cache import HostSnapshot, decode, encode, encode_host
from smartgw.features.hosts.registry.records import KnownHost
from smartgw.state.disk.bundle import FileRejectReason, SnapshotRefused
from smartgw_hosts.protocol.messages import MAX_TEXT_BYTES
from tests.support.gateways.gateway import identity_of
from tests.support.samples.snapshots import HOST

CLUSTER_IDENTITY = identity_of("the cluster")


def snapshot_bytes(*hosts: KnownHost, cluster: str = "c1", generation: int = 7) -> bytes:
    return encode(
        map(encode_host, hosts),
        cluster=cluster,
        generation=generation,
        time=1_800_000_000.5,
        identity=CLUSTER_IDENTITY,
    )


def read(data: bytes, seen: int = 0) -> HostSnapshot:
    return decode(data, cluster="c1", keys=[CLUSTER_IDENTITY.public_key], min_generation=seen)


def rejection_reason(data: bytes, seen: int = 0) -> FileRejectReason:
    with pytest.raises(SnapshotRefused) as refused:
        read(data, seen)
    assert str(refused.value).isprintable()
    return refused.value.fault


DATA = snapshot_bytes(HOST)


@pytest.mark.parametrize("hosts", [(), (HOST,), (HOST, replace(HOST, host_id="h2"))])
def test_snapshot_round_trips(hosts: tuple[KnownHost, ...]) -> None:
    """The snapshot holds the last healthy hosts, a generation and its time."""
    assert read(snapshot_bytes(*hosts), seen=7) == HostSnapshot("c1", 7, 1_800_000_000.5, hosts)


texts = st.text(st.characters(exclude_categories=("Cc", "Cs")), min_size=1, max_size=20)
regions = texts.filter(lambda text: text.isprintable() and len(text.encode()) <= MAX_TEXT_BYTES)


@given(apps=st.lists(texts, max_size=4, unique=True), region=regions, weight=st.integers(1, 1000))
def test_any_host_is_read_back(apps: list[str], region: str, weight: int) -> None:
    """A host's description survives a restart unchanged."""
    description = replace(HOST.description, apps=tuple(apps), region=region, weight=weight)
    host = replace(HOST, description=description)
    assert read(snapshot_bytes(host)).hosts == (host,)


def test_truncated_at_every_byte() -> None:
    """A truncated snapshot is rejected at any length."""
    for length in range(len(DATA)):
        assert rejection_reason(DATA[:length]) in (
            FileRejectReason.TRUNCATED,
            FileRejectReason.MALFORMED,
        )
    assert rejection_reason(DATA[:-1]) is FileRejectReason.TRUNCATED
    assert rejection_reason(b"") is FileRejectReason.TRUNCATED


def test_every_bit_altered() -> None:
    """A snapshot with any flipped bit is rejected."""
    reasons = set()
    for index in range(len(DATA)):
        for bit in range(8):
            data = bytearray(DATA)
            data[index] ^= 1 << bit
            reasons.add(rejection_reason(bytes(data)))
    assert reasons <= {
        FileRejectReason.MALFORMED,
        FileRejectReason.BAD_SIGNATURE,
        FileRejectReason.FOREIGN_KEY,
        FileRejectReason.NEWER_FORMAT,
        FileRejectReason.TRUNCATED,
    }
    assert rejection_reason(DATA + b"\n") is FileRejectReason.MALFORMED


def test_foreign() -> None:
    """A snapshot from another cluster or signed by another key is rejected."""
    assert rejection_reason(snapshot_bytes(HOST, cluster="c2")) is FileRejectReason.FOREIGN_CLUSTER
    with pytest.raises(SnapshotRefused) as refused:
        decode(DATA, cluster="c1", keys=[identity_of("another").public_key], min_generation=0)
    assert refused.value.fault is FileRejectReason.FOREIGN_KEY


def test_newer_format(monkeypatch: pytest.MonkeyPatch) -> None:
    """A snapshot of a newer version is refused, not misread."""
    with monkeypatch.context() as patch:
        patch.setattr(cache, "HOST_SNAPSHOT_FORMAT", replace(cache.HOST_SNAPSHOT_FORMAT, version=2))
        data = snapshot_bytes(HOST)
    assert rejection_reason(data) is FileRejectReason.NEWER_FORMAT


def test_older_generation() -> None:
    """A restored older snapshot is rejected."""
    assert rejection_reason(DATA, seen=8) is FileRejectReason.ROLLED_BACK
    assert read(DATA, seen=7).generation == 7


def test_oversize(monkeypatch: pytest.MonkeyPatch) -> None:
    """An oversized file is rejected before it can exhaust memory."""
    monkeypatch.setattr(
        cache, "HOST_SNAPSHOT_FORMAT", replace(cache.HOST_SNAPSHOT_FORMAT, max_bytes=len(DATA))
    )
    assert read(DATA)
    monkeypatch.setattr(
        cache, "HOST_SNAPSHOT_FORMAT", replace(cache.HOST_SNAPSHOT_FORMAT, max_bytes=len(DATA) - 1)
    )
    assert rejection_reason(DATA) is FileRejectReason.OVERSIZE


def test_signed_but_malformed_snapshot_is_rejected() -> None:
    """A validly signed but malformed body is rejected without a crash."""
    for bad in ('{"id": "a.b"}', "[]", "7", '{"id": "h1", "boot": true}'):
        data = encode([bad], cluster="c1", generation=1, time=0, identity=CLUSTER_IDENTITY)
        assert rejection_reason(data) is FileRejectReason.MALFORMED


@given(st.binary(max_size=300))
def test_any_bytes_are_refused(data: bytes) -> None:
    """Arbitrary file content is rejected with a reason."""
    assert rejection_reason(data) in FileRejectReason
