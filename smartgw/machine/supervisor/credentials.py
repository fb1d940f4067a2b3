"""The steps that maintain a machine's credentials, and make its keys part of every backup."""

import json
import time
from dataclasses import asdict

from smartgw.features.gateways.local import receipts
from smartgw.features.gateways.local.backup_key import STEP, SharedSecrets
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.keys import load_keys, write_if_changed
from smartgw.features.gateways.local.nats_auth import gateway_credentials
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import Machine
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


def write_credentials(
    directory: MachineDirectory, membership: Membership, record: Machine, *, now: float
) -> None:
    """Write the trusted CAs, the internal certificate and the gateway's NATS credentials.

    Raises OSError or KeyFileError.
    """
    keys = load_keys(directory)
    addresses = (record.address, record.external_address, record.public_address, "127.0.0.1", "::1")
    credentials = gateway_credentials(keys, membership.installation, record)
    write_if_changed(directory.tls_roots, membership.tls_roots)
    write_if_changed(directory.tls_key, keys.tls_key)
    write_if_changed(directory.tls_certificate, keys.certificate(addresses, now))
    write_if_changed(directory.nats_credentials, credentials.text)
    if directory.encryption_key.exists() and not directory.secondary_encryption_key.exists():
        write_if_changed(directory.secondary_encryption_key, directory.encryption_key.read_text())


class CredentialsStep(Step):
    """Follows changes of the membership and renews the certificate. Later steps read its files."""

    name = "credentials"

    async def reconcile(self, machine: LocalMachine) -> None:
        write_credentials(machine.directory, machine.membership, machine.record, now=time.time())


class ReceiptStep(Step):
    """Publishes the receipt with which other machines can stop an earlier copy of this disk."""

    name = receipts.STEP

    async def reconcile(self, machine: LocalMachine) -> str:
        return receipts.issue(machine.directory, machine.membership, machine.record)
