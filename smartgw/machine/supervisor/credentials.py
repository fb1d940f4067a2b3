"""The steps that maintain the files with which a machine authenticates itself and the others."""

import time

from smartgw.features.gateways.local import receipts
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.keys import load_keys, write_if_changed
from smartgw.features.gateways.local.nats_auth import gateway_credentials
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import Machine
from smartgw.machine.supervisor.steps import LocalMachine, Step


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
