"""The step that makes a machine's keys part of every backup."""

import json
from dataclasses import asdict

from smartgw.features.gateways.local.backup_key import STEP, SharedSecrets
from smartgw.features.gateways.sealing import seal
from smartgw.machine.supervisor.steps import LocalMachine, Step
from smartgw_hosts import keyfile
from smartgw_hosts.files import remove_file


class BackupKeyStep(Step):
    """Publishes the machine's shared secrets, encrypted to the backup key."""

    name = STEP

    def __init__(self) -> None:
        self._inputs: tuple[str, SharedSecrets] | None = None
        self._published: str | None = None

    async def reconcile(self, machine: LocalMachine) -> str | None:
        # A restored key is handed out only once, because a later removal must retire it.
        for member in machine.membership.active:
            remove_file(machine.directory.restored_cluster_key(member.cluster))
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
            self._published = " ".join((recipient, *key_ids, sealed))
            self._inputs = recipient, secrets
        return self._published
