"""A backup file cannot be changed or forged without a secret key."""

import io
from itertools import pairwise, product
from pathlib import Path

import pytest
from nacl import bindings as sodium

from smartgw.base.encryption import Encryptor
from smartgw.features.changes.backup.envelope import Envelope, EnvelopeError, EnvelopeWriter
from smartgw.features.gateways.local.backup_key import BackupKey, Recipient
from smartgw_hosts import keyfile
from smartgw_hosts.protocol.identity import Identity
from tests.support.gateways.machine_setup import seed_file
from tests.support.state.backup_files import decrypt, encrypt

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
        assert decrypt(new, reader) == b"friday"
        for data in damaged - {old, new}:
            with pytest.raises(EnvelopeError):
                Envelope(io.BytesIO(data), reader)


def test_a_signature_cannot_be_reused_for_other_content(
    key: BackupKey, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Someone who knows a file's key can encrypt anything, but cannot sign it."""
    push = sodium.crypto_secretstream_xchacha20poly1305_push
    monkeypatch.setattr(
        sodium,
        "crypto_secretstream_xchacha20poly1305_push",
        lambda stream, chunk, *rest: push(stream, chunk.replace(b"monday", b"friday"), *rest),
    )
    edited = _file(b"monday", key)
    assert decrypt(edited, GATEWAY) == b"friday"
    with pytest.raises(EnvelopeError, match="altered"):
        decrypt(edited, key)


def test_chunks_cannot_be_dropped_repeated_or_reordered() -> None:
    file = io.BytesIO()
    writer = EnvelopeWriter(file, GATEWAY, None)
    ends = [0, file.tell()]
    for chunk in (b"one", b"two"):
        writer.write(chunk)
        ends.append(file.tell())
    writer.finish()
    head, *messages = (file.getvalue()[a:b] for a, b in pairwise([*ends, file.tell()]))
    assert decrypt(head + b"".join(messages), GATEWAY) == b"onetwo"
    for count in range(5):
        for order in {*product(messages, repeat=count)} - {(*messages,)}:
            with pytest.raises(EnvelopeError):
                Envelope(io.BytesIO(head + b"".join(order)), GATEWAY)


def test_the_encryption_key_is_the_backup_key_of_a_manual_setup(
    key: BackupKey, tmp_path: Path
) -> None:
    path = tmp_path / "encryption.seed"
    data = encrypt(b"monday", Encryptor([keyfile.generate(path)]), None)
    assert decrypt(data, BackupKey(path)) == b"monday"
    with pytest.raises(EnvelopeError, match="is not the backup key"):
        decrypt(data, key)
