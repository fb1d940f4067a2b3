"""Schedules the measurements in rounds that cover every proxy, within a time budget.

The load comes from load.py, and stats.py decides which samples count.
"""

import contextlib
import math
import sys
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from smartgw.proxy.access_log import FLUSH_INTERVAL
from tests.bench import load, proc, stats
from tests.bench.cases import HOSTNAME, IDLE, Case
from tests.bench.load import Load, LoadFailed
from tests.bench.rig import Asker, Rig, Running
from tests.bench.stats import Row, Sample

IDLE_CONNECTIONS = 4_000
_PER_ADDRESS = 800  # below limits.connections_per_address
_FIRST_CONNECTIONS = 2_000
_WARM_ROUNDS = 5
_SETTLE = 0.5
_WAIT_FOR_CORES = 0.2
_SLICE, _BETWEEN_SLICES = 0.05, 0.004
_UNTIL_LOGGED = 1.2 * FLUSH_INTERVAL
"""The time after a slice by which a gateway has flushed its log, which is a fifth of a request's
cost.
"""
_REST = 1.0


@dataclass(frozen=True, slots=True)
class Turn:
    """One proxy in one case. `name` is the case name in the results, and `script` is for wrk."""

    name: str
    case: Case
    running: Running
    script: Path | None

    @property
    def port(self) -> int:
        """The port that receives the requests."""
        return self.running.site.tls_port if self.case.tls else self.running.port


@dataclass(frozen=True, slots=True)
class Pace:
    """The number of rounds, seconds per sample, and seconds to wait for a quiet machine."""

    rounds: int
    seconds: int
    patience: float


class _Slice(NamedTuple):
    turn: Turn
    cpu_before: float
    end: float


def idle(running: Running) -> Row:
    """Measure the memory of an idle connection that has served one request.

    The first few thousand connections are excluded, because they reuse memory freed after startup.
    Raises LoadFailed.
    """
    with contextlib.ExitStack() as stack:
        _open(stack, running, 0, _FIRST_CONNECTIONS)
        before = proc.memory(running.pid)
        _open(stack, running, _FIRST_CONNECTIONS, IDLE_CONNECTIONS)
        after = proc.memory(running.pid)
    return Row(
        case=IDLE,
        proxy=running.proxy.name,
        rss_mib=after.rss,
        pss_mib=after.pss,
        idle_kib=(after.pss - before.pss) * 1024 / IDLE_CONNECTIONS,
    )


def _open(stack: contextlib.ExitStack, running: Running, first: int, count: int) -> None:
    """Open connections, send one request on each, and wait for the proxy to settle."""
    for number in range(first, first + count):
        source = f"127.0.0.{1 + number // _PER_ADDRESS}"
        asker = stack.enter_context(Asker(running.port, HOSTNAME, source))
        asker.check_liveness()
        if not asker.take():
            raise LoadFailed("no answer on a new connection")
    time.sleep(_SETTLE)


def warm(turn: Turn) -> None:
    """Have the proxy open as many connections to the upstream as it will need."""
    crowd, port = turn.running.crowd, turn.running.port
    hostname = crowd.asked[0] if crowd else turn.case.hostname
    count = turn.case.connections * max(1, turn.case.streams)
    with contextlib.ExitStack() as stack:
        askers = [stack.enter_context(Asker(port, hostname)) for _ in range(count)]
        for _ in range(_WARM_ROUNDS):
            for asker in askers:
                asker.check_liveness()
            for asker in askers:
                asker.take()


def at_half_load(turn: Turn) -> Turn:
    """Measure the proxy's maximum rate and return a target at half of it. Raises LoadFailed."""
    highest = load.run(turn.case, turn.running.port, 1, None).rps
    script = turn.running.site.folder / f"{turn.name}.lua"
    script.write_text(load.half_load_script(turn.case.connections, highest))
    return replace(turn, script=script)


def take(rig: Rig, turn: Turn, pace: Pace) -> Sample:
    """Take one sample of a proxy under continuous load. Raises LoadFailed."""
    running = turn.running
    proc.wait_quiet(pace.patience, _WAIT_FOR_CORES)
    meter = proc.Meter(running.pid, [pid for pid in rig.pids if pid != running.pid])
    result = load.run(turn.case, turn.port, pace.seconds, turn.script)
    cpu, used, others = meter.read()
    memory = proc.memory(running.pid)
    running.empty_log()
    return Sample(
        cpu_us=cpu * 1e6 / max(1, result.requests),
        rps=result.rps,
        p50_us=result.p50_us,
        p99_us=result.p99_us,
        rss=memory.rss,
        pss=memory.pss,
        used=used,
        others=others,
        errors=result.errors,
    )


def interleaved(turns: Sequence[Turn], seconds: float) -> dict[Turn, tuple[float, int]]:
    """Load all targets in short alternating slices, each for `seconds` in total.

    The speed of a shared machine can vary by half within seconds, and slicing exposes all targets
    to the same variation. The pauses distort rates and latencies, so `take_sample` measures those.

    A target is charged for its slices and for the log flush shortly after each. Idle CPU use is
    deducted only for the period after a slice, because over the whole wait its error would grow
    with the number of targets.

    Returns:
        The CPU microseconds per request and the error count of each target.
    """
    proxies = {turn.running for turn in turns}
    pause = _BETWEEN_SLICES if len(proxies) == len(turns) else _UNTIL_LOGGED
    duration = math.ceil(seconds * len(turns) * (1 + pause / _SLICE))
    spent = dict.fromkeys(turns, 0.0)
    resting = _cores_at_rest(proxies)
    unpaid: dict[Running, _Slice] = {}

    def charge(running: Running) -> None:
        turn, cpu_before, end = unpaid.pop(running)
        at_rest = resting[running] * (time.monotonic() - end)
        spent[turn] += _cpu_seconds(running) - cpu_before - at_rest

    with contextlib.ExitStack() as stack:
        loads: dict[Turn, Load] = {}
        while left := [turn for turn in turns if turn not in loads or not loads[turn].over]:
            for turn in left:
                for running, last in list(unpaid.items()):
                    if running is turn.running or time.monotonic() > last.end + _UNTIL_LOGGED:
                        charge(running)
                cpu_before = _cpu_seconds(turn.running)
                if turn not in loads:
                    started = Load(turn.case, turn.port, duration, turn.script)
                    loads[turn] = stack.enter_context(started)
                loads[turn].work_for(_SLICE)
                unpaid[turn.running] = _Slice(turn, cpu_before, time.monotonic())
                time.sleep(pause)
        time.sleep(_UNTIL_LOGGED)
        for running in list(unpaid):
            charge(running)
        for running in proxies:
            running.empty_log()
        results = {turn: loads[turn].result() for turn in turns}
    return {
        turn: (spent[turn] * 1e6 / max(1, result.requests), result.errors)
        for turn, result in results.items()
    }


def _cores_at_rest(proxies: Collection[Running]) -> dict[Running, float]:
    """Return the fraction of a core that each idle proxy uses for its timers."""
    time.sleep(2 * FLUSH_INTERVAL)
    before = {running: _cpu_seconds(running) for running in proxies}
    time.sleep(_REST)
    return {running: (_cpu_seconds(running) - before[running]) / _REST for running in proxies}


def _cpu_seconds(running: Running) -> float:
    return proc.cpu_seconds(proc.tree(running.pid))


def rounds(rig: Rig, turns: Sequence[Turn], pace: Pace, deadline: float) -> list[Row]:
    """Measure all targets in rounds, so that a disturbance affects them equally.

    The first round always runs, and further rounds run until the monotonic `deadline`. A proxy that
    fails individually is reported on stderr and gets no row. Raises LoadFailed.
    """
    samples: dict[Turn, list[Sample]] = {}
    for turn in turns:
        warm(turn)
        try:
            samples[at_half_load(turn) if turn.case.half_load else turn] = []
        except LoadFailed as failed:
            say(f"{turn.name}: {turn.running.proxy.name} failed: {failed}", lasting=True)
    for number in range(pace.rounds):
        if number and time.monotonic() > deadline:
            say(f"{turns[0].name}: time is over after {number} rounds of {pace.rounds}")
            break
        progress = f"round {number + 1} of {pace.rounds}"
        taken = _round(rig, list(samples), pace, progress)
        samples = {turn: [*samples[turn], sample] for turn, sample in taken.items()}
    return [stats.row(turn.name, turn.running.proxy.name, taken) for turn, taken in samples.items()]


def _round(rig: Rig, turns: Sequence[Turn], pace: Pace, progress: str) -> dict[Turn, Sample]:
    """Return a sample for each target that does not fail."""
    taken: dict[Turn, Sample] = {}
    for turn in turns:
        say(f"{turn.name}: {progress}, {turn.running.proxy.name}")
        try:
            taken[turn] = take(rig, turn, pace)
        except LoadFailed as failed:
            say(f"{turn.name}: {turn.running.proxy.name} failed: {failed}", lasting=True)
    busy = [turn for turn in taken if turn.case.pausable]
    if len(busy) > 1:
        say(f"{busy[0].name}: {progress}, all proxies interleaved")
        # A round is discarded for all targets or none, so that their medians cover the same
        # periods.
        others = fmean(taken[turn].others for turn in busy)
        for turn, (cpu_us, errors) in interleaved(busy, pace.seconds / 2).items():
            errors += taken[turn].errors
            taken[turn] = replace(taken[turn], cpu_us=cpu_us, others=others, errors=errors)
    return taken


def say(text: str, *, lasting: bool = False) -> None:
    """Report progress on stderr.

    On a terminal, each message replaces the previous one unless that was `lasting`. In a pipe or
    a log file, every message gets its own line.
    """
    if sys.stderr.isatty():
        print(f"\r\x1b[K{text}", end="\n" if lasting else "", file=sys.stderr, flush=True)
    elif text:
        print(text, file=sys.stderr, flush=True)
