"""The backup key, which unlocks the shared secrets in a backup.

The installation knows only the public half. Each machine publishes its shared secrets encrypted to
that half, so every backup contains the keys of every cluster, as they were at that moment. The
backup key therefore stays the same when those keys are rotated.
"""

import base64
import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from nacl.exceptions import CryptoError
from nacl.public import PrivateKey, SealedBox

from smartgw.features.installation.machine.steps import LocalMachine
from smartgw.features.installation.records import Machine
from smartgw.features.installation.sealing import seal
from smartgw_hosts import keyfile

STEP: Final = "backup"


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class SharedSecrets:
    """The contents of a machine's shared key files."""

    cluster_key: str
    encryption_key: str
    secondary_encryption_key: str


class BackupKey:
    """A backup key from a file. Raises KeyFileError."""

    def __init__(self, path: Path) -> None:
        self._key = PrivateKey(keyfile.load(path).secret(b"backup"))

    @property
    def public(self) -> str:
        """The value of `Installation.backup_key`."""
        return base64.b64encode(bytes(self._key.public_key)).decode()

    def secrets_of(self, machine: Machine) -> SharedSecrets | None:
        """Return the secrets that a machine published for this key, or None."""
        sealed = dict(machine.progress).get(STEP, "").rpartition(" ")[2]
        try:
            plaintext = SealedBox(self._key).decrypt(base64.b64decode(sealed))
            return SharedSecrets(**json.loads(plaintext))
        except (CryptoError, ValueError, TypeError):
            return None


def published_key_ids(machine: Machine) -> list[str]:
    """Return the IDs of the encryption keys among the secrets that a machine published."""
    return dict(machine.progress).get(STEP, "").split()[:-1]


class BackupKeyStep:
    """Publishes the machine's shared secrets, encrypted to the backup key."""

    name = STEP

    def __init__(self) -> None:
        self._inputs: tuple[str, SharedSecrets] | None = None
        self._published: str | None = None

    async def reconcile(self, machine: LocalMachine) -> str | None:
        # A restored key is handed out only once, because a later removal must retire it.
        for member in machine.membership.active:
            machine.directory.restored_cluster_key(member.cluster).unlink(missing_ok=True)
        recipient = machine.membership.installation.backup_key
        if recipient is None:
            return None
        secrets = SharedSecrets(
            cluster_key=machine.directory.cluster_key.read_text(),
            encryption_key=machine.directory.encryption_key.read_text(),
            secondary_encryption_key=machine.directory.secondary_encryption_key.read_text(),
        )
        # Encryption is randomized, and every new value is a write to the shared state.
        if (recipient, secrets) != self._inputs:
            paths = (machine.directory.encryption_key, machine.directory.secondary_encryption_key)
            key_ids = dict.fromkeys(keyfile.load(path).public_key.key_id for path in paths)
            sealed = seal(recipient, json.dumps(asdict(secrets)).encode())
            self._published = " ".join((*key_ids, sealed))
            self._inputs = recipient, secrets
        return self._published

    async def close(self) -> None:
        pass
