"""Checks the files that no step rewrites, before a machine starts."""

import logging
import os
from collections.abc import Callable
from pathlib import Path

from smartgw.client.errors import CommandError
from smartgw.features.gateways.local import receipts
from smartgw.features.gateways.local.backup_key import published_key_ids
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.keys import PrivateKeys
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import Machine
from smartgw.machine.supervisor.config import write_config
from smartgw_hosts import keyfile
from smartgw_hosts.files import remove_file
from smartgw_hosts.protocol.identity import SEED_BYTES, Identity

_log = logging.getLogger(__name__)


def check_keys(directory: MachineDirectory, membership: Membership, record: Machine) -> None:
    """Raise CommandError if a key that cannot be replaced is damaged.

    A changed bit usually yields another valid key, which would replace the right one in backups.
    """
    cluster = membership.cluster(record.cluster)
    key_ids = published_key_ids(record, membership.installation.backup_key)
    checks: dict[Path, Callable[[Identity], bool]] = {
        directory.machine_key: lambda key: (
            PrivateKeys(key).public.signing in (trusted.signing for trusted in record.trusted_keys)
        ),
        directory.cluster_key: lambda key: cluster is None or key.public_key.text in cluster.keys,
        directory.encryption_key: lambda key: not key_ids or key.public_key.key_id in key_ids,
    }
    for path, is_expected in checks.items():
        # During a rotation, the files can be ahead of the records or behind them.
        if _is_damaged(path, None if membership.rotating else is_expected):
            raise CommandError(directory.explain_damage(path))


def repair_files(directory: MachineDirectory, membership: Membership, record: Machine) -> None:
    """Replace the damaged files that the machine can create again. Raises OSError."""
    if receipts.repair_milestones(directory, record):
        _log.warning("replaced the damaged file %s", directory.milestones)
    if _is_damaged(directory.nats_operator_key):
        directory.deliver(directory.nats_operator_key, keyfile.content_of(os.urandom(SEED_BYTES)))
        _log.warning("replaced the damaged file %s", directory.nats_operator_key)
    secondary = directory.secondary_encryption_key
    key_ids = published_key_ids(record, membership.installation.backup_key)
    is_copy = len(key_ids) == 1 and not membership.rotating
    # Another valid key does no harm there, and may be needed for an old backup.
    if is_copy and _is_damaged(secondary):
        directory.deliver(secondary, directory.encryption_key.read_text())
        _log.warning("replaced the damaged file %s", secondary)
    restore_config(directory, membership, record)


def restore_config(
    directory: MachineDirectory, membership: Membership, record: Machine, workers: int | None = None
) -> None:
    """Generate smartgw.toml again if it is missing. Raises OSError."""
    if not directory.config.exists():
        remove_file(directory.configured_addresses)
        write_config(directory, membership.installation, record, workers=workers)
        _log.warning("generated %s again, without any earlier edits", directory.config)


def drop_replica_indexes(directory: MachineDirectory) -> None:
    """Have NATS verify every stored message at its next start, as it does after a crash.

    It then fetches the lost end of a replica from the other servers. With an index, it would take
    those messages to be present or deleted. Raises OSError.
    """
    for index in directory.nats_stores.glob("*/*/*/streams/*/msgs/index.db"):
        index.unlink()


def _is_damaged(path: Path, is_expected: Callable[[Identity], bool] | None = None) -> bool:
    try:
        key = keyfile.load(path)
    except keyfile.KeyFileError as error:
        # The steps report a file that is missing or has the wrong permissions.
        return isinstance(error, keyfile.MalformedKeyFile)
    return is_expected is not None and not is_expected(key)
