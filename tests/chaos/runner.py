"""Runs a schedule against a new installation and returns the history."""

import asyncio
import contextlib
import os
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path

from tests.chaos.app import LEDGER
from tests.chaos.clients import Clients
from tests.chaos.history import Delivery, Event, History, Usage, visitor_name
from tests.chaos.installation import Installation, find_processes
from tests.chaos.nemesis import Nemesis
from tests.chaos.planted import Bug
from tests.chaos.schedule import Episode, Step
from tests.chaos.sleeper import WAKES
from tests.chaos.topology import (
    BASE_DOMAIN,
    CERTIFICATE_SECONDS,
    CLONE,
    CUSTOM_DOMAIN,
    GATEWAYS,
    HOSTS,
    MOVED_APPS,
    SLEEPER,
)
from tests.support.machines.internet import run_internet
from tests.support.processes.process_logs import find_tracebacks
from tests.support.workload.client import CLIENT_ERRORS
from tests.support.workload.traffic import Workload

_EPISODE_SECONDS = 60
_QUIET_SECONDS = 24
"""The minimum time without faults at the end of an episode."""
_WARMUP_SECONDS = 10
_VISIT_SECONDS = 45
"""Longer than a drain that new requests wait for, and short enough for visitors to reach a host
that has recovered. A gateway that stops beside a ready one waits this long for their answers.
"""
_OLD_OWNER_SECONDS = 4
"""How long a cluster serves an app's writes before an episode moves the app away from it."""
_SETTLE_SECONDS = 120
"""How long `status` may take to clear. Several problems describe the last minute."""
_PAGES_PER_MIB = (1 << 20) // os.sysconf("SC_PAGE_SIZE")


def run(
    schedule: list[Episode],
    seed: int,
    folder: Path,
    source: Path,
    *,
    one_gateway: bool,
    round_trip: float,
    bug: Bug | None,
    disk_guard: socket.socket,
) -> History:
    """Run a schedule with the packages in `source`. The machines' logs stay in `folder`.

    `round_trip` is the delay between the clusters, in seconds. With `bug`, the run lasts only as
    long as that bug's check needs, so the other checks do not apply to the history.
    """
    zones = ["example.com", "example.org"]
    with run_internet(folder, zones, certificate_seconds=CERTIFICATE_SECONDS) as internet:
        installation = Installation(
            internet, source, one_gateway=one_gateway, disk_guard=disk_guard
        )
        try:
            if round_trip:
                installation.separate_clusters(round_trip)
            installation.build()
            with installation["laptop"].network.inside():
                history = asyncio.run(_Run(installation, seed, bug).perform(schedule))
            history.certificates = internet.count_certificates(CUSTOM_DOMAIN)
        finally:
            installation.close()
        for log in (*folder.glob("*/*.log"), *folder.glob("*/jobs/*.log")):
            tracebacks = find_tracebacks(log.read_text(errors="replace"))
            history.tracebacks += [f"{log.relative_to(folder)}: {text}" for text in tracebacks]
    return history


class _Run:
    def __init__(self, installation: Installation, seed: int, bug: Bug | None) -> None:
        self._bug = bug
        self._installation = installation
        self._origin = time.monotonic()
        self._history = History(only_check=bug.check if bug else "")
        self._clients = Clients(installation, self._history, self._clock, seed)
        # Each app's visitors use one gateway. More would starve the machines, which share their
        # cores with the clients, and a load that grew with a join would look like a leak.
        gateways = installation.members
        self._visitors = {
            app: Workload(
                f"{app}.{BASE_DOMAIN}",
                [(installation[gateways[(seed + number) % len(gateways)]].address, 443)],
                tls=installation.internet.trust,
                rate=0,
                hold_seconds=_VISIT_SECONDS,
                seed=seed + number,
            )
            for number, app in enumerate(MOVED_APPS.values())
            if bug is None  # The check of a planted bug needs only the ordinary clients.
        }
        self._nemesis = Nemesis(installation, self._clock)
        self._threads = ThreadPoolExecutor(len(GATEWAYS) + len(HOSTS))

    async def perform(self, schedule: list[Episode]) -> History:
        history = self._history
        while unserved := await self._clients.unserved():
            assert self._clock() < 180, f"the installation did not start: {unserved}"
            await asyncio.sleep(1)
        self._origin = time.monotonic()
        history.started_at = time.time()
        if self._bug is not None:
            self._clients.extra_writes += product(self._installation.members, self._bug.busy_apps)
        kinds = {step.kind for episode in schedule for step in episode}
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._clients.run(measures_balance="half-broken-host" in kinds))
            for app, visitors in self._visitors.items():
                tasks.create_task(self._run_visitors(app, visitors))
            sampler = tasks.create_task(self._sample_forever())
            await asyncio.sleep(_WARMUP_SECONDS)
            for episode in schedule:
                await self._run_episode(episode)
                if any(event.error for event in history.events):
                    break  # Later episodes assume that the installation is intact.
            if self._bug is None:
                await self._settle()
            else:
                history.final_problems = await self._clients.poll_status()
            self._clients.stop()
            for visitors in self._visitors.values():
                visitors.stop()
            sampler.cancel()
        history.duration = self._clock()
        await asyncio.sleep(2)  # The last change needs time to reach every gateway.
        for gateway in self._installation.members:
            history.final_keys[gateway] = {}
            with contextlib.suppress(*CLIENT_ERRORS):
                history.final_keys[gateway] = await self._clients.list_keys(gateway)
        await self._clients.close()
        self._read_ledgers()
        return history

    def _clock(self) -> float:
        return time.monotonic() - self._origin

    def _report(self, text: str) -> None:
        print(f"{time.strftime('%H:%M:%S')} {self._clock():5.0f} s  {text}", flush=True)

    async def _run_visitors(self, app: str, visitors: Workload) -> None:
        await visitors.run()
        self._report(f"unruly visitors of {app}:\n{visitors.summary()}")
        for (kind, protocol), tally in visitors.tallies.items():
            self._history.visits[visitor_name(app, kind, protocol)] = tally.achieved

    async def _run_episode(self, episode: Episode) -> None:
        end = self._clock() + (_EPISODE_SECONDS if len(episode) > 1 else 0)
        if moves := [step for step in episode if step.away_from]:
            await self._prepare_moves(moves)
        await asyncio.gather(*map(self._run_step, episode))
        quiet_seconds = max(_QUIET_SECONDS, end - self._clock())
        await asyncio.sleep(quiet_seconds if self._bug is None else self._bug.quiet_seconds)
        self._clients.extra_writes.clear()

    async def _prepare_moves(self, moves: list[Step]) -> None:
        """Bring apps to the cluster that they will leave, and write through its faulty gateway."""
        self._clients.extra_writes += [(move.away_from, move.app) for move in moves]
        steps = [
            Step("move", move.away_from, app=move.app)
            for move in moves
            if self._nemesis.owners[move.app] != GATEWAYS[move.away_from]
        ]
        await asyncio.gather(*map(self._run_step, steps))
        await asyncio.sleep(_OLD_OWNER_SECONDS)

    async def _run_step(self, step: Step) -> None:
        await asyncio.sleep(step.delay)
        event = Event(step, start=self._clock())
        self._history.events.append(event)
        self._report(f"start  {step}")
        try:
            await asyncio.wrap_future(self._threads.submit(self._nemesis.perform, event))
        except Exception as error:  # Whatever went wrong, the history is worth keeping.
            event.error = str(error)[-1000:] or repr(error)
        event.end = event.end or self._clock()
        self._report(f"failed {step}: {event.error}" if event.error else f"end    {step}")

    async def _settle(self) -> None:
        self._report("waiting for all problems to clear")
        deadline = self._clock() + _SETTLE_SECONDS
        while True:
            problems = self._history.final_problems = await self._clients.poll_status()
            if not any(problems.values()) or self._clock() > deadline:
                return
            await asyncio.sleep(2)

    async def _sample_forever(self) -> None:
        while True:
            await asyncio.to_thread(self._sample)
            await asyncio.sleep(5)

    def _sample(self) -> None:
        self._installation.save_logs()
        for name in (*GATEWAYS, *HOSTS):
            for role, pid in find_processes(self._installation[name]):
                with contextlib.suppress(OSError):  # The process has exited.
                    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
                    descriptors = len(list(Path(f"/proc/{pid}/fd").iterdir()))
                    usage = Usage(self._clock(), pages // _PAGES_PER_MIB, descriptors)
                    self._history.usage.setdefault(f"{role} {pid} on {name}", []).append(usage)

    def _read_ledgers(self) -> None:
        if (wakes := self._installation[SLEEPER].disk / WAKES).exists():
            self._history.wakes = len(wakes.read_text().splitlines())
        for name in (*HOSTS, CLONE, SLEEPER):
            ledger = self._installation[name].disk / LEDGER
            if name not in HOSTS and not ledger.exists():
                continue
            for line in ledger.read_text().splitlines():
                request_id, host, received = line.split()
                delivery = Delivery(int(request_id), host, float(received) - self._origin)
                self._history.deliveries.append(delivery)
