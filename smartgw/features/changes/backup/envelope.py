"""Encrypts and authenticates a backup, as a stream.

A file is one line of JSON, followed by a libsodium secretstream. Each message of the stream is
preceded by its length, and has that line as its associated data. The stream's key is random, and
the line holds it once for each reader:

- For the gateways, under their encryption key. That key is symmetric, so it also proves who wrote
  the file.
- For the backup key, in a sealed box. Anyone can make a sealed box, so the final message is an
  Ed25519 signature. The reader derives the signer from the backup key, never from the file.

In version 1, the line is followed by a single XChaCha20-Poly1305 message that begins with the
signature. Such a file can only be decrypted in memory.
"""

import hashlib
import io
import json
import struct
from collections.abc import Buffer, Iterator
from contextlib import contextmanager
from typing import BinaryIO, Final

from nacl import bindings as sodium
from nacl.exceptions import CryptoError
from nacl.secret import Aead

from smartgw.base.encryption import DecryptionError, Encryptor, sealed_by
from smartgw.features.gateways.local.backup_key import BackupKey, Recipient
from smartgw.features.gateways.sealing import seal

_FORMAT: Final = "smartgw-backup"
_VERSION: Final = 2
_FILE_KEY_NAME: Final = "backup file"
"""No record's name contains a space, so a stored secret cannot be used as a file's key."""
_SIGNATURE_CONTEXT: Final = b"smartgw/backup/v1"
_SIGNATURE_BYTES: Final = 64
_MAX_HEADER_BYTES: Final = 4096
_MAX_VERSION_1_BYTES: Final = 2 << 30
_CHUNK_BYTES: Final = 64 << 10
_MAX_MESSAGE_BYTES: Final = _CHUNK_BYTES + sodium.crypto_secretstream_xchacha20poly1305_ABYTES
_LENGTH: Final = struct.Struct(">I")
_MORE: Final = sodium.crypto_secretstream_xchacha20poly1305_TAG_MESSAGE
_FINAL: Final = sodium.crypto_secretstream_xchacha20poly1305_TAG_FINAL

type ReadKey = Encryptor | BackupKey


class EnvelopeError(Exception):
    """A file cannot be authenticated. The message gives the reason and the fix."""


class WrongKey(EnvelopeError):
    """The file may be a backup, but not for this key."""


class EnvelopeWriter:
    """Encrypts content into a file. `recipient` is None if the installation has no backup key."""

    def __init__(self, file: BinaryIO, encryptor: Encryptor, recipient: Recipient | None) -> None:
        file_key = sodium.crypto_secretstream_xchacha20poly1305_keygen()
        header = {
            "format": _FORMAT,
            "version": _VERSION,
            "for_gateways": encryptor.seal(_FILE_KEY_NAME, file_key),
            "for_backup_key": "" if recipient is None else seal(recipient.public, file_key),
        }
        self._file = file
        self._recipient = recipient
        self._header = json.dumps(header).encode() + b"\n"
        self._digest = hashlib.sha512()
        self._stream = sodium.crypto_secretstream_xchacha20poly1305_state()
        file.write(self._header)
        file.write(sodium.crypto_secretstream_xchacha20poly1305_init_push(self._stream, file_key))

    def write(self, content: bytes) -> None:
        """Append content. Raises OSError."""
        self._digest.update(content)
        for start in range(0, len(content), _CHUNK_BYTES):
            self._push(content[start : start + _CHUNK_BYTES], _MORE)

    def finish(self) -> None:
        """End the file, which counts as truncated until then. Raises OSError."""
        signature = bytes(_SIGNATURE_BYTES)
        if self._recipient is not None:
            signed = self._header + self._digest.digest()
            signature = self._recipient.signer.sign(_SIGNATURE_CONTEXT, signed)
        self._push(signature, _FINAL)
        self._file.flush()

    def _push(self, chunk: bytes, tag: int) -> None:
        message = sodium.crypto_secretstream_xchacha20poly1305_push(
            self._stream, chunk, self._header, tag
        )
        self._file.write(_LENGTH.pack(len(message)) + message)


class Envelope:
    """A seekable file, all of which has been authenticated.

    Raises:
        EnvelopeError: The file is not authentic.
        OSError: It cannot be read.
    """

    def __init__(self, file: BinaryIO, key: ReadKey) -> None:
        self._file = file
        with _as_envelope_error():
            self._header = file.readline(_MAX_HEADER_BYTES)
            fields = json.loads(self._header)
            if fields["format"] != _FORMAT:
                raise ValueError("format")
            self.version: int = fields["version"]
            if self.version not in (1, _VERSION):
                raise EnvelopeError("it was written by a newer version. Upgrade smartgw to read it")
            self._start = file.tell()
            file_key, signer = _unlock(
                key, str(fields["for_gateways"]), str(fields["for_backup_key"])
            )
            self._file_key = file_key
            self._signer = signer
            self._whole = self._decrypt_version_1() if self.version == 1 else None
        if self._whole is None:
            for _ in self._chunks():
                pass

    def open(self) -> io.IOBase:
        """Read the content from its beginning, which ends any earlier read.

        If the file is modified meanwhile, reading raises EnvelopeError.
        """
        return _ChunkReader(self._chunks()) if self._whole is None else io.BytesIO(self._whole)

    def _chunks(self) -> Iterator[bytes]:
        file = self._file
        file.seek(self._start)
        digest = hashlib.sha512()
        stream = sodium.crypto_secretstream_xchacha20poly1305_state()
        with _as_envelope_error():
            nonce = file.read(sodium.crypto_secretstream_xchacha20poly1305_HEADERBYTES)
            sodium.crypto_secretstream_xchacha20poly1305_init_pull(stream, nonce, self._file_key)
            while True:
                (length,) = _LENGTH.unpack(file.read(_LENGTH.size))
                if length > _MAX_MESSAGE_BYTES or len(message := file.read(length)) < length:
                    raise ValueError("length")
                chunk, tag = sodium.crypto_secretstream_xchacha20poly1305_pull(
                    stream, message, self._header
                )
                if tag == _FINAL:
                    break
                digest.update(chunk)
                yield chunk
            if file.read(1):
                raise ValueError("data after the end")
            self._check_signature(chunk, digest.digest())

    def _decrypt_version_1(self) -> bytes:
        file = self._file
        if file.seek(0, io.SEEK_END) > _MAX_VERSION_1_BYTES:
            raise EnvelopeError(f"it exceeds the limit of {_MAX_VERSION_1_BYTES >> 30} GiB")
        file.seek(self._start)
        nonce = file.read(Aead.NONCE_SIZE)
        # The methods of `Aead` would make more copies.
        plaintext = sodium.crypto_aead_xchacha20poly1305_ietf_decrypt(
            file.read(), self._header, nonce, self._file_key
        )
        content = plaintext[_SIGNATURE_BYTES:]
        self._check_signature(plaintext[:_SIGNATURE_BYTES], hashlib.sha512(content).digest())
        return content

    def _check_signature(self, signature: bytes, digest: bytes) -> None:
        signed = self._header + digest
        if self._signer and not self._signer.verifier.verify(_SIGNATURE_CONTEXT, signed, signature):
            raise ValueError("signature")


class _ChunkReader(io.RawIOBase):
    """Presents chunks as a file."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = filter(None, chunks)
        self._current = io.BytesIO()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Buffer) -> int:
        if count := self._current.readinto(buffer):
            return count
        self._current = io.BytesIO(next(self._chunks, b""))
        return self._current.readinto(buffer)


def _unlock(key: ReadKey, for_gateways: str, for_backup_key: str) -> tuple[bytes, BackupKey | None]:
    """Return the file's key, and the backup key whose signature the file needs, if any."""
    key_id = sealed_by(for_gateways)
    if isinstance(key, BackupKey) and key.encryptor.key_id != key_id:
        if (file_key := key.unseal(for_backup_key)) is None:
            raise WrongKey(
                f"{key.path} is not the backup key of this file. Use the key that the installation "
                "had when the backup was taken"
            )
        return file_key, key
    encryptor = key.encryptor if isinstance(key, BackupKey) else key
    if key_id not in (encryptor.key_id, encryptor.second):
        raise WrongKey(
            f"it names the encryption key {key_id!a}, which this gateway does not use. Pass the "
            "backup key, or that encryption key, with --backup-key FILE"
        )
    return encryptor.open(_FILE_KEY_NAME, for_gateways), None


@contextmanager
def _as_envelope_error() -> Iterator[None]:
    try:
        yield
    except (
        CryptoError,
        DecryptionError,
        struct.error,
        ValueError,
        TypeError,
        KeyError,
        RecursionError,
    ):
        raise EnvelopeError(
            "it is truncated or altered, or was not written by `smartgw backup create`. Use "
            "another backup file"
        ) from None
