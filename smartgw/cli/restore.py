"""`smartgw backup restore`: refills the buckets from a backup or a gateway's copies."""

import argparse
import asyncio
import sys
import time
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final

from smartgw.base.wording import pluralize
from smartgw.cli.backup import (
    BACKUP_KEY,
    CONFIG_OPTIONS,
    config_path,
    load_settings,
    local_keys,
    open_backup,
    with_nats,
)
from smartgw.client.client import ApiEndpoint, send_api_request
from smartgw.client.errors import CommandError
from smartgw.client.local_gateway import connectable
from smartgw.client.output import print_result, report
from smartgw.client.parser import JSON, Command, argument
from smartgw.features.changes.backup.archive import Backup, BackupError, BucketSnapshot, Records
from smartgw.features.changes.backup.client import BucketClient, DamagedBucket, without_deletions
from smartgw.features.changes.backup.restore import (
    RestorePlan,
    check_keeps_newer_records,
    has_lost_all_apps,
    is_confirmed,
    needs_force,
    newer_changes,
    plan_restore,
    restore_bucket,
    review_restore,
    with_lasting_changes,
    with_membership_of,
    without_ended_invitations,
)
from smartgw.features.changes.backup.revived import describe_revived, revived_credentials
from smartgw.features.changes.backup.sources import (
    data_of,
    from_gateway,
    is_incomplete,
    needs_restore,
    read_checked,
)
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.sign_in.data.sign_outs import SignOut
from smartgw.settings.gateway import Settings
from smartgw.state.buckets import DURABLE_BUCKETS, BucketKind
from smartgw.state.config_state import KeyValueEntry
from smartgw.state.kinds import encode, key_of
from smartgw_hosts.files import remove_file

_SWITCH_TIMEOUT: Final = 15.0
_POLL_INTERVAL: Final = 0.05

EXAMPLES = """\
Run this on a gateway's machine, and keep the gateways running: they switch to
the restored state in one step. Nothing is written unless the whole file is
authentic and this gateway has the encryption keys that it needs. The command
lists what it exposes or removes, and the credentials that become valid again.
If a restore is interrupted, run it again. Machines and clusters stay as they
are now. To rebuild on a new machine, use `smartgw init --restore`.

examples:
  smartgw backup restore --config /etc/smartgw/smartgw.toml monday.backup
  smartgw backup restore --from-gateway    restore lost buckets from state.dir
  smartgw backup restore --only usage monday.backup
  smartgw backup restore --dry-run monday.backup    show what would change
  smartgw backup restore --force monday.backup    go back to Monday's state
"""


def run(args: argparse.Namespace) -> int:
    from smartgw.app import load_kinds  # imports all features, which is slow

    load_kinds()
    if [args.file is not None, args.from_gateway, args.empty].count(True) != 1:
        args.usage_error("give exactly one of FILE, --from-gateway and --empty")
    if args.force and args.empty:
        args.usage_error("--force needs FILE or --from-gateway; --empty only refills lost buckets")
    if args.backup_key is not None and args.file is None:
        args.usage_error("--backup-key needs FILE")
    settings = load_settings(args)
    backup = None if args.file is None else open_backup(args)
    result = with_nats(
        settings, config_path(args), lambda client: _restore(client, settings, backup, args)
    )
    has_restored_state = backup is not None and (
        not args.only or BucketKind.STATE.label in args.only
    )
    if has_restored_state and not args.dry_run and (config := config_path(args)):
        # This completes an `init --restore`, even one that was interrupted.
        marker = MachineDirectory(config.parent).restore_pending
        if marker.exists():
            remove_file(marker)
    return print_result(args, result, ())


async def _restore(
    client: BucketClient, settings: Settings, backup: Backup | None, args: argparse.Namespace
) -> dict[str, object]:
    """Plan and run the restore, and return the report for --json."""

    def print_progress(line: str) -> None:
        if not args.json:
            print(line, flush=True)

    # Restore the state last, so that restored apps find their certificates instead of ordering new
    # ones.
    kinds = [kind for kind in reversed(DURABLE_BUCKETS) if not args.only or kind.label in args.only]
    live, damaged = await _read_buckets(client, kinds, settings)
    repairs = set(damaged)
    if backup is None:
        sources = {
            kind: BucketSnapshot({}) if args.empty else from_gateway(kind, settings)
            for kind in kinds
            if needs_restore(kind, live[kind])
        }
        state = sources.get(BucketKind.STATE)
        if args.from_gateway and state is not None and not state.records:
            # Restoring an empty state would make the other gateways discard their copies.
            raise CommandError(
                "this gateway's copy of the shared state is empty. Run the command on another "
                "gateway's machine, choose other buckets with --only, or start over with --empty"
            )
        intact = live.get(BucketKind.STATE) if state is None else None
        # Without a copy to compare it with, the read may itself have come from a damaged replica.
        if args.from_gateway and intact and intact.replicas > 1 and _served_state(None, settings):
            # The read came from one replica, and says nothing about the others.
            sources[BucketKind.STATE] = data_of(BucketKind.STATE, intact)
            repairs.add(BucketKind.STATE)
        elif args.from_gateway and is_incomplete(live.get(BucketKind.STATE)):
            # An interrupted repair may not have reached the record that a replica has lost.
            repairs.add(BucketKind.STATE)
    else:
        sources = {kind: backup.buckets[kind] for kind in kinds if kind in backup.buckets}
        if BucketKind.STATE in sources:
            sources[BucketKind.STATE] = _keep_current(
                sources[BucketKind.STATE], live[BucketKind.STATE], settings, config_path(args)
            )
        if BucketKind.CERTS in damaged and BucketKind.CERTS in sources:
            # A repair deletes the unreadable certificates that its source lacks.
            with suppress(BackupError):
                certs = sources[BucketKind.CERTS]
                copies = from_gateway(BucketKind.CERTS, settings).records
                sources[BucketKind.CERTS] = replace(certs, records={**certs.records, **copies})
    if not args.ignore_missing_keys:
        _check_keys(Backup(time.time(), sources), settings)

    pending = []
    changes = {}
    in_use = []
    for kind in kinds:
        name = client.name(kind)
        if kind not in sources:
            print_progress(f"{name}: left unchanged")
            continue
        current = data_of(kind, live[kind]).records
        plan = plan_restore(kind, sources[kind].records, current)
        if kind in repairs:
            plan = RestorePlan(add=[*sources[kind].records.values()], overwrite=[], delete=[])
        if plan.is_empty and current and not is_incomplete(live[kind]):
            print_progress(f"{name}: up to date")
            continue
        print_progress(
            f"{name}: {pluralize(len(plan.add), 'record')} to add, "
            f"{len(plan.overwrite):,} to overwrite, {len(plan.delete):,} to delete"
        )
        pending.append(kind)
        changes[name] = {
            "add": len(plan.add),
            "overwrite": len(plan.overwrite),
            "delete": len(plan.delete),
        }
        if kind not in repairs and needs_force(kind, plan, live[kind]):
            in_use.append(name)
    newer = 0
    if backup is not None and BucketKind.STATE in pending:
        newer = _changes_only_on_gateway(backup, live[BucketKind.STATE], settings)
    if newer:
        print_progress(
            f"This gateway's copy of the state has {newer:,} changes that the backup lacks."
        )
    discarded: Records = {}
    revived = []
    warnings = []
    if BucketKind.STATE in pending:
        served = _served_state(live[BucketKind.STATE], settings)
        source = sources[BucketKind.STATE]
        check_keeps_newer_records(
            source.records, data_of(BucketKind.STATE, live[BucketKind.STATE]).records
        )
        damage = damaged.get(BucketKind.STATE)
        discarded = await _discarded_changes(
            client, live[BucketKind.STATE], damage, copy=served, source=source, args=args
        )
        if discarded:
            check_keeps_newer_records(source.records, without_deletions(discarded))
            print_progress(
                f"The restore discards {len(discarded):,} changes that this gateway lacks."
            )
            in_use.append(client.name(BucketKind.STATE))
            served = without_deletions({**served, **discarded})
            source = with_lasting_changes(source, served)
            membership = without_deletions({**source.records, **discarded})
            sources[BucketKind.STATE] = with_membership_of(source, membership)
        revived = revived_credentials(sources[BucketKind.STATE].records, served, time.time())
        review = review_restore(sources[BucketKind.STATE].records, served)
        # A limit would drop the notices about owners, which come last.
        warnings = review.warnings(limit=len(review.effects))
    report((f"warning: {warning['message']}" for warning in warnings), sys.stderr)
    for line in describe_revived(revived):
        print_progress(line)
    force_required = bool(in_use or newer)
    result = {
        "changes": changes,
        "revived": [asdict(credential) for credential in revived],
        "warnings": warnings,
        "needs_force": force_required,
        "dry_run": args.dry_run,
    }
    if args.dry_run:
        print_progress(
            f"Nothing was written.{' The restore needs --force.' if force_required else ''}"
        )
        return result
    if newer and not args.force:
        raise CommandError(
            "nothing was written, because the gateways hold the only copy of changes made after "
            "the backup, and the restore would discard them. To keep them, run `smartgw backup "
            "restore --from-gateway`, then restore this file with --only usage. To discard them, "
            "pass --force"
        )
    if discarded and not args.force:
        raise CommandError(
            "nothing was written, because the bucket has changes that this gateway lacks. To keep "
            "them instead of this gateway's copy, run `smartgw backup restore --from-gateway` on "
            "a machine that has them, or repeat an interrupted restore where it began. To discard "
            "them, pass --force"
        )
    if in_use and not args.force:
        raise CommandError(
            f"nothing was written, because the restore would change live data in "
            f"{' and '.join(in_use)}. Pass --force to replace it, or choose buckets with --only"
        )
    for kind in pending:
        replicas = args.replicas or max(sources[kind].replicas, settings.state.replicas)
        try:
            # A gateway may have recreated the bucket with fewer replicas than it had.
            existing = live[kind]
            if existing is not None and existing.replicas < replicas:
                await client.set_replicas(kind, replicas)
            keep_later = args.from_gateway and _can_keep_later(existing, damaged.get(kind))
            revision = await restore_bucket(
                client,
                kind,
                sources[kind],
                replicas,
                repair=kind in repairs,
                keep_later=keep_later,
                from_gateway=args.from_gateway,
            )
        except BackupError as error:
            # NATS can deadlock when a write replaces a message that it cannot read.
            advice = ". If NATS has stopped responding, restart it first" if kind in repairs else ""
            raise CommandError(
                f"{error}. The restore is incomplete; run it again{advice}"
            ) from None
        print_progress(f"{client.name(kind)}: restored and verified")
        if kind is BucketKind.STATE:
            await asyncio.to_thread(_wait_for_gateway, settings, revision)
    if args.from_gateway and BucketKind.USAGE in pending:
        print_progress(
            "Gateways have no copy of past usage. Use: smartgw backup restore --only usage FILE"
        )
    return result


async def _read_buckets(
    client: BucketClient, kinds: list[BucketKind], settings: Settings
) -> tuple[dict[BucketKind, BucketSnapshot | None], dict[BucketKind, DamagedBucket]]:
    """Return the buckets' contents and their damage. A damaged bucket counts as having no data."""
    live = {}
    damaged = {}
    for kind in kinds:
        try:
            live[kind] = await read_checked(client, kind, settings)
        except DamagedBucket as damage:
            damaged[kind] = damage
            readable = without_deletions(damage.entries)
            markers = {key: entry for key, entry in readable.items() if not kind.is_data(key)}
            bucket = await client.info(kind)
            live[kind] = BucketSnapshot(markers, replicas=bucket.replicas if bucket else 0)
    return live, damaged


def _wait_for_gateway(settings: Settings, revision: int) -> None:
    """Wait until this machine's gateway, if it is running, has switched to the restored state.

    Until it has read that state, the next command would see the old one, and its writes would be
    rejected. Requests follow the old state for longer, until the routing tables are rebuilt.
    """
    endpoint = ApiEndpoint(connectable(settings.listen.internal))
    deadline = time.monotonic() + _SWITCH_TIMEOUT
    while time.monotonic() < deadline:
        try:
            readiness = send_api_request(endpoint, "GET", "/readyz").body
        except CommandError:
            return
        match readiness:
            case {"state": {"age_seconds": 0, "settled": True, "revision": int(applied)}}:
                if applied >= revision:
                    return
        time.sleep(_POLL_INTERVAL)
    warning = "warning: this gateway is not serving the restored state yet; see `smartgw status`"
    report([warning], sys.stderr)


def _served_state(live: BucketSnapshot | None, settings: Settings) -> Records:
    """Return the state that this gateway serves, which is its own copy if the bucket is lost."""
    if not needs_restore(BucketKind.STATE, live):
        return data_of(BucketKind.STATE, live).records
    try:
        return from_gateway(BucketKind.STATE, settings).records
    except BackupError:
        return {}


def _keep_current(
    backup: BucketSnapshot,
    live: BucketSnapshot | None,
    settings: Settings,
    config: Path | None,
) -> BucketSnapshot:
    """Keep what a restore must not undo, using the gateway's copy if the bucket is lost."""
    served = _served_state(live, settings)
    membership = served or _saved_membership(config)
    is_rebuild = config is not None and MachineDirectory(config.parent).restore_pending.exists()
    if not is_rebuild:  # in a rebuild, the missing clusters return with the keys in the backup
        backup = without_ended_invitations(backup, membership)
    backup = with_membership_of(backup, {})
    if needs_restore(BucketKind.STATE, live):
        backup = with_lasting_changes(backup, served)
        backup = with_membership_of(backup, membership)
    if is_rebuild or has_lost_all_apps(backup, served):
        # The sign-outs were lost with the state, but the key that encrypts the cookies was not.
        backup = _with_sessions_ended(backup, time.time())
    return with_lasting_changes(backup, data_of(BucketKind.STATE, live).records)


def _with_sessions_ended(backup: BucketSnapshot, now: float) -> BucketSnapshot:
    """Return a backup of the state that ends every visitor's session begun up to a Unix time."""
    ended = SignOut(until=int(now * 1000))
    entry = KeyValueEntry(ended.key, encode(ended), 0, now)
    return replace(backup, records={**backup.records, ended.key: entry})


def _saved_membership(config: Path | None) -> Records:
    """Return the records that the supervisor has saved next to a configuration file, if any."""
    saved = None if config is None else MachineDirectory(config.parent).load()
    if saved is None:
        return {}
    _, membership = saved
    records = (membership.installation, *membership.clusters, *membership.machines)
    return {
        key_of(record): KeyValueEntry(key_of(record), encode(record), 0, time.time())
        for record in records
    }


def _changes_only_on_gateway(
    backup: Backup, live: BucketSnapshot | None, settings: Settings
) -> int:
    """Count the changes made since a backup that exist only in this gateway's state copy."""
    if is_confirmed(live) or not needs_restore(BucketKind.STATE, live):
        return 0
    try:
        copy = from_gateway(BucketKind.STATE, settings)
    except BackupError:
        return 0
    return newer_changes(backup.buckets[BucketKind.STATE], copy)


def _can_keep_later(live: BucketSnapshot | None, damage: DamagedBucket | None) -> bool:
    """Return whether a bucket's writes after this gateway's copy are changes that build on it.

    Other gateways may have stored such changes before they noticed the damage.
    """
    is_forked = damage is not None and damage.is_forked
    return not is_forked and not is_incomplete(live)


async def _discarded_changes(
    client: BucketClient,
    live: BucketSnapshot | None,
    damage: DamagedBucket | None,
    *,
    copy: Records,
    source: BucketSnapshot,
    args: argparse.Namespace,
) -> Records:
    """Return the changes to the state that a repair drops, and that this gateway's copy lacks."""
    if live is None or args.empty or (args.file is not None and is_confirmed(live)):
        return {}
    if damage is not None:
        entries = damage.entries
    elif is_incomplete(live):
        # A deletion that this gateway has missed may be a revocation.
        entries = await client.readable_entries(BucketKind.STATE)
    else:
        return {}
    keeps_later = args.from_gateway and _can_keep_later(live, damage)
    last_write = max((entry.time for entry in copy.values()), default=0.0)
    return {
        key: entry
        for key, entry in entries.items()
        if BucketKind.STATE.is_data(key) and entry.time > last_write
        if entry.value != (copy[key].value if key in copy else None)
        # A change that has reused one of the copy's revisions is discarded in any case.
        if not keeps_later or entry.revision <= source.revision
    }


def _check_keys(backup: Backup, settings: Settings) -> None:
    missing = sorted(backup.required_keys().keys() - local_keys(settings).keys())
    if missing:
        raise CommandError(
            f"nothing was written, because this gateway lacks the encryption key "
            f"{', '.join(map(ascii, missing))}. Set encryption.key_file or "
            "encryption.secondary_key_file to "
            "that key on all gateways, or pass --ignore-missing-keys to do without its secrets"
        )


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument(
            "file",
            metavar="FILE",
            type=Path,
            nargs="?",
            help="backup file created by `smartgw backup create`",
        ),
        *CONFIG_OPTIONS,
        BACKUP_KEY,
        argument(
            "--from-gateway",
            action="store_true",
            help="restore lost buckets from this gateway's local copy",
        ),
        argument(
            "--empty",
            action="store_true",
            help="recreate lost buckets empty, discarding their data",
        ),
        argument(
            "--only",
            action="append",
            choices=[kind.label for kind in DURABLE_BUCKETS],
            help="restore only this bucket (repeatable)",
        ),
        argument("--force", action="store_true", help="overwrite and delete live records"),
        argument(
            "--dry-run", action="store_true", help="show what would change without writing anything"
        ),
        argument(
            "--replicas",
            type=int,
            choices=(1, 3, 5),
            help=(
                "replica count for new buckets (default: as in the backup, but at least "
                "state.replicas)"
            ),
        ),
        argument(
            "--ignore-missing-keys",
            action="store_true",
            help="restore even if this gateway cannot decrypt some secrets",
        ),
        JSON,
    ),
    run=run,
)
