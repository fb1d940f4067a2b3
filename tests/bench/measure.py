"""Schedules the measurements in rounds that cover every proxy, within a time budget.

The load comes from load.py, and stats.py decides which samples count.
"""

import contextlib
import math
import sys
import time
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from smartgw.proxy.access_log import FLUSH_INTERVAL
from tests.bench import installation, load, proc, stats
from tests.bench.cases import HOSTNAME, IDLE, TWO_HOP_CASES, Case
from tests.bench.load import Load, LoadFailed
from tests.bench.rig import ProbeClient, Rig, RunningProxy
from tests.bench.stats import Row, Sample

IDLE_CONNECTIONS = 4_000
_PER_ADDRESS = 800  # below limits.connections_per_address
_FIRST_CONNECTIONS = 2_000
_WARM_ROUNDS = 5
_SETTLE = 0.5
_WAIT_FOR_CORES = 0.2
_SLICE, _BETWEEN_SLICES = 0.05, 0.004
_LOG_FLUSH_WAIT = 1.2 * FLUSH_INTERVAL
"""The time after a slice by which a gateway has flushed its log, which is a fifth of a request's
cost.
"""
_REST = 1.0


@dataclass(frozen=True, slots=True)
class LoadTarget:
    """One proxy in one case. `name` is the case name in the results, and `script` is for wrk."""

    name: str
    case: Case
    running: RunningProxy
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
    quiet_timeout: float


class _Slice(NamedTuple):
    target: LoadTarget
    cpu_before: float
    end: float


def idle(running: RunningProxy) -> Row:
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


def _open(stack: contextlib.ExitStack, running: RunningProxy, first: int, count: int) -> None:
    """Open connections, send one request on each, and wait for the proxy to settle."""
    for number in range(first, first + count):
        source = f"127.0.0.{1 + number // _PER_ADDRESS}"
        client = stack.enter_context(ProbeClient(running.port, HOSTNAME, source))
        client.check_liveness()
        if not client.take():
            raise LoadFailed("no answer on a new connection")
    time.sleep(_SETTLE)


def warm(target: LoadTarget) -> None:
    """Have the proxy open as many connections to the upstream as it will need."""
    scale_case = target.running.scale_case
    hostname = scale_case.requested_hostnames[0] if scale_case else target.case.hostname
    count = target.case.connections * max(1, target.case.streams)
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(target.running.connect(hostname)) for _ in range(count)]
        for _ in range(_WARM_ROUNDS):
            for client in clients:
                client.check_liveness()
            for client in clients:
                client.take()


def at_half_load(target: LoadTarget) -> LoadTarget:
    """Measure the proxy's maximum rate and return a target at half of it. Raises LoadFailed."""
    highest = load.run(target.case, target.running.port, 1, None).rps
    script = target.running.site.folder / f"{target.name}.lua"
    pauses = load.half_load_script(target.case.connections, highest)
    script.write_text(load.case_script(target.case) + pauses)
    return replace(target, script=script)


def take_sample(rig: Rig, target: LoadTarget, pace: Pace) -> Sample:
    """Take one sample of a proxy under continuous load. Raises LoadFailed."""
    running = target.running
    proc.wait_quiet(pace.quiet_timeout, _WAIT_FOR_CORES)
    meter = proc.Meter(running.pid, [pid for pid in rig.pids if pid != running.pid])
    result = load.run(target.case, target.port, pace.seconds, target.script)
    cpu, used, others = meter.read()
    memory = proc.memory(running.pid)
    running.empty_log()
    if not result.requests:
        raise LoadFailed("no request was answered")
    return Sample(
        cpu_us=cpu * 1e6 / result.requests,
        rps=result.rps,
        p50_us=result.p50_us,
        p99_us=result.p99_us,
        rss=memory.rss,
        pss=memory.pss,
        used=used,
        others=others,
        errors=result.errors,
    )


def interleaved(
    targets: Sequence[LoadTarget], seconds: float
) -> dict[LoadTarget, tuple[float, int]]:
    """Load all targets in short alternating slices, each for `seconds` in total.

    The speed of a shared machine can vary by half within seconds, and slicing exposes all targets
    to the same variation. The pauses distort rates and latencies, so `take_sample` measures those.

    A target is charged for its slices and for the log flush shortly after each. Idle CPU use is
    deducted only for the period after a slice, because over the whole wait its error would grow
    with the number of targets.

    Returns:
        The CPU microseconds per request and the error count of each target. A target whose load
        fails is reported on stderr and left out.
    """
    proxies = {target.running for target in targets}
    pause = _BETWEEN_SLICES if len(proxies) == len(targets) else _LOG_FLUSH_WAIT
    duration = math.ceil(seconds * len(targets) * (1 + pause / _SLICE))
    spent = dict.fromkeys(targets, 0.0)
    idle_cores = _idle_cores(proxies)
    uncharged: dict[RunningProxy, _Slice] = {}

    def charge(running: RunningProxy) -> None:
        target, cpu_before, end = uncharged.pop(running)
        idle_cpu = idle_cores[running] * (time.monotonic() - end)
        spent[target] += _cpu_seconds(running) - cpu_before - idle_cpu

    with contextlib.ExitStack() as stack:
        loads: dict[LoadTarget, Load] = {}
        while remaining := [
            target for target in targets if target not in loads or not loads[target].finished
        ]:
            for target in remaining:
                for running, last in list(uncharged.items()):
                    if running is target.running or time.monotonic() > last.end + _LOG_FLUSH_WAIT:
                        charge(running)
                cpu_before = _cpu_seconds(target.running)
                if target not in loads:
                    started = Load(target.case, target.port, duration, target.script)
                    loads[target] = stack.enter_context(started)
                loads[target].run_for(_SLICE)
                uncharged[target.running] = _Slice(target, cpu_before, time.monotonic())
                time.sleep(pause)
        time.sleep(_LOG_FLUSH_WAIT)
        for running in list(uncharged):
            charge(running)
        for running in proxies:
            running.empty_log()
        results = {}
        for target in targets:
            with _reporting_failure(target):
                results[target] = loads[target].result()
    return {
        target: (spent[target] * 1e6 / max(1, result.requests), result.errors)
        for target, result in results.items()
    }


def _idle_cores(proxies: Collection[RunningProxy]) -> dict[RunningProxy, float]:
    """Return the fraction of a core that each idle proxy uses for its timers."""
    time.sleep(2 * FLUSH_INTERVAL)
    before = {running: _cpu_seconds(running) for running in proxies}
    time.sleep(_REST)
    return {running: (_cpu_seconds(running) - before[running]) / _REST for running in proxies}


def _cpu_seconds(running: RunningProxy) -> float:
    return proc.cpu_seconds(proc.tree(running.pid))


def rounds(rig: Rig, targets: Sequence[LoadTarget], pace: Pace, deadline: float) -> list[Row]:
    """Measure all targets in rounds, so that a disturbance affects them equally.

    The first round always runs, and further rounds run until the monotonic `deadline`. A proxy that
    fails individually is reported on stderr and loses that round's sample. Without any samples, it
    gets no row.
    """
    samples: dict[LoadTarget, list[Sample]] = {}
    for target in targets:
        with _reporting_failure(target):
            warm(target)
            samples[at_half_load(target) if target.case.half_load else target] = []
    for number in range(pace.rounds):
        if number and time.monotonic() > deadline:
            report_progress(
                f"{targets[0].name}: time is over after {number} rounds of {pace.rounds}"
            )
            break
        progress = f"round {number + 1} of {pace.rounds}"
        for target, sample in _round(rig, list(samples), pace, progress).items():
            samples[target].append(sample)
    return [
        _row(target, target_samples) for target, target_samples in samples.items() if target_samples
    ]


def _row(target: LoadTarget, samples: Sequence[Sample]) -> Row:
    row = stats.row(target.name, target.running.proxy.name, samples)
    if target.case.name in TWO_HOP_CASES and target.running.is_installation:
        with _reporting_failure(target):
            share = installation.local_fallback_share(target.running.site)
            row = replace(row, local_fallback_share=share)
    return row


@contextlib.contextmanager
def _reporting_failure(target: LoadTarget) -> Iterator[None]:
    """Report and suppress the failure of one target, so that the others are still measured."""
    try:
        yield
    except (LoadFailed, OSError) as failed:
        report_progress(
            f"{target.name}: {target.running.proxy.name} failed: {failed}", persistent=True
        )


def _round(
    rig: Rig, targets: Sequence[LoadTarget], pace: Pace, progress: str
) -> dict[LoadTarget, Sample]:
    """Return a sample for each target that does not fail."""
    round_samples: dict[LoadTarget, Sample] = {}
    for target in targets:
        report_progress(f"{target.name}: {progress}, {target.running.proxy.name}")
        with _reporting_failure(target):
            round_samples[target] = take_sample(rig, target, pace)
    busy = [target for target in round_samples if target.case.pausable]
    if len(busy) > 1:
        report_progress(f"{busy[0].name}: {progress}, all proxies interleaved")
        # A round is discarded for all targets or none, so that their medians cover the same
        # periods.
        others = fmean(round_samples[target].others for target in busy)
        costs = interleaved(busy, pace.seconds / 2)
        for target in busy:
            sample = round_samples.pop(target)
            if target in costs:
                cpu_us, errors = costs[target]
                round_samples[target] = replace(
                    sample, cpu_us=cpu_us, others=others, errors=sample.errors + errors
                )
    return round_samples


def report_progress(text: str, *, persistent: bool = False) -> None:
    """Report progress on stderr.

    On a terminal, each message replaces the previous one unless that was `persistent`. In a pipe or
    a log file, every message gets its own line.
    """
    if sys.stderr.isatty():
        print(f"\r\x1b[K{text}", end="\n" if persistent else "", file=sys.stderr, flush=True)
    elif text:
        print(text, file=sys.stderr, flush=True)
