"""Encrypts and authenticates a backup as a whole.

A file is one line of JSON, followed by a single XChaCha20-Poly1305 message that has this line as
its associated data. The message's key is random, and the line holds it once for each reader:

- For the gateways, under their encryption key. That key is symmetric, so it also proves who wrote
  the file.
- For the backup key, in a sealed box. Anyone can make a sealed box, so the message begins with an
  Ed25519 signature. The reader derives the signer from the backup key, never from the file.
"""

import hashlib
import json
from dataclasses import dataclass
from typing import BinaryIO, Final

from nacl.bindings import crypto_aead_xchacha20poly1305_ietf_decrypt as aead_decrypt
from nacl.bindings import crypto_aead_xchacha20poly1305_ietf_encrypt as aead_encrypt
from nacl.exceptions import CryptoError
from nacl.secret import Aead
from nacl.utils import random

from smartgw.base.encryption import DecryptionError, Encryptor, sealed_by
from smartgw.features.gateways.local.backup_key import BackupKey, Recipient
from smartgw.features.gateways.sealing import seal

_FORMAT: Final = "smartgw-backup"
_VERSION: Final = 1
_FILE_KEY_NAME: Final = "backup file"
"""No record's name contains a space, so a stored secret cannot be used as a file's key."""
_SIGNATURE_CONTEXT: Final = b"smartgw/backup/v1"
_SIGNATURE_BYTES: Final = 64
_MAX_HEADER_BYTES: Final = 4096
_MAX_MESSAGE_BYTES: Final = 2 << 30
_READ_BYTES: Final = 1 << 20

ReadKey = Encryptor | BackupKey


class EnvelopeError(Exception):
    """A file cannot be authenticated. The message gives the reason and the fix."""


class WrongKey(EnvelopeError):
    """The file may be a backup, but not for this key."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Header:
    line: bytes
    for_gateways: str
    for_backup_key: str


def encrypt(content: bytes, encryptor: Encryptor, recipient: Recipient | None) -> bytes:
    """Return a backup file. `recipient` is None if the installation has no backup key."""
    file_key = random(Aead.KEY_SIZE)
    header = {
        "format": _FORMAT,
        "version": _VERSION,
        "for_gateways": encryptor.seal(_FILE_KEY_NAME, file_key),
        "for_backup_key": "" if recipient is None else seal(recipient.public, file_key),
    }
    line = json.dumps(header).encode() + b"\n"
    signature = bytes(_SIGNATURE_BYTES)
    if recipient is not None:
        signature = recipient.signer.sign(_SIGNATURE_CONTEXT, _signed(line, content))
    # A backup is large, and the methods of `Aead` would make three more copies of it.
    content = signature + content
    nonce = random(Aead.NONCE_SIZE)
    content = aead_encrypt(content, line, nonce, file_key)
    return b"".join((line, nonce, content))


def decrypt(file: BinaryIO, key: ReadKey) -> bytes:
    """Return a file's content once all of it is authenticated. Raises EnvelopeError and OSError."""
    try:
        header = _read_header(file)
        if isinstance(key, Encryptor):
            return _decrypt_for_gateways(file, header, key)
        if key.encryptor.key_id == sealed_by(header.for_gateways):
            return _decrypt_for_gateways(file, header, key.encryptor)
        return _decrypt_for_backup_key(file, header, key)
    except CryptoError, DecryptionError, ValueError, TypeError, KeyError, RecursionError:
        raise EnvelopeError(
            "it is truncated or altered, or was not written by `smartgw backup create`. Use "
            "another backup file"
        ) from None


def _read_header(file: BinaryIO) -> _Header:
    line = file.readline(_MAX_HEADER_BYTES)
    fields = json.loads(line)
    if fields["format"] != _FORMAT:
        raise ValueError("format")
    if fields["version"] != _VERSION:
        raise EnvelopeError("it was written by a newer version. Upgrade smartgw to read it")
    return _Header(
        line=line,
        for_gateways=str(fields["for_gateways"]),
        for_backup_key=str(fields["for_backup_key"]),
    )


def _decrypt_for_gateways(file: BinaryIO, header: _Header, encryptor: Encryptor) -> bytes:
    key_id = sealed_by(header.for_gateways)
    if key_id not in (encryptor.key_id, encryptor.second):
        raise WrongKey(
            f"it names the encryption key {key_id!a}, which this gateway does not use. Pass the "
            "backup key, or that encryption key, with --backup-key FILE"
        )
    _, content = _read_message(file, header, encryptor.open(_FILE_KEY_NAME, header.for_gateways))
    return content


def _decrypt_for_backup_key(file: BinaryIO, header: _Header, key: BackupKey) -> bytes:
    file_key = key.unseal(header.for_backup_key)
    if file_key is None:
        raise WrongKey(
            f"{key.path} is not the backup key of this file. Use the key that the installation "
            "had when the backup was taken"
        )
    signature, content = _read_message(file, header, file_key)
    if not key.verifier.verify(_SIGNATURE_CONTEXT, _signed(header.line, content), signature):
        raise ValueError("signature")
    return content


def _read_message(file: BinaryIO, header: _Header, file_key: bytes) -> tuple[bytes, bytes]:
    """Return the signature and the content."""
    nonce = file.read(Aead.NONCE_SIZE)
    plaintext = aead_decrypt(_read_rest(file), header.line, nonce, file_key)
    return plaintext[:_SIGNATURE_BYTES], plaintext[_SIGNATURE_BYTES:]


def _read_rest(file: BinaryIO) -> bytes:
    message = bytearray()
    while chunk := file.read(_READ_BYTES):
        message += chunk
        if len(message) > _MAX_MESSAGE_BYTES:
            raise EnvelopeError(f"it exceeds the limit of {_MAX_MESSAGE_BYTES >> 30} GiB")
    return bytes(message)


def _signed(header_line: bytes, content: bytes) -> bytes:
    return header_line + hashlib.sha512(content).digest()
