"""`smartgw backup restore`: refills the buckets from a backup or a gateway's copies."""

import argparse
import asyncio
import shlex
import sys
import time
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final

from smartgw.base.os import memory
from smartgw.base.wording import pluralize
from smartgw.cli.backup import (
    BACKUP_KEY,
    CONFIG_OPTIONS,
    config_path,
    load_settings,
    open_backup,
    prepare_for_records,
    with_nats,
)
from smartgw.cli.restore_sources import RestoreRequest, choose_sources
from smartgw.client.client import ApiEndpoint, send_api_request
from smartgw.client.errors import CommandError
from smartgw.client.local_gateway import connectable
from smartgw.client.output import print_result, report
from smartgw.client.parser import JSON, Command, argument
from smartgw.features.changes.backup.archive import BackupError, BackupFile
from smartgw.features.changes.backup.client import BucketClient
from smartgw.features.changes.backup.history import record_restore
from smartgw.features.changes.backup.plan import BucketWrite, ForceReason, Plan, make_plan
from smartgw.features.changes.backup.restore import (
    restore_bucket,
)
from smartgw.features.changes.backup.revived import describe_revived
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.settings.gateway import Settings
from smartgw.state.buckets import DURABLE_BUCKETS, BucketKind
from smartgw.state.config_state import Kept
from smartgw.state.kinds import path_of
from smartgw_hosts.files import remove_file

_ORDER: Final = (BucketKind.CERTS, BucketKind.STATE, BucketKind.USAGE)
"""Restored apps must find their certificates instead of ordering new ones, and must not wait for
the usage, which takes minutes and may not fit.
"""
_SWITCH_TIMEOUT: Final = 15.0
_SWITCH_RECORDS_PER_SECOND: Final = 2_000
"""A busy gateway reads at least this many, which extends the timeout."""
_POLL_INTERVAL: Final = 0.05
_REFUSALS: Final = {
    ForceReason.CHANGES_ONLY_ON_GATEWAY: (
        "nothing was written, because the gateways hold the only copy of changes made after "
        "the backup, and the restore would discard them. To keep them, run `smartgw backup "
        "restore --from-gateway`, then restore this file with --only usage. To discard them, "
        "pass --force"
    ),
    ForceReason.CHANGES_ONLY_IN_BUCKET: (
        "nothing was written, because the bucket has changes that this gateway lacks. To keep "
        "them instead of this gateway's copy, run `smartgw backup restore --from-gateway` on "
        "a machine that has them, or repeat an interrupted restore where it began. To discard "
        "them, pass --force"
    ),
    ForceReason.NAMESAKE: (
        "nothing was written, because a tenant would receive the apps or credentials of a "
        "deleted one with its name. If both are the same customer, pass --force"
    ),
    ForceReason.LIVE_DATA: (
        "nothing was written, because the restore would change live data in {in_use}. "
        "Pass --force to replace it, or choose buckets with --only"
    ),
}

EXAMPLES = """\
Run this on a gateway's machine, and keep the gateways running: they switch to
the restored state in one step. Nothing is written unless the whole file is
authentic and this gateway has the encryption keys that it needs. Revocations,
suspensions, changed passwords and stricter guards stay as they are. The command
lists them, each with the command that reopens it, and also what it removes.
If a restore is interrupted, run it again. Machines and clusters stay as they
are now. To rebuild on a new machine, use `smartgw init --restore`.

examples:
  smartgw backup restore --config /etc/smartgw/smartgw.toml monday.backup
  smartgw backup restore --from-gateway    restore lost buckets from state.dir
  smartgw backup restore --only usage monday.backup
  smartgw backup restore --dry-run monday.backup    show what would change
  smartgw backup restore --force monday.backup    go back to Monday's state
  smartgw backup restore --reopen apps/wiki monday.backup    also drop its later guards
"""


def run(args: argparse.Namespace) -> int:
    prepare_for_records()
    if [args.file is not None, args.from_gateway, args.empty].count(True) != 1:
        args.usage_error("give exactly one of FILE, --from-gateway and --empty")
    if args.force and args.empty:
        args.usage_error("--force needs FILE or --from-gateway; --empty only refills lost buckets")
    if args.backup_key is not None and args.file is None:
        args.usage_error("--backup-key needs FILE")
    if args.reopen:
        if args.file is None or args.only:
            args.usage_error("--reopen needs FILE, and cannot be combined with --only")
        args.only = [BucketKind.STATE.label]
    settings = load_settings(args)
    with nullcontext() if args.file is None else open_backup(args) as file:
        result = with_nats(
            settings, config_path(args), lambda client: _Restore(client, settings, file, args).run()
        )
    return print_result(args, result, ())


class _Restore:
    """Plans all buckets, and then writes them.

    To save memory, the records of the certificates and the usage are dropped after planning, and
    read again when it is their turn. The state is written exactly as it was reviewed.
    """

    def __init__(
        self,
        client: BucketClient,
        settings: Settings,
        file: BackupFile | None,
        args: argparse.Namespace,
    ) -> None:
        self._client = client
        self._settings = settings
        self._args = args
        self._request = RestoreRequest(
            file,
            from_gateway=args.from_gateway,
            reopen=args.reopen or (),
            ignore_missing_keys=args.ignore_missing_keys,
            config=config_path(args),
        )
        self._kinds = [kind for kind in _ORDER if not args.only or kind.label in args.only]
        self._state_write: BucketWrite | None = None

    async def run(self) -> dict[str, object]:
        """Return the report for --json."""
        args = self._args
        state_last = sorted(self._kinds, key=lambda kind: kind is BucketKind.STATE)
        plans = {kind: await self._preview(kind) for kind in state_last}
        result = _show_plans(self._client, plans, args)
        reasons = sorted({reason for plan in plans.values() for reason in plan.force_reasons})
        # Naming the records confirms everything but a change of their owner.
        is_confirmed = args.force or (args.reopen and ForceReason.NAMESAKE not in reasons)
        if args.dry_run:
            advice = " The restore needs --force." if reasons else ""
            _print_progress(args, f"Nothing was written.{advice}")
        elif reasons and not is_confirmed:
            in_use = (kind for kind, plan in plans.items() if plan.changes_live_data)
            names = " and ".join(map(self._client.name, in_use))
            raise CommandError(_REFUSALS[reasons[0]].format(in_use=names))
        else:
            await self._write_all(plans)
        return result

    async def _plan(self, kind: BucketKind) -> Plan:
        memory.trim_heap()
        sources = await choose_sources(self._client, self._settings, self._request, kind)
        return make_plan(sources, time.time())

    async def _preview(self, kind: BucketKind) -> Plan:
        plan = await self._plan(kind)
        if kind is BucketKind.STATE:
            self._state_write = plan.write
        return replace(plan, write=None)

    async def _write_all(self, plans: Mapping[BucketKind, Plan]) -> None:
        written: dict[BucketKind, Plan] = {}
        for kind in (kind for kind in self._kinds if plans[kind].counts is not None):
            try:
                await self._write(kind)
            except BackupError as error:
                if kind is not BucketKind.USAGE or len(self._kinds) == 1:
                    raise CommandError(
                        f"{error}. The restore is incomplete; run it again"
                    ) from None
                await self._finish(written)
                source = "FILE" if self._request.file else "--empty"
                raise CommandError(
                    f"{error}. Everything but the usage is restored. Give NATS more storage if it "
                    f"is full, and run `smartgw backup restore --only usage {source}`"
                ) from None
            written[kind] = plans[kind]
            _print_progress(self._args, f"{self._client.name(kind)}: restored and verified")
        await self._finish(written)
        if self._request.from_gateway and BucketKind.USAGE in written:
            command = "smartgw backup restore --only usage FILE"
            _print_progress(self._args, f"Gateways have no copy of past usage. Use: {command}")

    async def _write(self, kind: BucketKind) -> None:
        if kind is BucketKind.STATE:
            write, self._state_write = self._state_write, None
        else:
            write = (await self._plan(kind)).write
        if write is None:
            return
        file, settings = self._request.file, self._settings
        replicas = self._args.replicas or max(write.source.replicas, settings.state.replicas)
        try:
            # A gateway may have recreated the bucket with fewer replicas than it had.
            if write.live_replicas is not None and write.live_replicas < replicas:
                await self._client.set_replicas(kind, replicas)
            revision = await restore_bucket(
                self._client,
                kind,
                write.source,
                replicas,
                repair=write.is_repair,
                keep_later=write.keep_later,
                from_gateway=self._request.from_gateway,
                read_streamed=tuple if file is None else file.usage,
            )
        except BackupError as error:
            if not write.is_repair:
                raise
            # NATS can deadlock when a write replaces a message that it cannot read.
            raise BackupError(
                f"{error}. If NATS has stopped responding, restart it first"
            ) from None
        if kind is BucketKind.STATE:
            timeout = _SWITCH_TIMEOUT + len(write.source.records) / _SWITCH_RECORDS_PER_SECOND
            await asyncio.to_thread(_wait_for_gateway, settings, revision, timeout)

    async def _finish(self, written: Mapping[BucketKind, Plan]) -> None:
        request = self._request
        try:
            if written:
                await record_restore(
                    self._client,
                    self._settings,
                    written,
                    created=None if request.file is None else request.file.created,
                    from_gateway=request.from_gateway,
                )
        except BackupError as error:
            report([f"warning: the restore is not in the change history: {error}"], sys.stderr)
        has_state = request.file and BucketKind.STATE in self._kinds and not request.reopen
        if has_state and request.config is not None:
            # This completes an `init --restore`, even one that was interrupted.
            marker = MachineDirectory(request.config.parent).restore_pending
            if marker.exists():
                remove_file(marker)


def _print_progress(args: argparse.Namespace, line: str) -> None:
    if not args.json:
        print(line, flush=True)


def _show_plans(
    client: BucketClient, plans: Mapping[BucketKind, Plan], args: argparse.Namespace
) -> dict[str, object]:
    """Print the plans, and return the report for --json. Raises the error of the state's plan."""
    changes = {}
    for kind, plan in plans.items():
        name = client.name(kind)
        if (counts := plan.counts) is None:
            _print_progress(
                args, f"{name}: {'up to date' if plan.has_source else 'left unchanged'}"
            )
            continue
        _print_progress(
            args,
            f"{name}: {pluralize(counts.add, 'record')} to add, "
            f"{counts.overwrite:,} to overwrite, {counts.delete:,} to delete",
        )
        changes[name] = counts._asdict()
    plan = plans.get(BucketKind.STATE, Plan(has_source=False))
    if count := plan.only_on_gateway:
        _print_progress(
            args, f"This gateway's copy of the state has {count:,} changes that the backup lacks."
        )
    if plan.error is not None:
        raise plan.error
    if count := plan.only_in_bucket:
        _print_progress(args, f"The restore discards {count:,} changes that this gateway lacks.")
    # A limit would drop the notices about owners, which come last.
    warnings = plan.review.warnings(limit=len(plan.review.effects))
    report((f"warning: {warning['message']}" for warning in warnings), sys.stderr)
    for line in describe_revived(plan.revived):
        _print_progress(args, line)
    kept = [_describe_kept(args, item) for item in plan.kept]
    if kept:
        _print_progress(args, "The restore does not reopen what was closed after the backup:")
    for item in kept:
        _print_progress(args, f"  {item['message']}\n    To reopen: {item['reopen']}")
    return {
        "changes": changes,
        "kept_closed": kept,
        "revived": [asdict(credential) for credential in plan.revived],
        "warnings": warnings,
        "needs_force": any(each.force_reasons for each in plans.values()),
        "dry_run": args.dry_run,
    }


def _describe_kept(args: argparse.Namespace, item: Kept) -> dict[str, str]:
    """Return what stays closed, and the command that takes it from the backup after all."""
    record = path_of(item.key)
    options = {"--config": args.config, "--dir": args.dir, "--backup-key": args.backup_key}
    given = (f"{name}={value}" for name, value in options.items() if value is not None)
    words = ("smartgw", "backup", "restore", *given, "--reopen", record)
    command = shlex.join((*words, str(args.file.absolute())))
    return {"record": record, "message": item.message, "reopen": command}


def _wait_for_gateway(settings: Settings, revision: int, timeout: float) -> None:
    """Wait until this machine's gateway, if it is running, has switched to the restored state.

    Until it has read that state, the next command would see the old one, and its writes would be
    rejected. Requests follow the old state for longer, until the routing tables are rebuilt.
    """
    endpoint = ApiEndpoint(connectable(settings.listen.internal))
    deadline = time.monotonic() + timeout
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


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument(
            "file",
            metavar="FILE",
            type=Path,
            nargs="?",
            help="backup file created by `smartgw backup create`, or - for standard input",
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
        argument(
            "--reopen",
            action="append",
            metavar="RECORD",
            help="restore only this record, even if that reopens access (repeatable)",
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
