"""Applies changes and reports the outcome.

Rejected changes, and the change on probation, are saved in files that survive a restart. `nacks.py`
decides what to reject. A change is acknowledged once it is on disk and applied in all processes.
"""

import asyncio
import contextlib
import fcntl
import heapq
import json
import logging
import os
import time
from collections import deque
from collections.abc import Callable, Iterator, Reversible, Sequence
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final, Protocol

from smartgw.base import startup
from smartgw.base.encryption import Encryptor, sealed_by
from smartgw.base.os import disk
from smartgw.control.health.heartbeat import MAX_REFUSALS, ReportedRefusal, StateReport
from smartgw.control.health.report_table import outdated_finding
from smartgw.control.sync.nacks import ChangeFilter, NackReason, TrackedChange
from smartgw.settings.gateway import Settings
from smartgw.settings.keys import load_encryptor, load_gateway_identity
from smartgw.state.config_state import ConfigState, Kept, Skipped, StateDiff, linked_kinds
from smartgw.state.disk.bundle import MAX_HEADER_BYTES, SignedFormat, signer_of
from smartgw.state.disk.folder import retired_keys
from smartgw.state.kinds import decode, describe_key, encode
from smartgw.state.problems import CHANGE_NOT_APPLIED
from smartgw.state.settings import SETTINGS_KEY
from smartgw.state.view import OnChange
from smartgw.telemetry.problem import Finding, Severity
from smartgw_hosts.keyfile import KeyFileError
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.shell import shell
from smartgw_hosts.tasks import Tasks, wait_at_most

_FILE_FORMAT: Final = SignedFormat(
    b"smartgw-tracked-changes", b"smartgw/tracked-changes/v1", 1, 512 << 20
)
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_log = logging.getLogger(__name__)


class TrackedChangeFile:
    """A signed file that stores tracked changes. Raises OSError if it cannot be opened.

    The file is rewritten in place, which is fast enough to do before each change. A write survives
    a process crash, and after `sync` also a machine crash.

    Attributes:
        orphaned: No other process has the file open, which means that this is not a handover.
        predates_boot: The content was written before the machine last booted. Set by `read`.
    """

    def __init__(self, path: Path, identity: Identity, seed_file: Path | None = None) -> None:
        self.predates_boot = False
        self._boot = _boot_id()
        self._retired_keys = retired_keys(seed_file)
        self._path = path
        self._identity = identity
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        self._written: Sequence[TrackedChange] = ()
        self._stale = False  # the content is invalid, and would be reported at every start
        self._synced = True
        self._log = RateLimitedLogger(60.0, _log)
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self.orphaned = True
        except BlockingIOError:
            self.orphaned = False
        fcntl.flock(self._descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)

    def read(self) -> list[TrackedChange]:
        """Return the stored changes, or an empty list if the file is invalid."""
        try:
            size = min(os.fstat(self._descriptor).st_size, _FILE_FORMAT.max_bytes)
            if data := os.pread(self._descriptor, size, 0):
                # Leftover bytes from a longer previous write may follow.
                body = _FILE_FORMAT.body(
                    next(_FILE_FORMAT.split(data), data),
                    self._identity.public_key,
                    *self._retired_keys,
                )
                entries = json.loads(body)
                self._written = tuple(map(_change_from_json, entries))
                self.predates_boot = any(entry.get("boot") != self._boot for entry in entries)
        except (OSError, ValueError) as error:
            _log.warning("ignoring %s: %s", self._path, error)
            self._stale = isinstance(error, ValueError)
        return [*self._written]

    def write(self, *changes: TrackedChange) -> None:
        """Replace the contents if they differ. Failures are logged instead of raised."""
        try:
            if changes == self._written and not self._needs_rewrite():
                return
            entries = [_change_to_json(change) | {"boot": self._boot} for change in changes]
            data = _FILE_FORMAT.seal(json.dumps(entries).encode(), self._identity)
            os.pwrite(self._descriptor, data, 0)
            if os.lseek(self._descriptor, 0, os.SEEK_END) > len(data):
                os.ftruncate(self._descriptor, len(data))
            self._written = changes
            self._synced = False
            self._stale = False
            self.predates_boot = False
        except OSError as error:
            self._log(logging.ERROR, "write", f"cannot write {self._path}: {error.strerror}")

    def is_known_to_hold(self, changes: Sequence[TrackedChange]) -> bool:
        """Return whether `write` would certainly do nothing. This does not use the disk."""
        may_need_rewrite = self._stale or self.predates_boot or bool(self._retired_keys)
        return changes == self._written and not may_need_rewrite

    def _needs_rewrite(self) -> bool:
        if self._stale or self.predates_boot:
            return True
        # During a handover, the previous process can still write with the retired key.
        return any(
            key.key_id == signer_of(os.pread(self._descriptor, MAX_HEADER_BYTES, 0))
            for key in self._retired_keys
        )

    async def sync(self) -> None:
        """Wait until the content is on disk. Raises OSError."""
        if not self._synced:
            self._synced = True
            await disk.run(os.fsync, self._descriptor)

    def close(self) -> None:
        """Close the file, leaving its contents unchanged."""
        os.close(self._descriptor)


def _boot_id() -> str:
    try:
        return _BOOT_ID.read_text().strip()
    except OSError:
        return ""


def _change_to_json(change: TrackedChange) -> dict[str, Any]:
    return {
        "generations": change.generations,
        "before": change.before,
        "former": {key: item and encode(item).decode() for key, item in change.former.items()},
        "reason": change.reason,
        "detail": change.detail,
        "deaths": change.crashes,
    }


def _change_from_json(fields: dict[str, Any]) -> TrackedChange:
    return TrackedChange(
        generations=tuple(fields["generations"]),
        before=fields["before"],
        former={key: text and decode(key, text.encode()) for key, text in fields["former"].items()},
        reason=fields["reason"] and NackReason(fields["reason"]),
        detail=fields["detail"],
        crashes=fields["deaths"],
    )


RETRY_SECONDS: Final = 30.0
SLOW_APPLY_SECONDS: Final = 10.0
"""A gateway that takes longer than this to apply a change is degraded."""
REPORT_PAUSE_SECONDS: Final = (1.0, 5.0)
"""The minimum and maximum seconds between reports when no one is waiting for them."""
_RECORDS_PER_SECOND: Final = 20_000
"""Computing the state version takes time, so the pause grows by a second per this many records."""
_RECENT_BATCHES: Final = 64
_MAX_KEPT_SHOWN: Final = 3
_PERSIST_SECONDS: Final = 0.05
"""How long a change may hold the event loop, so that it is saved before it can cause a crash."""

_Batches = Reversible[tuple[int, Sequence[str]]]
"""The generation and keys of recent changes that wrote several records, oldest first."""


class ApplierHost(Protocol):
    """The parts of the gateway that `ChangeApplier` depends on."""

    settings: Settings

    async def settle(self) -> None:
        """Wait until the latest state is applied in all processes and on disk. Raises OSError."""


class ChangeApplier:
    """Applies changes to the shared state, holding back any that this gateway rejects.

    Call `start`, `apply` for each state, and finally `release_files`. `on_change` receives each
    state to activate, and `audit` writes a line to the audit log.

    Attributes:
        report: The report for the last processed change, or None before the first.
        on_report: Called after `report` has changed.
        rejected_settings: Returns the reasons why shared settings are not active.
    """

    def __init__(
        self,
        gateway: ApplierHost,
        on_change: OnChange,
        audit: Callable[[str, dict[str, object]], None],
    ) -> None:
        self.report: StateReport | None = None
        self.on_report: Callable[[], None] = lambda: None
        self.rejected_settings: Callable[[], Sequence[object]] = tuple
        self.staged_states: Sequence[ConfigState] = ()
        """The states that staged rollouts are serving to some callers."""
        self._audit = audit
        self._gateway = gateway
        self._on_change = on_change
        self._refusals = ChangeFilter(self.has_file)
        self._files: tuple[TrackedChangeFile, TrackedChangeFile] | None = None
        self._writer = disk.WriterThread("changes")
        self._to_persist: tuple[Sequence[TrackedChange], Sequence[TrackedChange]] = (), ()
        """The rejected changes and the change on probation, for the writer thread."""
        self._due = asyncio.Event()
        self._expedited = asyncio.Event()
        self._awaited = self._on_disk = self._crashes = 0
        self._unapplied: StateDiff | None = None
        self._batches: deque[tuple[int, Sequence[str]]] = deque(maxlen=_RECENT_BATCHES)
        self._retried_at = time.monotonic()
        self._applying_since: float | None = None

    def start(self, tasks: Tasks, restored: tuple[ConfigState, StateDiff] | None) -> None:
        """Resume where the previous process left off. `restored` is from `SyncedState.load`."""
        tasks.when(self._due, self._report_changes, name="change reports")
        settings, refusals = self._gateway.settings, self._refusals
        # Ignore errors: the state snapshot is in the same directory and already reports them.
        with contextlib.suppress(OSError, KeyFileError):
            if (folder := settings.state.dir) and (identity := load_gateway_identity(settings)):
                seed_file = settings.identity.seed_file
                refused = TrackedChangeFile(folder / "changes.rejected", identity, seed_file)
                probation = TrackedChangeFile(folder / "changes.probation", identity, seed_file)
                self._files = refused, probation
                refusals.refused = refused.read()
                refusals.probation = next(iter(probation.read()), None)
                # A loss of power is not the fault of the latest change.
                if probation.orphaned and not probation.predates_boot:
                    refusals.record_crash(time.monotonic())
        if restored is not None:
            self.apply(*restored)

    def end_probation(self) -> None:
        """Blame no change that has been applied so far for a later crash."""
        self._refusals.probation = None
        self._persist()

    def release_files(self) -> None:
        """Release the files to the next process, and end the probation."""
        self.end_probation()
        files, self._files = self._files, None
        for file in files or ():
            self._writer.submit(file.close)
        self._writer.wait()

    # ---- state changes ----

    @property
    def active_state(self) -> ConfigState:
        """The active state."""
        return self._refusals.active

    def apply(self, target: ConfigState, diff: StateDiff) -> None:
        """Apply a new state, except for the changes that this gateway rejects."""
        self._batches.extend(
            (revision + target.generation_offset, keys)
            for revision, keys in diff.written.items()
            if revision and len(keys) > 1
        )
        self._apply(self._refusals.apply(target, diff, time.monotonic()))

    def start_probation(self, generation: int) -> bool:
        """Put a generation on probation before applying it. Return False if it crashed before."""
        allowed = self._refusals.start_probation(generation, time.monotonic())
        self._persist()
        return allowed

    def holds_back(self, key: str) -> bool:
        """Return whether the active record differs from the record in the shared state."""
        return self.active_state.record(key) != self._refusals.target.record(key)

    def has_crashed(self, generation: int) -> bool:
        """Return whether a generation was rejected because it crashed a process."""
        return self._refusals.has_crashed(generation)

    def retry(self) -> None:
        """Retry all rejected changes, including those that caused a crash."""
        if self.report is not None and (self._refusals.refused or self.report.refused):
            self._apply(self._refusals.retry(time.monotonic(), *NackReason))

    def tick(self, crashes: int) -> None:
        """Run periodic work. Call once a second with the total number of worker crashes."""
        refusals, now = self._refusals, time.monotonic()
        crashed, self._crashes = crashes > self._crashes, crashes
        if self.report is None:
            return
        refusals.tick(now)
        if crashed and refusals.probation and refusals.probation.reaches_workers:
            self._apply(refusals.record_crash(now))
        if self.report.refused and now >= self._retried_at + RETRY_SECONDS:
            self._retried_at = now
            self._apply(refusals.retry(now, NackReason.MISSING_PLUGIN))
        self._persist_in_background()

    def expedite(self, generation: int) -> None:
        """Report immediately until this generation is processed, because a client is waiting."""
        self._awaited = max(self._awaited, generation)
        if self.report is None or self.report.answered < generation:
            self._expedited.set()

    def has_file(self, name: str) -> bool:
        """Return whether a Python plugin file exists on this gateway."""
        folder = self._gateway.settings.plugins.dir
        return folder is not None and os.path.isfile(folder / name)

    def findings(self) -> Iterator[Finding]:
        """Yield current findings. Unreadable records and a full disk are reported elsewhere."""
        report, since, settings = self.report, self._applying_since, self._gateway.settings
        reported = () if report is None else report.refused
        if locked := [item for item in reported if item.reason == NackReason.LOCKED_SECRET]:
            generation = locked[0].generation
            facts = {
                "why": f"{settings.gateway} rejected generation {generation}: it cannot decrypt a "
                "secret (locked_secret).",
                "effect": "On this gateway, requests to apps that use the secret get 503.",
                "next": shell(
                    t"Give the gateways of all clusters the same encryption.key_file. To undo the "
                    t"change: smartgw rollback {generation}"
                ),
            }
            yield Finding(CHANGE_NOT_APPLIED, facts, severity=Severity.CRITICAL)
        elif refused := [item for item in self._refusals.refused if item.former]:
            generation = refused[-1].generations[-1]
            kept = self._refusals.kept
            first_step = (
                "If the change did not cause the crashes, run systemctl reload smartgw on that "
                "gateway to apply it."
                if refused[-1].reason == NackReason.CRASHED
                else "Run smartgw gateways for details."
            )
            facts = {
                "why": f"{settings.gateway} rejected generation {generation}: "
                f"{refused[-1].reason}.",
                "effect": _describe_effect(kept),
                "next": first_step + shell(t" To undo the change: smartgw rollback {generation}"),
            }
            is_outage = any(item.is_unavailable for item in kept)
            yield Finding(
                CHANGE_NOT_APPLIED, facts, severity=Severity.CRITICAL if is_outage else None
            )
        if (
            report is not None
            and since is not None
            and time.monotonic() > since + SLOW_APPLY_SECONDS
        ):
            yield outdated_finding(
                settings.cluster,
                settings.gateway,
                revision=report.answered - report.generation_offset,
                wanted=self._refusals.target.revision,
            )

    def _apply(self, diff: StateDiff) -> None:
        # Persist first, in case the change crashes the process.
        self._persist()
        if self._unapplied is not None:
            diff |= self._unapplied
        # If applying fails, keep the diff for the next attempt, because acknowledging a later
        # change also acknowledges this one.
        self._unapplied = diff
        self._on_change(self.active_state, diff)
        self._unapplied = None
        self._due.set()

    def _persist(self) -> None:
        """Save the tracked changes now, or as soon as a stalled disk has recovered."""
        self._persist_in_background()
        self._writer.wait(_PERSIST_SECONDS)

    def _persist_in_background(self) -> None:
        probation = self._refusals.probation
        self._to_persist = tuple(self._refusals.refused), () if probation is None else (probation,)
        # A write that has not started yet will save the latest changes.
        if self._files is None or self._writer.queued:
            return
        contents = zip(self._files, self._to_persist, strict=True)
        if self._writer.is_busy or not all(file.is_known_to_hold(new) for file, new in contents):
            self._writer.submit(partial(self._write_files, self._files))

    def _write_files(self, files: Sequence[TrackedChangeFile]) -> None:
        for file, changes in zip(files, self._to_persist, strict=True):
            file.write(*changes)

    # ---- the report ----

    async def _report_changes(self) -> None:
        await startup.after_start()  # the first report computes a checksum of every record
        self._due.clear()
        if self._unapplied is not None:
            return
        self._publish_report(await self._build_report())
        self._expedited.clear()
        self.expedite(self._awaited)
        min_pause, max_pause = REPORT_PAUSE_SECONDS
        pause = min(max_pause, min_pause + len(self.active_state.records) / _RECORDS_PER_SECOND)
        await wait_at_most(self._expedited, pause)

    async def _build_report(self) -> StateReport:
        """Return the report for the current state, once it is applied and on disk."""
        target, active = self._refusals.target, self.active_state
        held = [item for item in self._refusals.refused if item.former]
        refused = [
            ReportedRefusal(
                generation=generation, reason=str(item.reason), detail=item.detail[:256]
            )
            for item in held
            for generation in item.generations
        ]
        batches = tuple(self._batches)
        refused += _unreadable_records(target, batches)
        if (problems := self.rejected_settings()) and (stored := target.stored(SETTINGS_KEY)):
            written = stored.revision + target.generation_offset
            refusal = ReportedRefusal(
                generation=_generation_of(SETTINGS_KEY, written, batches),
                reason=NackReason.BAD_SETTING,
                detail=str(problems[0])[:256],
            )
            refused.append(refusal)
        self._applying_since = time.monotonic()
        try:
            if self._files is not None and self._writer.is_busy:
                saved = self._writer.submit(partial(self._write_files, self._files))
                await asyncio.shield(asyncio.wrap_future(saved))
            if self._files is not None:
                await self._files[0].sync()  # the previous records of rejected changes
            await self._gateway.settle()
            self._on_disk = target.generation
        except OSError as error:
            lost = partial(ReportedRefusal, reason=NackReason.NOT_ON_DISK, detail=str(error)[:256])
            refused.append(lost(generation=target.generation, since=self._on_disk + 1))
        finally:
            self._applying_since = None
        desired_version, version, counts, locked = await asyncio.to_thread(
            lambda: (
                target.version,
                active.version,
                active.checksums.counts,
                [*_undecryptable_secrets(target, self._encryptor, batches)],
            )
        )
        refused += locked
        last_good = None if self.report is None else self.report.last_good_version
        return StateReport(
            generation=min((item.before for item in held), default=target.generation),
            version=version,
            desired_generation=target.generation,
            desired_version=desired_version,
            last_good_version=last_good if refused else version,
            generation_offset=target.generation_offset,
            counts={kind[:256]: count for kind, count in [*counts.items()][:64]},
            refused=tuple(heapq.nlargest(MAX_REFUSALS, refused, key=lambda item: item.generation)),
        )

    @cached_property
    def _encryptor(self) -> Encryptor | None:
        return load_encryptor(self._gateway.settings)

    def _publish_report(self, report: StateReport) -> None:
        before, self.report = self.report, report
        for refusal in report.refused:
            if before is None or refusal not in before.refused:
                self._audit("change.reject", refusal.model_dump(exclude_none=True))
        if report != before:
            self.on_report()


def _describe_effect(kept: Sequence[Kept]) -> str:
    """Say how a gateway serves the apps of the changes that it rejects."""
    effect = "This gateway still serves the affected apps with their previous configuration"
    if not kept:
        return f"{effect}, unlike the other gateways."
    messages = [item.message for item in sorted(kept, key=lambda item: not item.is_unavailable)]
    more = len(messages) - _MAX_KEPT_SHOWN
    suffix = f"; and {more:,} more" if more > 0 else ""
    return f"{effect}, but {'; '.join(messages[:_MAX_KEPT_SHOWN])}{suffix}."


def _generation_of(key: str, written: int, batches: _Batches) -> int:
    """Return the generation of the change that wrote a record.

    Each record in a batch has its own position (`written`), but the change is identified by the
    last position.
    """
    for generation, keys in reversed(batches):
        if generation < written:
            break
        if key in keys:
            return generation
    return written


def _undecryptable_secrets(
    target: ConfigState, encryptor: Encryptor | None, batches: _Batches
) -> Iterator[ReportedRefusal]:
    """Yield a rejection for each use of a secret that this gateway cannot decrypt."""
    key_ids = () if encryptor is None else encryptor.key_ids
    for staging in filter(None, (kind.staging for kind in linked_kinds())):
        for secret, user in staging.locked(target, lambda sealed: sealed_by(sealed) in key_ids):
            yield ReportedRefusal(
                generation=max(
                    _generation_of(key, stored.revision + target.generation_offset, batches)
                    for key in (secret, user)
                    if (stored := target.stored(key))
                ),
                reason=NackReason.LOCKED_SECRET,
                detail=f"{describe_key(secret)}: {(encryptor or Encryptor).fix}"[:256],
            )


def _unreadable_records(target: ConfigState, batches: _Batches) -> Iterator[ReportedRefusal]:
    for key in heapq.nsmallest(MAX_REFUSALS, target.unreadable):
        skipped = target.records.get(key)
        assert isinstance(skipped, Skipped)
        yield ReportedRefusal(
            generation=_generation_of(key, skipped.revision + target.generation_offset, batches),
            reason=NackReason.BAD_RECORD,
            detail=f"{describe_key(key)}: {skipped.reason}"[:256],
        )
