"""Applies changes and reports the outcome (contract 16.4, 16.7).

Rejected changes, and the change on trial, are saved in a file that survives a restart.

`nacks.py` decides. A change is acknowledged once it is on disk and in all processes.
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

from smartgw.base.identity import own_identity
from smartgw.base.settings.core import Settings
from smartgw.base.telemetry.problem import PartFault, Severity
from smartgw.base.vault import Vault, make_vault, sealed_by
from smartgw.control.health.heartbeat import MAX_REFUSALS, ReportedRefusal, StateReport
from smartgw.control.health.problems import CHANGE_REJECTED, GATEWAY_OUTDATED
from smartgw.control.sync.nacks import JudgedChange, NackReason, Refusals
from smartgw.state.desired import Desired, Skipped, StateDifference
from smartgw.state.disk.bundle import Form
from smartgw.state.interface import without_authorship
from smartgw.state.kinds import all_kinds, decode, encode, subject_of
from smartgw.state.view import OnChange
from smartgw_hosts.keyfile import KeyFileError
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import end, wait_at_most

_FORM: Final = Form(b"smartgw-judged", b"smartgw/judged/v1", 1, 512 << 20)
_log = logging.getLogger(__name__)


class JudgedFile:
    """A signed file with some changes. Raises OSError if it cannot be opened.

    It is written in place, which is quick enough to do before each change. That outlives the
    process. After `sync` it outlives the machine too.

    Attributes:
        orphaned: no other process has it open. During a handover one has.
    """

    def __init__(self, path: Path, identity: Identity) -> None:
        self._path = path
        self._identity = identity
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        self._written: Sequence[JudgedChange] = ()
        self._stale = False  # the content is invalid, and would be reported at every start
        self._synced = True
        self._log = RateLimitedLogger(60.0, _log)
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self.orphaned = True
        except BlockingIOError:
            self.orphaned = False
        fcntl.flock(self._descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)

    def read(self) -> list[JudgedChange]:
        """Return the changes. An invalid file has none."""
        try:
            size = min(os.fstat(self._descriptor).st_size, _FORM.most)
            if data := os.pread(self._descriptor, size, 0):
                # The rest of a longer content may follow.
                body = _FORM.body(next(_FORM.split(data), data), self._identity.public_key)
                self._written = tuple(map(_change_of, json.loads(body)))
        except (OSError, ValueError) as error:
            _log.warning("%s is ignored: %s", self._path, error)
            self._stale = isinstance(error, ValueError)
        return [*self._written]

    def write(self, *changes: JudgedChange) -> None:
        """Replace the content, unless it is the same. A failure is logged."""
        if changes == self._written and not self._stale:
            return
        data = _FORM.seal(json.dumps([*map(_members, changes)]).encode(), self._identity)
        try:
            os.pwrite(self._descriptor, data, 0)
            if os.lseek(self._descriptor, 0, os.SEEK_END) > len(data):
                os.ftruncate(self._descriptor, len(data))
            self._written = changes
            self._synced = False
            self._stale = False
        except OSError as error:
            self._log(logging.ERROR, "write", f"{self._path}: not written: {error.strerror}")

    async def sync(self) -> None:
        """Wait until the content is on disk. Raises OSError."""
        if not self._synced:
            self._synced = True
            await asyncio.to_thread(os.fsync, self._descriptor)

    def close(self) -> None:
        """Leave the file as it is."""
        os.close(self._descriptor)


def _members(change: JudgedChange) -> dict[str, Any]:
    return {
        "generations": change.generations,
        "before": change.before,
        "former": {key: one and encode(one).decode() for key, one in change.former.items()},
        "reason": change.reason,
        "detail": change.detail,
        "deaths": change.deaths,
    }


def _change_of(members: dict[str, Any]) -> JudgedChange:
    return JudgedChange(
        generations=tuple(members["generations"]),
        before=members["before"],
        former={
            key: text and decode(key, text.encode()) for key, text in members["former"].items()
        },
        reason=members["reason"] and NackReason(members["reason"]),
        detail=members["detail"],
        deaths=members["deaths"],
    )


RETRY_SECONDS: Final = 30.0
LATE_SECONDS: Final = 10.0
"""A gateway that needs longer for a change is degraded."""
PAUSES: Final = (1.0, 5.0)
"""Least and most seconds between two reports for which nobody waits."""
_RECORDS_A_SECOND: Final = 20_000
"""A version takes time with the number of records. So each of these add a second to the pause."""
_RECENT_BATCHES: Final = 64

_Batches = Reversible[tuple[int, Sequence[str]]]
"""The generation and keys of recent changes that wrote several records, oldest first."""


class Accepting(Protocol):
    """What is needed of the gateway."""

    settings: Settings

    async def settle(self) -> None:
        """Wait until the last state is in all processes, then on disk. Raises OSError."""


class Acceptance:
    """Create it, `start` it, let it `follow` the wanted state, and `stop` it.

    `on_change` gets each state that is to be in force. `audit` writes a line to the audit log.

    Attributes:
        report: what was true when the last change had been answered. None before the first.
        on_report: called after `report` has changed.
    """

    def __init__(
        self,
        gateway: Accepting,
        on_change: OnChange,
        audit: Callable[[str, dict[str, object]], None],
    ) -> None:
        self.report: StateReport | None = None
        self.on_report: Callable[[], None] = lambda: None
        self._audit = audit
        self._gateway = gateway
        self._on_change = on_change
        self._refusals = Refusals(self.has_file)
        self._files: tuple[JudgedFile, JudgedFile] | None = None
        self._due = asyncio.Event()
        self._hurried = asyncio.Event()
        self._awaited = self._on_disk = self._deaths = 0
        self._unapplied: StateDifference | None = None
        self._batches: deque[tuple[int, Sequence[str]]] = deque(maxlen=_RECENT_BATCHES)
        self._retried_at = time.monotonic()
        self._answering_since: float | None = None
        self._task: asyncio.Task[None] | None = None

    def start(self, restored: Desired | None) -> None:
        """Go on where the process before has ended. `restored` is its state."""
        self._task = asyncio.create_task(self._run(), name="acceptance")
        settings, refusals = self._gateway.settings, self._refusals
        # The copy of the state lies in the same folder, and tells what is wrong with it.
        with contextlib.suppress(OSError, KeyFileError):
            if (folder := settings.state.dir) and (identity := own_identity(settings)):
                refused = JudgedFile(folder / "changes.held", identity)
                trial = JudgedFile(folder / "changes.trial", identity)
                self._files = refused, trial
                refusals.refused = refused.read()
                refusals.trial = next(iter(trial.read()), None)
                if trial.orphaned:
                    refusals.died(time.monotonic())
        if restored is not None:
            self.follow(restored, restored.whole())

    def leave(self) -> None:
        """Leave the files to the next process. However this one ends now, no change is to blame."""
        self._refusals.trial = None
        self._keep()
        files, self._files = self._files, None
        for file in files or ():
            file.close()

    async def stop(self) -> None:
        """End in order."""
        await end(self._task)
        self.leave()

    # ---- what happens ----

    @property
    def desired(self) -> Desired:
        """The state in force."""
        return self._refusals.in_force

    def follow(self, wanted: Desired, difference: StateDifference) -> None:
        """Put a state in force, but for the changes that this gateway refuses."""
        self._batches.extend(
            (revision + wanted.lift, keys)
            for revision, keys in difference.written.items()
            if revision and len(keys) > 1
        )
        self._apply(self._refusals.follow(wanted, difference, time.monotonic()))

    def try_out(self, generation: int) -> bool:
        """See `Refusals.try_out`. Call it before the generation is put in force."""
        allowed = self._refusals.try_out(generation, time.monotonic())
        self._keep()
        return allowed

    def holds_back(self, key: str) -> bool:
        """Return whether another record is in force here than the state has."""
        return self.desired.record(key) != self._refusals.wanted.record(key)

    def has_crashed(self, generation: int) -> bool:
        """See `Refusals.has_crashed`."""
        return self._refusals.has_crashed(generation)

    def retry(self) -> None:
        """Try all refused changes again, also those that have crashed."""
        if self._refusals.refused and self.report is not None:
            self._apply(self._refusals.retry(time.monotonic(), *NackReason))

    def look(self, deaths: int) -> None:
        """Do what is due. Call it once a second, with the number of workers that have died."""
        refusals, now = self._refusals, time.monotonic()
        died, self._deaths = deaths > self._deaths, deaths
        if self.report is None:
            return
        refusals.pass_time(now)
        if died and refusals.trial and refusals.trial.reaches_workers:
            self._apply(refusals.died(now))
        if self.report.refused and now >= self._retried_at + RETRY_SECONDS:
            self._retried_at = now
            self._apply(refusals.retry(now, NackReason.MISSING_PLUGIN))
        self._keep()

    def hurry(self, generation: int) -> None:
        """Report without a pause up to this generation, because somebody waits for it."""
        self._awaited = max(self._awaited, generation)
        if self.report is None or self.report.answered < generation:
            self._hurried.set()

    def has_file(self, name: str) -> bool:
        """Return whether this gateway has a plugin in Python."""
        folder = self._gateway.settings.plugins.dir
        return folder is not None and os.path.isfile(folder / name)

    def faults(self) -> Iterator[PartFault]:
        """Yield what is wrong now. Unreadable records and a full disk are told elsewhere."""
        report, since, settings = self.report, self._answering_since, self._gateway.settings
        reported = () if report is None else report.refused
        if locked := [one for one in reported if one.reason == NackReason.LOCKED_SECRET]:
            facts: dict[str, object] = {
                "generation": locked[0].generation,
                "reason": "it cannot decrypt a secret (locked_secret)",
                "effect": "On this gateway, requests to apps that use the secret get 503.",
                "next": "Give the gateways of all clusters the same vault.key_file.",
            }
            yield PartFault(CHANGE_REJECTED, facts, severity=Severity.CRITICAL)
        elif refused := [one for one in self._refusals.refused if one.former]:
            facts = {
                "generation": refused[-1].generations[-1],
                "reason": refused[-1].reason,
                "effect": "It serves the apps of that change as before, unlike other gateways.",
                "next": "smartgw gateways says why.",
            }
            yield PartFault(CHANGE_REJECTED, facts)
        if report is not None and since is not None and time.monotonic() > since + LATE_SECONDS:
            facts = {
                "cluster": settings.cluster,
                "revision": report.answered - report.lift,
                "wanted": self._refusals.wanted.revision,
            }
            yield PartFault(GATEWAY_OUTDATED, facts)

    def _apply(self, difference: StateDifference) -> None:
        # Before the change can end the process.
        self._keep()
        if self._unapplied is not None:
            difference |= self._unapplied
        # After an error of ours, the ACK of the next change would cover this one too.
        self._unapplied = difference
        with without_authorship():
            self._on_change(self.desired, difference)
        self._unapplied = None
        self._due.set()

    def _keep(self) -> None:
        if self._files is not None:
            refused, trial = self._files
            refused.write(*self._refusals.refused)
            trial.write(*filter(None, (self._refusals.trial,)))

    # ---- the report ----

    async def _run(self) -> None:
        least, most = PAUSES
        while True:
            await self._due.wait()
            self._due.clear()
            if self._unapplied is not None:
                continue
            try:
                self._tell(await self._answer())
            except Exception:  # an error of ours must not silence the gateway for good
                _log.exception("a change could not be reported")
            self._hurried.clear()
            self.hurry(self._awaited)
            pause = min(most, least + len(self.desired.records) / _RECORDS_A_SECOND)
            await wait_at_most(self._hurried, pause)

    async def _answer(self) -> StateReport:
        """Return the report on the present state, once that is on disk and in force."""
        wanted, in_force = self._refusals.wanted, self.desired
        held = [one for one in self._refusals.refused if one.former]
        refused = [
            ReportedRefusal(generation=generation, reason=str(one.reason), detail=one.detail[:256])
            for one in held
            for generation in one.generations
        ]
        batches = tuple(self._batches)
        refused += _unreadable(wanted, batches)
        self._answering_since = time.monotonic()
        try:
            if self._files is not None:
                await self._files[0].sync()  # the former records of what is refused
            await self._gateway.settle()
            self._on_disk = wanted.generation
        except OSError as error:
            lost = partial(ReportedRefusal, reason=NackReason.NOT_ON_DISK, detail=str(error)[:256])
            refused.append(lost(generation=wanted.generation, since=self._on_disk + 1))
        finally:
            self._answering_since = None
        desired_version, version, counts, locked = await asyncio.to_thread(
            lambda: (
                wanted.version,
                in_force.version,
                in_force.checksums.counts,
                [*_locked(wanted, self._can_decrypt, batches)],
            )
        )
        refused += locked
        last_good = None if self.report is None else self.report.last_good_version
        return StateReport(
            generation=min((one.before for one in held), default=wanted.generation),
            version=version,
            desired_generation=wanted.generation,
            desired_version=desired_version,
            last_good_version=last_good if refused else version,
            lift=wanted.lift,
            counts={kind[:256]: count for kind, count in [*counts.items()][:64]},
            refused=tuple(heapq.nlargest(MAX_REFUSALS, refused, key=lambda one: one.generation)),
        )

    @cached_property
    def _vault(self) -> Vault | None:
        return make_vault(self._gateway.settings)

    def _can_decrypt(self, sealed: str) -> bool:
        vault = self._vault
        return vault is not None and sealed_by(sealed) in (vault.key_id, vault.second)

    def _tell(self, report: StateReport) -> None:
        before, self.report = self.report, report
        for refusal in report.refused:
            if before is None or refusal not in before.refused:
                self._audit("change.reject", refusal.model_dump(exclude_none=True))
        if report != before:
            self.on_report()


def _generation_of(key: str, written: int, batches: _Batches) -> int:
    """Return the generation of the change that wrote a record.

    Each record of a batch has its own position (`written`), but the change is known by the last.
    """
    for generation, keys in reversed(batches):
        if generation < written:
            break
        if key in keys:
            return generation
    return written


def _locked(
    wanted: Desired, can_decrypt: Callable[[str], bool], batches: _Batches
) -> Iterator[ReportedRefusal]:
    """Yield a refusal for each use of a secret whose key this gateway lacks."""
    for staging in filter(None, (kind.staging for kind in all_kinds())):
        for secret, user in staging.locked(wanted, can_decrypt):
            yield ReportedRefusal(
                generation=max(
                    _generation_of(key, stored.revision + wanted.lift, batches)
                    for key in (secret, user)
                    if (stored := wanted.stored(key))
                ),
                reason=NackReason.LOCKED_SECRET,
                detail=f"{subject_of(secret)}: name the same vault.key_file at all gateways",
            )


def _unreadable(wanted: Desired, batches: _Batches) -> Iterator[ReportedRefusal]:
    for key in heapq.nsmallest(MAX_REFUSALS, wanted.unreadable):
        found = wanted.records.get(key)
        assert isinstance(found, Skipped)
        yield ReportedRefusal(
            generation=_generation_of(key, found.revision + wanted.lift, batches),
            reason=NackReason.BAD_RECORD,
            detail=f"{subject_of(key)}: {found.reason}"[:256],
        )
