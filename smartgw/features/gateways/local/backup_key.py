"""The backup key, which decrypts and authenticates backups.

The installation knows only the public half. Each machine publishes its shared secrets encrypted to
that half, so every backup contains the keys of every cluster, as they were at that moment. The
backup key therefore stays the same when those keys are rotated.

The machines also share a signing key that is derived from the backup key. It lets them write
backups that the backup key accepts, but it decrypts nothing.
"""

import base64
import json
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from nacl.exceptions import CryptoError
from nacl.public import PrivateKey, SealedBox

from smartgw.base.encryption import Encryptor
from smartgw.features.gateways.records import Machine
from smartgw_hosts import keyfile
from smartgw_hosts.protocol.identity import Identity

STEP: Final = "backup"


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class SharedSecrets:
    """The contents of a machine's shared key files."""

    cluster_key: str
    encryption_key: str
    secondary_encryption_key: str


@dataclass(frozen=True, slots=True)
class Recipient:
    """What a machine needs to write a backup for a backup key that it does not have."""

    public: str
    signer: Identity


class BackupKey:
    """A backup key from a file. Raises KeyFileError.

    Attributes:
        signer_seed: The seed of the key that signs backups.
        verifier: The public half of that key.
        encryptor: The same file as an encryption key, which is all that a manual setup has.
    """

    def __init__(self, path: Path) -> None:
        identity = keyfile.load(path)
        self.path = path
        self.signer_seed = identity.secret(b"backup signer")
        self.verifier = Identity.from_seed(self.signer_seed).public_key
        self.encryptor = Encryptor([identity])
        self._key = PrivateKey(identity.secret(b"backup"))

    @property
    def public(self) -> str:
        """The value of `Installation.backup_key`."""
        return base64.b64encode(bytes(self._key.public_key)).decode()

    def unseal(self, sealed: str) -> bytes | None:
        """Return a secret that was encrypted to `public`, or None. Anyone may have written it."""
        try:
            return SealedBox(self._key).decrypt(base64.b64decode(sealed))
        except CryptoError, ValueError:
            return None

    def secrets_of(self, machine: Machine) -> SharedSecrets | None:
        """Return the secrets that a machine published for this key, or None."""
        sealed = dict(machine.progress).get(STEP, "").rpartition(" ")[2]
        try:
            return SharedSecrets(**json.loads(self.unseal(sealed) or b""))
        except ValueError, TypeError:
            return None


def published_key_ids(machine: Machine, public: str | None) -> list[str]:
    """Return the IDs of the encryption keys that a machine published for a backup key."""
    recipient, *rest = dict(machine.progress).get(STEP, "").split(" ")
    return rest[:-1] if recipient == public else []
