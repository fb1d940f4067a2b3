"""`smartgw gateways rotate`: replaces the keys of an installation."""

import argparse
import base64
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from smartgw.client.client import GATEWAY_OPTIONS, ApiClient, connect
from smartgw.client.durations import duration_option
from smartgw.client.errors import CommandError
from smartgw.client.output import print_result
from smartgw.client.parser import Command, argument
lazy from smartgw.features.gateways.local.backup_key import BackupKey
lazy from smartgw_hosts import keyfile

if TYPE_CHECKING:
    from smartgw.client.api_types import RotationStatus

EXAMPLES = """\
keys:
  machine-keys    each machine's own keys for NATS and internal TLS
  cluster-key     the key that authenticates a cluster to hosts and other clusters
  encryption-key  the key that encrypts certificates and secrets in the shared state
  backup-key      the key that unlocks backups; rotated only when you specify it

The gateways rotate the keys without interrupting traffic. This command only starts the
rotation and waits for it, so you can interrupt it and run it again.

examples:
  smartgw gateways rotate
  smartgw gateways rotate cluster-key
  smartgw gateways rotate backup-key --key-file new-backup.key
"""

_EPHEMERAL_NOTICE: Final = (
    "The exceptions are ephemeral tokens that hosts have used, and the tokens that gateways "
    "manage. If one has leaked, revoke it with `smartgw tokens revoke`."
)
REMOVAL_NOTICE: Final = (
    "The remaining machines now rotate the secrets of the installation automatically.",
    "When `smartgw gateways rotate --status` shows that they have finished, take a new backup. "
    "Earlier join tokens for the affected clusters then admit no new hosts, so create new ones "
    "with `smartgw invite`.",
    _EPHEMERAL_NOTICE,
)

_PATH: Final = "/api/v3/rotations"
_DEFAULT_KEYS: Final = ("machine-keys", "cluster-key", "encryption-key")
_TIMEOUT_SECONDS: Final = 180
_POLL_SECONDS: Final = 0.5

Rotations = Sequence["RotationStatus"]


def run(args: argparse.Namespace) -> int:
    if (args.key == "backup-key") != (args.key_file is not None):
        raise CommandError("backup-key and --key-file go together: the file receives the new key")
    api = connect(args)
    if args.key_file is not None:
        return _rotate_backup_key(args, api)
    rotations: Rotations = api.get(_PATH)["rotations"]
    if args.status:
        lines = list(_lines(rotations)) or ["No key has been rotated yet."]
        return print_result(args, {"rotations": rotations}, lines)
    # Without a key, continue an unfinished rotation instead of starting more.
    keys = [args.key] if args.key else [] if _unfinished(rotations) else list(_DEFAULT_KEYS)
    started = api.post(_PATH, {"keys": keys, "force": args.force})["rotations"]
    rotations = _follow(
        lambda: connect(args), _unfinished(started), timeout=args.timeout, quiet=args.json
    )
    failed = bool(_unfinished(rotations))
    return print_result(args, {"rotations": rotations}, _summary(rotations), failed=failed)


def _follow(
    client: Callable[[], ApiClient], rotations: Rotations, *, timeout: float, quiet: bool
) -> Rotations:
    """Wait for rotations and print their phases. Return their last state, finished or not.

    `client` is called for each request, because a restarted gateway has a new operator token.
    """
    ids = {rotation["id"] for rotation in rotations}
    deadline = time.monotonic() + timeout
    printed: set[str] = set()
    while _unfinished(rotations) and time.monotonic() < deadline:
        for rotation in _unfinished(rotations):
            if not quiet and (line := _headline(rotation)) not in printed:
                printed.add(line)
                print(line, flush=True)
        time.sleep(_POLL_SECONDS)
        with suppress(CommandError):  # the gateway is being replaced
            rotations = [entry for entry in client().get(_PATH)["rotations"] if entry["id"] in ids]
    return rotations


def _summary(rotations: Rotations) -> list[str]:
    """Return the outcome of `_follow`, and what the operator has to do next."""
    lines = list(_lines(rotations))
    if _unfinished(rotations):
        return [
            *lines,
            "The rotation continues by itself. To wait for it, run: smartgw gateways rotate",
        ]
    if any(rotation["key"] == "cluster-key" for rotation in rotations):
        lines.append(
            "Join tokens that predate their cluster's new key no longer work for new hosts. Create "
            "new ones with `smartgw invite`."
        )
        lines.append(_EPHEMERAL_NOTICE)
    if any(rotation["key"] != "machine-keys" for rotation in rotations):
        lines.append(
            "Earlier backups have the old keys. Take a new one with: smartgw backup create FILE"
        )
    return lines


def _unfinished(rotations: Rotations) -> Rotations:
    return [rotation for rotation in rotations if rotation["phase"] != "done"]


def _headline(rotation: RotationStatus) -> str:
    activity = {
        "requested": "waiting to start",
        "add": "distributing the new key",
        "switch": "switching to the new key",
        "drop": "retiring the old key",
        "done": f"rotated at {rotation['since']}",
    }[rotation["phase"]]
    return f"{rotation['title']}: {activity}"


def _lines(rotations: Rotations) -> Iterator[str]:
    for rotation in rotations:
        yield _headline(rotation)
        yield from (f"  {obstacle}" for obstacle in rotation["waiting_for"])


def _rotate_backup_key(args: argparse.Namespace, api: ApiClient) -> int:
    api.get(_PATH)  # create no file if the request would be refused
    try:
        if not args.key_file.exists():
            keyfile.generate(args.key_file)
        key = BackupKey(args.key_file)
    except keyfile.KeyFileError as error:
        raise CommandError(str(error)) from None
    signer = base64.b64encode(key.signer_seed).decode()
    api.post(_PATH, {"backup_key": key.public, "backup_signer": signer})
    lines = [
        f"New backups need the key in {args.key_file}. Store it away from the gateways.",
        "Keep the old key for as long as you keep the backups that were taken with it.",
        "If the old key has leaked, replace the keys in those backups too: smartgw gateways rotate",
    ]
    return print_result(args, {"backup_key": str(args.key_file)}, lines)


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument(
            "key",
            metavar="KEY",
            nargs="?",
            choices=(*_DEFAULT_KEYS, "backup-key"),
            help="the key to rotate (default: all but the backup key)",
        ),
        argument("--status", action="store_true", help="show rotation progress and exit"),
        argument(
            "--force",
            action="store_true",
            help="switch the cluster key without waiting for hosts to store it",
        ),
        argument("--key-file", metavar="FILE", type=Path, help="where to write a new backup key"),
        duration_option(
            "--timeout",
            "0s",
            "1d",
            default=_TIMEOUT_SECONDS,
            help=f"how long to wait (default: {_TIMEOUT_SECONDS}s)",
        ),
        *GATEWAY_OPTIONS,
    ),
    run=run,
)
