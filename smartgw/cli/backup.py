"""`smartgw backup`: writes all buckets to one file, or verifies such a file."""

import argparse
import asyncio
import logging
import os
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final

from smartgw.base.encryption import Encryptor
from smartgw.base.os import memory
from smartgw.client.errors import CommandError
from smartgw.client.local_gateway import CONFIG_NAME, CONFIG_VARIABLE, selected_directory
from smartgw.client.output import print_result
from smartgw.client.parser import JSON, Command, argument
from smartgw.features.changes.backup.archive import (
    Backup,
    BackupFile,
    load_backup_key,
    open_seekable,
    writing_backup,
)
from smartgw.features.changes.backup.client import BucketClient, connect
from smartgw.features.changes.backup.create import copy_usage, from_nats, split_recipient
from smartgw.features.changes.backup.envelope import ReadKey
from smartgw.features.changes.backup.sources import from_gateway
from smartgw.features.gateways.records import INSTALLATIONS
from smartgw.features.kinds import load_kinds
from smartgw.machine.cli.options import DIR
from smartgw.machine.init.recovery import recoverable_machines
from smartgw.settings.gateway import Settings
from smartgw.settings.keys import key_files, load_encryptor
from smartgw.settings.load import ConfigError
from smartgw.state.buckets import DURABLE_BUCKETS
from smartgw_hosts import keyfile
from smartgw_hosts.keyfile import KeyFileError

EXAMPLES = """\
Run this on a gateway's machine. It connects to NATS with the gateway's own
settings, and gateways keep running. FILE gets mode 0600 and is replaced only
after the new backup has been verified. The whole file is encrypted and
authenticated. To read it elsewhere, you need the backup key from `smartgw init`,
or else the encryption keys that the command lists. Keep them in a safe place.

examples:
  smartgw backup create monday.backup
  smartgw backup create --config /etc/smartgw/smartgw.toml monday.backup
  smartgw backup verify monday.backup
  smartgw backup verify monday.backup --backup-key backup.key
"""
CONFIG = argument(
    "--config",
    metavar="FILE",
    type=Path,
    help="gateway configuration file (default: $SMARTGW_CONFIG, or the one in --dir)",
)
CONFIG_OPTIONS = (CONFIG, DIR)
BACKUP_KEY = argument(
    "--backup-key",
    metavar="FILE",
    type=Path,
    help="key that authenticates the backup (default: this gateway's encryption key)",
)
_PUBLISH_ATTEMPTS: Final = 5
_PUBLISH_RETRY_SECONDS: Final = 2.0


def prepare_for_records() -> None:
    """Register the kinds of records, in a process that is about to hold all records."""
    memory.tune_for_bulk_command()
    load_kinds()


def _create(args: argparse.Namespace) -> int:
    prepare_for_records()
    settings = load_settings(args)
    keys = local_keys(settings)
    encryptor = _encryptor(settings)
    backup = _copy(settings) if args.from_gateway else _read(settings, config_path(args))
    backup, recipient = split_recipient(backup, encryptor)
    notes = list(_key_lines(backup, keys))
    if recipient is None:
        notes.append(
            f"The file is encrypted with {keys[encryptor.key_id]}. Keep a copy of that key."
        )
    with writing_backup(args.file, backup, encryptor, recipient) as append:
        if not args.from_gateway:
            copy = partial(copy_usage, backup=backup, append=append)
            backup = with_nats(settings, config_path(args), copy)
    return print_result(args, *_describe(args, "Wrote and verified", backup, notes))


def _verify(args: argparse.Namespace) -> int:
    prepare_for_records()
    with open_backup(args) as file:
        backup = file.read()
    return print_result(args, *_describe(args, "Verified", backup, _key_lines(backup, None)))


def _describe(
    args: argparse.Namespace, done: str, backup: Backup, notes: Iterable[str]
) -> tuple[dict[str, object], str]:
    """Return the result for --json, and as text."""
    summary: dict[str, object] = {
        "file": str(args.file),
        "created": backup.created,
        "records": {kind.label: bucket.record_count for kind, bucket in backup.buckets.items()},
        "encryption_keys": sorted(backup.required_keys()),
    }
    created = f"{datetime.fromtimestamp(backup.created, UTC):%Y-%m-%d %H:%M:%S} UTC"
    lines = [
        f"{done} {args.file}, taken {created}.",
        *(
            f"  {kind.label:<6} {bucket.record_count:,} records"
            for kind, bucket in backup.buckets.items()
        ),
        *notes,
    ]
    return summary, "\n".join(lines)


def _read(settings: Settings, path: Path | None) -> Backup:
    try:
        return with_nats(settings, path, lambda client: _take(client, settings))
    except CommandError as error:
        if settings.state.dir is None:
            raise
        raise CommandError(
            f"{error}. To back up this gateway's own copy instead, add --from-gateway"
        ) from None


def _copy(settings: Settings) -> Backup:
    """Return a backup of the gateway's copy on disk. Raises CommandError."""
    backup = Backup(time.time(), {kind: from_gateway(kind, settings) for kind in DURABLE_BUCKETS})
    if not backup.state:
        raise CommandError("this gateway's copy is empty; run the command on another gateway")
    return backup


async def _take(client: BucketClient, settings: Settings) -> Backup:
    """Read the buckets. After a key has changed, give the machines time to publish theirs."""
    backup = await from_nats(client, settings)
    has_backup_key = any(each.backup_key for each in backup.records_of(INSTALLATIONS))
    for _ in range(_PUBLISH_ATTEMPTS):
        if not has_backup_key or recoverable_machines(backup):
            break
        del backup  # two would take twice the memory
        await asyncio.sleep(_PUBLISH_RETRY_SECONDS)
        backup = await from_nats(client, settings)
    return backup


@contextmanager
def open_backup(args: argparse.Namespace) -> Iterator[BackupFile]:
    """Authenticate FILE with `BACKUP_KEY` or the gateway's keys. Raises CommandError."""
    key = _read_key(args)
    with open_seekable(args.file) as file:
        yield BackupFile(str(args.file), file, key)


def _read_key(args: argparse.Namespace) -> ReadKey:
    if args.backup_key is not None:
        return load_backup_key(args.backup_key)
    try:
        return _encryptor(load_settings(args))
    except CommandError as error:
        raise CommandError(
            f"cannot authenticate {args.file} without a key. Pass --backup-key FILE, or use a "
            f"gateway's key: {error}"
        ) from None


def _encryptor(settings: Settings) -> Encryptor:
    try:
        encryptor = load_encryptor(settings)
    except KeyFileError as error:
        raise CommandError(str(error)) from None
    if encryptor is None:
        raise CommandError(
            "backups are encrypted, but this gateway has no encryption key; create one with "
            "`smartgw debug keypairs create`, and set encryption.key_file on all gateways"
        )
    return encryptor


def _key_lines(backup: Backup, local: dict[str, Path] | None) -> Iterator[str]:
    if recoverable_machines(backup):
        yield "To restore it on a new machine, you need only the backup key and this file:"
        yield "  smartgw init --restore FILE --backup-key backup.key"
        return
    required = backup.required_keys()
    if not required:
        return
    yield "Restoring it requires these encryption keys, which are not in the backup:"
    for key_id, count in sorted(required.items()):
        location = "" if local is None else f", {local.get(key_id, 'NOT on this gateway')}"
        yield f"  {key_id} ({count:,} {'secret' if count == 1 else 'secrets'}{location})"


def config_path(args: argparse.Namespace) -> Path | None:
    """Return the gateway's configuration file, given the `CONFIG_OPTIONS`."""
    machine_config = selected_directory(args.dir) / CONFIG_NAME
    if args.config or args.dir:
        return Path(args.config or machine_config)
    if path := os.environ.get(CONFIG_VARIABLE):
        return Path(path)
    return machine_config if os.path.exists(machine_config) else None


def load_settings(args: argparse.Namespace) -> Settings:
    """Load the settings of a gateway that uses the buckets. Raises CommandError."""
    path = config_path(args)
    try:
        settings: Settings = args.load_config(path)
    except ConfigError as error:
        if path is None:
            raise CommandError(
                f"name the gateway's configuration file with --config FILE or ${CONFIG_VARIABLE}; "
                "after `sudo smartgw init`, run this command with sudo instead"
            ) from None
        raise CommandError(str(error.problems[0])) from None
    if settings.state.sources:
        raise CommandError("this gateway does not use the buckets; run this on one that does")
    return settings


def local_keys(settings: Settings) -> dict[str, Path]:
    """Return the files of this gateway's encryption keys by key id. Raises CommandError."""
    # Outside a rotation, the secondary file is a copy of the primary one, which takes precedence.
    paths = reversed(key_files(settings))
    try:
        return {keyfile.load(path).public_key.key_id: path for path in paths}
    except keyfile.KeyFileError as error:
        raise CommandError(str(error)) from None


def with_nats[T](
    settings: Settings, path: Path | None, action: Callable[[BucketClient], Awaitable[T]]
) -> T:
    """Run an action with a connection to NATS. Raises CommandError."""

    async def connect_and_run() -> T:
        async with connect(settings, path) as client:
            return await action(client)

    # Connection attempts log their failures, which the command's own error already reports.
    logging.disable(logging.WARNING)
    try:
        return asyncio.run(connect_and_run())
    finally:
        logging.disable(logging.NOTSET)


_FILE = argument("file", metavar="FILE", type=Path, help="backup file")
_FROM_GATEWAY = argument(
    "--from-gateway",
    action="store_true",
    help="read this gateway's copy instead of NATS; it lacks past usage, and may lack the "
    "latest changes",
)
COMMAND = Command(
    epilog=EXAMPLES,
    actions={
        "create": Command(
            help="back up the shared state, certificates and usage",
            arguments=(_FILE, _FROM_GATEWAY, *CONFIG_OPTIONS, JSON),
            run=_create,
        ),
        "verify": Command(
            help="check that a backup is intact, and describe it",
            arguments=(_FILE, BACKUP_KEY, *CONFIG_OPTIONS, JSON),
            run=_verify,
        ),
    },
)
