"""The stored bytes of every kind of record stay the same across versions."""

import json

import pytest

from smartgw.features.certificates.data.records import CERTIFICATES, CertificateRecord
from smartgw.state.kinds import UnreadableRecord, all_kinds, decode, encode, kind_of
from tests.support.release.golden import GOLDEN, RELEASES

# Each line is a key and its stored value. Never edit a line that was part of a release.
FILES = [GOLDEN.parent / "records.txt", *(release / "state.txt" for release in RELEASES)]
LINES = [line for path in FILES for line in path.read_text("utf-8").splitlines()]
RECORDS = [(key, value.encode()) for key, value in (line.split(" ", 1) for line in LINES)]
SHARED = [(key, value) for key, value in RECORDS if kind_of(key) != CERTIFICATES]
CERTIFICATE_RECORDS = [record for record in RECORDS if record not in SHARED]


def kind_id(value: object) -> str:
    return kind_of(value) if isinstance(value, str) else ""


def test_every_kind_has_a_golden_record() -> None:
    stored = {(kind_of(key), json.loads(value)["v"]) for key, value in SHARED}
    missing = {(kind.prefix, kind.version) for kind in all_kinds()} - stored
    assert not missing, "add a record of each new kind or version to tests/data/records.txt"


@pytest.mark.parametrize(("key", "value"), SHARED, ids=kind_id)
def test_records_are_written_as_they_were_stored(key: str, value: bytes) -> None:
    """Gateways of different versions produce the same bytes for a record."""
    assert encode(decode(key, value)) == value


@pytest.mark.parametrize(("key", "value"), CERTIFICATE_RECORDS, ids=kind_id)
def test_certificates_are_written_as_they_were_stored(key: str, value: bytes) -> None:
    assert CertificateRecord.decode(key, value).encode() == value


@pytest.mark.parametrize(("key", "value"), SHARED, ids=kind_id)
def test_unknown_fields_and_wrong_types_are_unreadable(key: str, value: bytes) -> None:
    """No field is ignored or coerced, and the error is safe to log."""
    stored = json.loads(value)
    deeply_nested = json.loads("[" * 300 + "]" * 300)
    changes = [{"unknown\n" * 50: None}, {"unknown": deeply_nested}]
    changes += [{name: [[None]]} for name in stored]
    changes += [{name: str(old)} for name, old in stored.items() if isinstance(old, int | float)]
    for change in changes:
        with pytest.raises(UnreadableRecord) as raised:
            decode(key, json.dumps(stored | change).encode())
        if change != {"unknown": deeply_nested}:
            assert raised.value.newer == change.keys().isdisjoint(stored)
        assert str(raised.value).isprintable()
        assert len(str(raised.value)) < 200
