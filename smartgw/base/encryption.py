"""Encrypts the secrets in the shared state, binding each secret to its record.

Write access to the shared state is not enough to read a secret or to move it to another record.
The encryption key stays on the installation's machines: what a remote gateway needs is encrypted
again for that gateway's own key.
"""

import hmac
from collections.abc import Iterable
from contextlib import suppress
from hashlib import blake2b
from typing import Final

from nacl.exceptions import CryptoError
from nacl.secret import Aead

from smartgw.base.secrets import Secret
from smartgw_hosts.protocol.identity import KEY_BYTES, Identity, PublicKey, decode64, encode64

_CONTEXT: Final = b"smartgw/encryption/v1"
_ID_CHARACTERS: Final = 16
_ONE_TIME_NONCE: Final = bytes(Aead.NONCE_SIZE)
"""The nonce for a key that encrypts only one message."""


class DecryptionError(Exception):
    """A secret cannot be decrypted. The message gives the reason and the fix."""


class Encryptor:
    """Encrypts with the first of `keys`, and decrypts with any of them.

    `key_id` is the id of the first key. `second` is the id of the second key, or None. `fix` says
    what to do about a secret that another key has encrypted.
    """

    fix = "set the same encryption.key_file on all gateways"

    def __init__(self, keys: Iterable[Identity]) -> None:
        # Ed25519 signatures are deterministic (RFC 8032), so signing a dedicated context derives a
        # secret key.
        self._boxes = {
            key.public_key.key_id: Aead(blake2b(key.sign(_CONTEXT, b""), digest_size=32).digest())
            for key in keys
        }
        self.key_ids = tuple(self._boxes)
        self.key_id, *others = self._boxes
        self.second = others[0] if others else None

    def seal(self, record: str, secret: bytes, *, key_id: str = "") -> str:
        """Encrypt a secret for the record with this name, by default with the first key."""
        key_id = key_id or self.key_id
        sealed = self._boxes[key_id].encrypt(secret, record.encode())
        return f"{key_id}{encode64(bytes(sealed))}"

    def open(self, record: str, sealed: str) -> bytes:
        """Decrypt a secret that belongs to this record. Raises DecryptionError."""
        key_id = sealed_by(sealed)
        if key_id not in self._boxes:
            raise DecryptionError(
                f"encrypted with key {key_id!a}, which this gateway does not have (it has "
                f"{', '.join(self._boxes)}); {self.fix}"
            )
        try:
            return self._decrypt(key_id, decode64(sealed[_ID_CHARACTERS:]), record.encode())
        except CryptoError, ValueError:
            raise DecryptionError("corrupt, or encrypted for a different record") from None

    def _decrypt(self, key_id: str, data: bytes, record: bytes) -> bytes:
        return self._boxes[key_id].decrypt(data, record)

    def reseal_for(self, recipient: PublicKey, record: str, sealed: str) -> str:
        """Convert a secret so that only the recipient's `RemoteEncryptor` can decrypt it.

        Every gateway computes the same result, because a bundle's version must not depend on its
        source. The sender's one-time key is therefore derived instead of random.

        Raises:
            DecryptionError: This gateway cannot decrypt the secret.
        """
        secret = self.open(record, sealed)
        key = bytes(self._boxes[sealed_by(sealed)])
        seed = blake2b(recipient.value + sealed.encode(), key=key, digest_size=32, person=b"sender")
        sender = Identity.from_seed(seed.digest())
        box = _one_time_box(sender.shared_secret(recipient), sender.public_key, recipient)
        encrypted = box.encrypt(secret, record.encode(), _ONE_TIME_NONCE).ciphertext
        return f"{recipient.key_id}{encode64(sender.public_key.value + encrypted)}"

    def reseal(self, record: str, sealed: str) -> str:
        """Convert a secret from the second key to the first. Any other secret stays as it is."""
        if sealed_by(sealed) == self.second:
            # A corrupt secret is already unusable, and must not block a rotation.
            with suppress(DecryptionError):
                return self.seal(record, self.open(record, sealed))
        return sealed

    def seal_if_changed(self, record: str, secret: bytes, previous: str) -> str:
        """Like `seal`, but keep the previous ciphertext of the same secret to avoid a write."""
        if sealed_by(previous) == self.key_id:
            with suppress(DecryptionError):
                if hmac.compare_digest(self.open(record, previous), secret):
                    return previous
        return self.seal(record, secret)


class RemoteEncryptor(Encryptor):
    """Decrypts the results of `Encryptor.reseal_for` on a remote gateway."""

    fix = (
        "if this gateway has lost its key, run `smartgw gateways rotate-token`; the secrets of "
        "platform plugins go only to remote gateways of the default tenant"
    )

    def __init__(self, identity: Identity) -> None:
        super().__init__([identity])
        self._identity = identity

    def _decrypt(self, key_id: str, data: bytes, record: bytes) -> bytes:
        sender = PublicKey(data[:KEY_BYTES])
        box = _one_time_box(self._identity.shared_secret(sender), sender, self._identity.public_key)
        return box.decrypt(data[KEY_BYTES:], record, _ONE_TIME_NONCE)


def _one_time_box(shared_secret: bytes, sender: PublicKey, recipient: PublicKey) -> Aead:
    keys = sender.value + recipient.value
    return Aead(blake2b(keys, key=shared_secret, digest_size=32, person=b"remote").digest())


def sealed_by(sealed: str) -> str:
    """Return the id of the key that encrypted a secret."""
    return sealed[:_ID_CHARACTERS]


def reveal(encryptor: Encryptor | None, secrets: Iterable[Secret], name: str) -> str:
    """Decrypt the secret with the given name. Raises LookupError with the reason."""
    secret = next((candidate for candidate in secrets if candidate.name == name), None)
    if secret is None:
        raise LookupError(f"secret {name} does not exist")
    if encryptor is None:
        raise LookupError(
            f"secret {name} is encrypted, but this gateway has no encryption.key_file"
        )
    try:
        return encryptor.open(secret.key, secret.sealed).decode()
    except DecryptionError as error:
        raise LookupError(f"secret {name} is {error}") from None
