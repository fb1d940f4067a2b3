"""A backup file cannot be changed or forged without a secret key."""

import io
import json
from pathlib import Path

import pytest
from nacl.secret import Aead

from smartgw.base.encryption import Encryptor
from smartgw.features.changes.backup.envelope import EnvelopeError, decrypt, encrypt
from smartgw.features.gateways.local.backup_key import BackupKey, Recipient
from smartgw_hosts import keyfile
from smartgw_hosts.protocol.identity import Identity
from tests.support.gateways.machine_setup import seed_file

GATEWAY = Encryptor([Identity.from_seed(bytes(32))])


@pytest.fixture
def key(tmp_path: Path) -> BackupKey:
    return BackupKey(seed_file(tmp_path / "backup.key", "backup"))


def _file(content: bytes, key: BackupKey) -> bytes:
    return encrypt(content, GATEWAY, Recipient(key.public, Identity.from_seed(key.signer_seed)))


def test_both_keys_reject_every_truncation_change_and_splice(key: BackupKey) -> None:
    old, new = _file(b"monday", key), _file(b"friday", key)
    damaged = {new + b"\0", new + old, b"[" * 5000, b"[]\n"}
    for at in range(len(new)):
        damaged.add(new[:at])
        damaged.add(new[:at] + bytes([new[at] ^ 1]) + new[at + 1 :])
        damaged.add(new[:at] + old[at:])
    for reader in (key, GATEWAY):
        assert decrypt(io.BytesIO(new), reader) == b"friday"
        for data in damaged - {old, new}:
            with pytest.raises(EnvelopeError):
                decrypt(io.BytesIO(data), reader)


def test_a_signature_cannot_be_reused_for_other_content(key: BackupKey) -> None:
    file = io.BytesIO(_file(b"monday", key))
    header = file.readline()
    box = Aead(key.unseal(json.loads(header)["for_backup_key"]) or b"")
    edited = box.decrypt(file.read(), header).replace(b"monday", b"friday")
    with pytest.raises(EnvelopeError, match="altered"):
        decrypt(io.BytesIO(header + box.encrypt(edited, header)), key)


def test_the_encryption_key_is_the_backup_key_of_a_manual_setup(
    key: BackupKey, tmp_path: Path
) -> None:
    path = tmp_path / "encryption.seed"
    data = encrypt(b"monday", Encryptor([keyfile.generate(path)]), None)
    assert decrypt(io.BytesIO(data), BackupKey(path)) == b"monday"
    with pytest.raises(EnvelopeError, match="is not the backup key"):
        decrypt(io.BytesIO(data), key)
