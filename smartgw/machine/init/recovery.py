"""`smartgw init --restore`: rebuilds an installation from a backup and the backup key."""

import atexit
import ctypes
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO

from smartgw.client.errors import CommandError
from smartgw.features.changes.backup.archive import (
    Backup,
    BackupFile,
    load_backup_key,
    open_seekable,
)
from smartgw.features.changes.backup.revived import Revived, describe_revived, revived_credentials
from smartgw.features.gateways.local.backup_key import BackupKey, SharedSecrets, published_key_ids
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.records import INSTALLATIONS, MACHINES, Installation, Machine
from smartgw.features.gateways.service import with_current_domain
from smartgw.features.hosts.kinds import TOKEN_KIND
from smartgw.features.kinds import load_kinds
from smartgw.state.settings import SETTINGS_KIND, SharedSettings
from smartgw_hosts.files import write_atomic
from smartgw_hosts.shell import shell


@dataclass(frozen=True, slots=True, kw_only=True)
class Source:
    """A verified backup. `secrets` has the keys of each cluster, starting with the oldest."""

    path: Path
    archive: BinaryIO = field(repr=False)
    key_file: bytes = field(repr=False)
    """The open backup and the key's content, because the service user may not open the files."""
    key: BackupKey
    credentials: list[Revived]
    installation: Installation
    settings: SharedSettings
    secrets: Mapping[str, SharedSecrets]
    local_apps: frozenset[str]
    """The apps that `init --app` served from the lost machines."""

    def choose_cluster(self, wanted: str | None) -> str:
        """Return the cluster that this machine takes over. Raises CommandError."""
        if wanted is not None and wanted not in self.secrets:
            raise CommandError(
                f"the backup has no cluster {wanted}; choose from: {', '.join(self.secrets)}"
            )
        return wanted or next(iter(self.secrets))


def read(path: Path, key_file: Path) -> Source:
    """Verify a backup and decrypt its keys. Raises CommandError."""
    load_kinds()
    key = load_backup_key(key_file)
    archive = open_seekable(path)
    atexit.register(archive.close)
    backup = BackupFile(str(path), archive, key).read()
    installation = next(backup.records_of(INSTALLATIONS), None)
    if installation is None:
        raise CommandError(
            f"{path} is from a newer version, or from gateways that `smartgw init` did not set "
            "up; upgrade smartgw, or set up a gateway by hand and use `smartgw backup restore`"
        )
    if key.public != installation.backup_key:
        raise CommandError(
            f"{key_file} is not the backup key of {path}; use the backup.key that `smartgw init` "
            f"created for {installation.domain}"
        )
    secrets: dict[str, SharedSecrets] = {}
    for machine in recoverable_machines(backup):
        if (found := key.secrets_of(machine)) is not None:
            secrets.setdefault(machine.cluster, found)
    if not secrets:
        raise CommandError(f"{path} was written while its keys were changing; use another backup")
    settings = next(backup.records_of(SETTINGS_KIND), SharedSettings())
    tokens = (token for token in backup.records_of(TOKEN_KIND) if not token.suspended_for)
    local_apps = frozenset(token.app_id for token in tokens if token.app_id and token.local_to)
    return Source(
        local_apps=local_apps,
        path=path,
        archive=archive,
        key_file=key_file.read_bytes(),
        key=key,
        credentials=revived_credentials(backup.state, {}, time.time()),
        installation=with_current_domain(installation, settings),
        settings=settings,
        secrets=secrets,
    )


def recoverable_machines(backup: Backup) -> list[Machine]:
    """Return the machines whose published keys decrypt all secrets of a backup, oldest first."""
    public = next((each.backup_key for each in backup.records_of(INSTALLATIONS)), None)
    required = backup.required_keys().keys()
    return [
        machine
        for machine in sorted(backup.records_of(MACHINES), key=lambda machine: machine.joined_at)
        if machine.state == "active"
        and (published := set(published_key_ids(machine, public)))
        and published >= required
    ]


def prepare(directory: MachineDirectory, source: Source, cluster: str) -> None:
    """Write the restored keys, and note that the buckets are still empty. Raises OSError."""
    write_atomic(directory.restore_pending, "")
    for other in source.secrets.keys() - {cluster}:
        write_atomic(directory.restored_cluster_key(other), source.secrets[other].cluster_key)
    write_atomic(directory.cluster_key, source.secrets[cluster].cluster_key)
    write_atomic(directory.encryption_key, source.secrets[cluster].encryption_key)
    secondary_key = source.secrets[cluster].secondary_encryption_key
    write_atomic(directory.secondary_encryption_key, secondary_key)


def check_repeat(
    directory: MachineDirectory, installation: Installation, source: Source | None
) -> None:
    """Raise CommandError unless the command matches how the machine was set up."""
    if source is not None and source.installation.id != installation.id:
        raise CommandError(
            f"this machine already belongs to another installation ({installation.domain}); "
            f"restore on a new machine, or stop this one and delete {directory.root}"
        )
    if source is None and directory.restore_pending.exists():
        raise CommandError("a restore was interrupted; run `smartgw init --restore` again")


def finish(directory: MachineDirectory, source: Source, given_apps: set[str]) -> list[Revived]:
    """Fill the buckets of the running machine, unless that has been done.

    Returns:
        The credentials that this brought back.

    Raises:
        CommandError: The restore failed.
    """
    if not directory.restore_pending.exists():
        print(
            "The data was left unchanged, because this machine is already set up. To go back to "
            "the backup, use `smartgw backup restore --force`.",
            file=sys.stderr,
        )
        return []
    options = ["--config", str(directory.config), "--force", "--replicas", "1", "--json"]
    os.lseek(source.archive.fileno(), 0, os.SEEK_SET)
    with _memory_file(source.key_file) as key:
        options += [f"--backup-key=/proc/self/fd/{key}", "-"]
        result = subprocess.run(
            [sys.executable, "-Pm", "smartgw", "backup", "restore", *options],
            stdin=source.archive,
            pass_fds=(key,),
            capture_output=True,
            text=True,
        )
    if result.returncode:
        raise CommandError(result.stderr.strip())
    count = sum(change["add"] for change in json.loads(result.stdout)["changes"].values())
    print(f"Restored {count:,} records from {source.path}.", file=sys.stderr)
    for line in describe_revived(source.credentials):
        print(line, file=sys.stderr)
    print(
        "All sessions have ended, so everyone has to sign in again. The passwords in the backup "
        "work again, including any that you have changed or removed since.",
        file=sys.stderr,
    )
    for app in sorted(source.local_apps - given_apps):
        print(
            f"The host of {app} ran on a lost machine. To serve the app from this machine, use: "
            f"{shell(t'smartgw init --domain {source.installation.domain} --app {app}=URL')}",
            file=sys.stderr,
        )
    for cluster in source.secrets:
        if directory.restored_cluster_key(cluster).exists():
            print(
                f"Cluster {cluster} has no machines, so this cluster owns its unpinned apps for "
                "now. To bring it back, invite a gateway here and run: "
                f"{shell(t'smartgw join TOKEN --cluster {cluster} --rebalance')}",
                file=sys.stderr,
            )
    return source.credentials


@contextmanager
def _memory_file(content: bytes) -> Iterator[int]:
    """Yield the descriptor of a private file that is never written to a disk."""
    # Python builds that target old systems, such as conda's, lack `os.memfd_create`.
    with open(ctypes.CDLL(None).memfd_create(b"restore", 0), "wb") as file:
        os.fchmod(file.fileno(), 0o600)
        file.write(content)
        file.flush()
        yield file.fileno()
