"""The measurements: which proxy is measured when, for how long, and what is read meanwhile.

Owns the order, in rounds with every proxy in turn, and the time that may take. Starts no process
but the load (load.py); which samples count is stats.py's.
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
"""So long after a slice, a gateway has written its log. That is a fifth of a request's cost."""
_REST = 1.0


@dataclass(frozen=True, slots=True)
class Turn:
    """One proxy in one case; `name` is the case's in the results, `script` wrk's."""

    name: str
    case: Case
    running: Running
    script: Path | None

    @property
    def port(self) -> int:
        """Where its requests go."""
        return self.running.site.tls_port if self.case.tls else self.running.port


@dataclass(frozen=True, slots=True)
class Pace:
    """How many rounds, seconds a sample, seconds to wait for a quiet machine before each."""

    rounds: int
    seconds: int
    patience: float


class _Slice(NamedTuple):
    turn: Turn
    cpu_before: float
    end: float


def idle(running: Running) -> Row:
    """Memory of one idle connection, each of which has had one answer. Raises LoadFailed.

    Measured from the first thousands on, which live in what the start of the proxy left free.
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
    """Open connections, have one answer on each, and wait until the proxy has come to rest."""
    for number in range(first, first + count):
        source = f"127.0.0.{1 + number // _PER_ADDRESS}"
        asker = stack.enter_context(Asker(running.port, HOSTNAME, source))
        asker.ask()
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
                asker.ask()
            for asker in askers:
                asker.take()


def at_half_load(turn: Turn) -> Turn:
    """Find the proxy's highest rate, and return a turn with half of it. Raises LoadFailed."""
    highest = load.run(turn.case, turn.running.port, 1, None).rps
    script = turn.running.site.folder / f"{turn.name}.lua"
    script.write_text(load.half_load_script(turn.case.connections, highest))
    return replace(turn, script=script)


def take(rig: Rig, turn: Turn, pace: Pace) -> Sample:
    """One sample of a proxy under load without a pause. Raises LoadFailed."""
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
    """Load all turns in short slices, each for `seconds` in all.

    Return the CPU µs of a request, and the number of errors. Raises LoadFailed.

    The speed of a shared machine changes by a half within seconds. In slices, all meet the same
    changes. The pauses spoil rates and latencies, so `take` measures those.

    A turn pays for its slices, and for its log shortly after each. What a proxy uses at rest is
    deducted after a slice only. Over the whole wait, its error would grow with the number of turns.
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
    """Return the share of a core that each proxy uses without requests, for its timers."""
    time.sleep(2 * FLUSH_INTERVAL)
    before = {running: _cpu_seconds(running) for running in proxies}
    time.sleep(_REST)
    return {running: (_cpu_seconds(running) - before[running]) / _REST for running in proxies}


def _cpu_seconds(running: Running) -> float:
    return proc.cpu_seconds(proc.tree(running.pid))


def rounds(rig: Rig, turns: Sequence[Turn], pace: Pace, deadline: float) -> list[Row]:
    """Measure all turns, round after round, so that what disturbs one disturbs all.

    One round is always made, a further one only while `deadline` (monotonic) is not over. A proxy
    that fails alone is named on stderr and has no row. Raises LoadFailed.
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
    """Return a sample of each turn that does not fail."""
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
        # A round is set aside for all or for none, so that their medians are of the same times.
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
