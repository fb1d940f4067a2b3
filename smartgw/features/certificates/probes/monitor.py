"""Probes hostnames in the background, and remembers the results across restarts.

Each gateway probes for itself. Its heartbeat lists the results that have just changed, and a
gateway with a different result then repeats its own probe. The schedule uses monotonic seconds.
"""

import asyncio
import contextlib
import json
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import asdict
from typing import Any, Final
from weakref import WeakValueDictionary

from smartgw.base import startup
from smartgw.base.os.saved_value import SavedValue
from smartgw.control.context import Context
from smartgw.control.health.heartbeat import MAX_PROBED, GatewayReport
from smartgw.features.certificates.probes.schedule import MIN_INTERVAL_SECONDS, ProbeSchedule
from smartgw.features.certificates.probes.service import Probes
from smartgw.features.certificates.probes.verdict import Routing
from smartgw.telemetry.readiness import ACCEPTING
from smartgw_hosts.tasks import Tasks, wait_at_most

_FILE: Final = "probes.json"
_APPLY_TIMEOUT_SECONDS: Final = 2.0
_GAP_SECONDS: Final = 0.1
"""The minimum time between the starts of two background probes."""
_SAVE_SECONDS_PER_NAME: Final = 0.005
"""The pause after a save grows with the file, so that saving takes a constant share of the CPU."""
_ANNOUNCE_SECONDS: Final = 3.0
"""How long heartbeats list a changed result."""


class ProbeMonitor:
    """Keeps the `Routing` of each watched hostname current. Create it on its event loop.

    Attributes:
        results: The last result of each hostname that has been probed.
        on_result: Callbacks that get the hostname after each probe.
    """

    def __init__(self, context: Context, probes: Probes) -> None:
        self._file = SavedValue[dict[str, Routing]](
            context.settings.state.file(_FILE),
            "the probe results",
            default={},
            decode=lambda data: {name: Routing(**each) for name, each in json.loads(data).items()},
            encode=lambda results: json.dumps(results, default=asdict),
        )
        self._saved = dict(self._file.load())
        self.results: dict[str, Routing] = {}
        self.on_result: list[Callable[[str], None]] = []
        self._context = context
        self._heartbeat = context.heartbeat
        self._plane = context.data_plane
        self._probes = probes
        self._schedule = ProbeSchedule()
        self._announced: deque[tuple[float, str, str]] = deque(maxlen=MAX_PROBED)
        self._locks = WeakValueDictionary[str, asyncio.Lock]()
        self._wake = asyncio.Event()
        self._tasks = Tasks()
        self._tasks.supervise(self._run, name="probe scheduler")
        context.heartbeat.on_report.append(self._on_report)
        context.heartbeat.reporters.append(self._report)

    async def stop(self) -> None:
        """Stop probing, and save the results."""
        await self._tasks.stop()
        await self._file.close()

    def watch(self, hostname: str, tenant: str, *, at_once: bool, is_own: bool = False) -> None:
        """Probe a hostname regularly.

        Args:
            at_once: Whether to probe it now, if it has never been probed.
            is_own: Whether it is one of the gateways' own hostnames.
        """
        is_new = hostname not in self._schedule
        self._schedule.add(hostname, tenant, time.monotonic(), is_own=is_own)
        if not is_new:
            return
        if (saved := self._saved.pop(hostname, None)) is not None:
            self.results[hostname] = saved
            at_once = bool(saved.failure)
        if at_once:
            self._schedule.expedite(hostname)
        self._wake.set()

    def forget(self, hostname: str) -> None:
        """Stop probing a hostname, and discard its result."""
        self._schedule.remove(hostname)
        if self.results.pop(hostname, None) is not None:
            self._save_soon()

    def probe_soon(self, hostname: str) -> None:
        """Probe a hostname ahead of schedule, if it is watched."""
        self._schedule.expedite(hostname)
        self._wake.set()

    async def probe(self, hostname: str, *, confirm: bool = False) -> None:
        """Probe a hostname now, if it is watched.

        Args:
            confirm: Whether a hostname that worked must fail twice before that counts.
        """
        if hostname not in self._schedule:
            return
        # One at a time, so that a slow probe cannot overwrite the result of a later one.
        async with self._locks.setdefault(hostname, asyncio.Lock()):
            previous = self.results.get(hostname)
            if previous is None:
                # Otherwise, this gateway may refuse a hostname that has only just been added.
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_APPLY_TIMEOUT_SECONDS):
                        await self._plane.wait_applied()
            routing = await self._probes.probe(hostname, previous or Routing())
            failures = self._schedule.record(
                hostname, time.monotonic(), failed=bool(routing.failure)
            )
            self._wake.set()
            if routing.failure and self._context.drain.phase not in ACCEPTING:
                return  # this gateway has closed its own ports, which is no fault of the name
            worked = previous is not None and not previous.failure
            if hostname in self._schedule and not (confirm and worked and failures == 1):
                self._store(hostname, routing.following(previous, time.time()))

    def _store(self, hostname: str, routing: Routing) -> None:
        previous = self.results.get(hostname, Routing())
        self.results[hostname] = routing
        if routing != previous:
            self._save_soon()
        if routing.outcome != previous.outcome:
            self._announced.append((time.monotonic(), hostname, routing.outcome))
            self._heartbeat.report_soon()
        for listener in self.on_result:
            listener(hostname)

    async def _run(self) -> None:
        while True:
            self._wake.clear()
            now = time.monotonic()
            if (job := self._schedule.acquire(now)) is not None:
                self._tasks.once(self._run_scheduled(*job), name="hostname probe")
                await asyncio.sleep(_GAP_SECONDS)
            else:
                due = self._schedule.next_due
                await wait_at_most(self._wake, MIN_INTERVAL_SECONDS if due is None else due - now)

    async def _run_scheduled(self, tenant: str, hostname: str) -> None:
        try:
            await startup.after_start()
            await self.probe(hostname, confirm=True)
        except Exception:  # the hostname must stay on the schedule
            self._schedule.record(hostname, time.monotonic(), failed=True)
            raise
        finally:
            self._schedule.release(tenant)
            self._wake.set()

    def _report(self) -> Mapping[str, Any]:
        oldest = time.monotonic() - _ANNOUNCE_SECONDS
        return {"probed": {name: outcome for at, name, outcome in self._announced if at > oldest}}

    def _on_report(self, report: GatewayReport) -> None:
        for hostname, outcome in report.probed.items():
            if self.results.get(hostname, Routing()).outcome != outcome:
                self.probe_soon(hostname)

    def _save_soon(self) -> None:
        interval = 1 + _SAVE_SECONDS_PER_NAME * len(self.results)
        self._file.save_soon(self.results.copy, interval=interval)
