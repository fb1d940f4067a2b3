"""`./run bench` compares Smart Gateway with other proxies in one run.

The stages run in this order: memory of fresh processes, load, and many hostnames.
All started processes are stopped on exit, including on a signal.
"""

import argparse
import json
import os
import platform
import re
import resource
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Sequence
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path

from tests.bench import catalog, measure, plot, publish, report
from tests.bench.cases import (
    CASES,
    IDLE,
    LARGEST,
    MEASURED_WITH,
    NAMES,
    SCALE_CASES,
    TUNNEL,
    TWO_HOP_CASES,
    Case,
    ScaleCase,
    select_names,
)
from tests.bench.load import ROOT, LoadFailed, case_script, rotation_script
from tests.bench.measure import LoadTarget, Pace, report_progress
from tests.bench.proxies import (
    PROXIES,
    MissingDependency,
    Proxy,
    program,
    version_command,
)
from tests.bench.rig import Cores, Rig
from tests.bench.stats import Row
from tests.support.processes.children import ChildFailed, ProcessGuard

FULL = Pace(rounds=7, seconds=2, quiet_timeout=2.5)
QUICK = Pace(rounds=3, seconds=1, quiet_timeout=0.2)
CHART = Pace(rounds=3, seconds=1, quiet_timeout=0.2)
FULL_SECONDS, QUICK_SECONDS = 5400.0, 270.0
CHART_SECONDS = 210.0
"""No further round starts after this time, so `--chart` takes about four minutes."""
COMPILED = "compiled"
PROXY_NAMES = tuple(proxy.name for proxy in PROXIES)
EPILOG = f"""\
names are cases or proxies, patterns allowed; without any, all but the largest.
cases:   {" ".join(NAMES[:5])}
         {" ".join(NAMES[5:])}
proxies: {" ".join(PROXY_NAMES)}

scenarios, which run alone and have their own options (./run bench SCENARIO [OPTION ...]):
{catalog.listing()}

examples:
  ./run bench --quick
  ./run bench --chart
  ./run bench get-1k-c32 'nginx*' smartgw --rounds 3
  ./run bench features 'model-*'
  ./run bench --render
"""


def arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="./run bench",
        description=__doc__.partition("\n")[0],
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="cases and proxies to measure")
    parser.add_argument("--quick", action="store_true", help="within five minutes, fewer variants")
    parser.add_argument("--rounds", type=int, metavar="N", help="rounds (7, with --quick 3)")
    parser.add_argument(
        "--seconds", type=int, metavar="N", help="seconds per sample (2, with --quick 1)"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all figures")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="draw them as SVG")
    publishing = parser.add_mutually_exclusive_group()
    publishing.add_argument(
        "--chart",
        action="store_true",
        help=f"measure only the published figures, write {publish.DATA} and update the docs",
    )
    publishing.add_argument("--docs", action="store_true", help="the same, but measure everything")
    publishing.add_argument(
        "--render", action="store_true", help=f"only update the docs from {publish.DATA}"
    )
    parsed = parser.parse_args(argv)
    known = (*NAMES, *PROXY_NAMES)
    for word in parsed.names:
        if not select_names([word], known):
            parser.error(f"{word} is not a case or proxy; see --help, also for scenarios")
    if (parsed.chart or parsed.docs or parsed.render) and (parsed.names or parsed.quick):
        parser.error("--chart, --docs and --render select their own cases: omit names and --quick")
    if parsed.chart:
        parsed.names = sorted({name for key in publish.ROWS for name in key})
    for option in ("rounds", "seconds"):
        if (value := getattr(parsed, option)) is not None and not 1 <= value <= 60:
            parser.error(f"--{option} must be from 1 to 60")
    return parsed


class Run:
    """A benchmark run, with its selected cases and the results so far."""

    def __init__(self, parsed: argparse.Namespace, folder: Path, guard: ProcessGuard) -> None:
        quick = parsed.quick
        base = QUICK if quick else CHART if parsed.chart else FULL
        self.pace = Pace(
            parsed.rounds or base.rounds, parsed.seconds or base.seconds, base.quiet_timeout
        )
        seconds = QUICK_SECONDS if quick else CHART_SECONDS if parsed.chart else FULL_SECONDS
        self.deadline = time.monotonic() + seconds
        self._only_published: bool = parsed.chart
        self.folder = folder
        self.guard = guard
        self.cores = Cores.of_this_process()
        self.rows: list[Row] = []
        self.skipped: dict[str, str] = {}
        slow = {scale_case.name for scale_case in LARGEST}
        slow |= {case.name for case in CASES if case.half_load and quick}
        default_names = [name for name in NAMES if name not in slow]
        self.cases = select_names(parsed.names, NAMES) or tuple(default_names)
        requested_proxies = select_names(parsed.names, PROXY_NAMES)
        self.proxies = [
            proxy
            for proxy in PROXIES
            if proxy.name in requested_proxies
            or (not requested_proxies and (proxy.quick or not quick))
        ]
        if not requested_proxies and "BENCH_BEFORE" not in os.environ:
            self.proxies = [proxy for proxy in self.proxies if proxy.name != "smartgw_before"]
        self._has_requested_proxies = bool(requested_proxies)

    def measure_all(self) -> None:
        """Measure all selected cases. Raises MissingDependency or Died."""
        selected = [case for case in CASES if case.name in self.cases]
        single = [case for case in selected if case.name not in TWO_HOP_CASES]
        two_hops = [case for case in selected if case.name in TWO_HOP_CASES]
        plain, secure = ([case for case in single if case.tls is tls] for tls in (False, True))
        scale_cases = [scale_case for scale_case in SCALE_CASES if scale_case.name in self.cases]
        later = len(scale_cases)
        if plain or IDLE in self.cases:
            self._measure_single_host("single", plain, len(secure) + len(two_hops) + later)
        if secure:
            self._measure_single_host("tls", secure, len(two_hops) + later)
        if two_hops and any(proxy.has_two_hops for proxy in self.proxies):
            self._measure_single_host("hops", two_hops, later)
        if scale_cases:
            self._measure_scale(scale_cases)

    def selects(self, proxy: Proxy, case: str) -> bool:
        """Return whether a proxy is measured in a single-hostname case."""
        if self._only_published and (case, proxy.name) not in publish.ROWS:
            return False
        return proxy.supports(case)

    def _measure_single_host(self, stage: str, cases: list[Case], later: int) -> None:
        """Measure single-hostname cases. `later` is the number of cases in later stages."""
        tls = any(case.tls for case in cases)
        names = [case.name for case in cases] + [IDLE] * (not tls)
        with self._rig(stage, tls=tls) as rig:
            report_progress("starting the proxies")
            launches = [
                (proxy, None)
                for proxy in self.proxies
                if any(self.selects(proxy, name) for name in names)
            ]
            rig.start(launches, tunnels=TUNNEL in names)
            if IDLE in self.cases and not tls:
                for running in rig.running:
                    if not running.proxy.supports(IDLE):
                        continue
                    report_progress(f"{IDLE}: {running.proxy.name}")
                    try:
                        self.rows.append(measure.idle(running))
                    except (LoadFailed, OSError) as failed:
                        report_progress(
                            f"{IDLE}: {running.proxy.name} failed: {failed}", persistent=True
                        )
            groups: dict[str, list[LoadTarget]] = {}
            for case in cases:
                text = case_script(case)
                script = self._script(case.name, text) if text else None
                groups.setdefault(MEASURED_WITH.get(case.name, case.name), []).extend(
                    LoadTarget(case.name, case, running, script)
                    for running in rig.running
                    if self.selects(running.proxy, case.name)
                )
            for number, targets in enumerate(groups.values()):
                remaining = len(groups) - number + later
                self.rows += measure.rounds(
                    rig, targets, self.pace, self._stage_deadline(remaining)
                )
            self.skipped.update(rig.skipped)

    def _measure_scale(self, scale_cases: list[ScaleCase]) -> None:
        proxies = [
            p
            for p in self.proxies
            if p.supports_scale_cases or (self._has_requested_proxies and p.family == "smartgw")
        ]
        with self._rig("crowds") as rig:
            report_progress("starting the proxies, announcing the hosts")
            rig.start(
                [
                    (proxy, scale_case)
                    for scale_case in scale_cases
                    for proxy in proxies
                    if scale_case not in LARGEST or proxy.family == "smartgw"
                ]
            )
            targets = [
                LoadTarget(
                    running.scale_case.name,
                    Case(running.scale_case.name, running.scale_case.description, 32),
                    running,
                    self._script(
                        running.scale_case.name,
                        rotation_script(running.scale_case.requested_hostnames),
                    ),
                )
                for running in rig.running
                if running.scale_case is not None
            ]
            if targets:
                self.rows += measure.rounds(rig, targets, self.pace, self._stage_deadline(1))
            self.skipped.update(rig.skipped)

    def _stage_deadline(self, stages_left: int) -> float:
        """Return this stage's deadline, based on its share of the remaining time."""
        now = time.monotonic()
        return now + (self.deadline - now) / stages_left

    def _rig(self, name: str, *, tls: bool = False) -> Rig:
        folder = self.folder / name
        folder.mkdir()
        return Rig(folder, self.guard, self.cores, tls=tls)

    def _script(self, name: str, text: str) -> Path:
        path = self.folder / f"{name}.lua"
        path.write_text(text)
        return path


def machine() -> dict[str, str]:
    """Describe the machine and software versions."""
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return {
        "processor": model[1] if model else platform.machine(),
        "cores": str(os.cpu_count()),
        "kernel": platform.release(),
        "Python": platform.python_version(),
        **{name: text for name in report.OTHERS if (text := _version(name))},
    }


def _version(name: str) -> str:
    try:
        process = subprocess.run(version_command(name), capture_output=True, text=True, timeout=10)
    except MissingDependency, OSError, subprocess.TimeoutExpired:
        return ""
    match = re.search(r"\d+\.\d+\.\d+", process.stdout + process.stderr)
    return match[0] if match else ""


def compile_data_path() -> str:
    """Compile the data path from the current source and return a description of it."""
    process = subprocess.run(
        [sys.executable, "-m", "smartgw", "compile"], capture_output=True, text=True
    )
    return COMPILED if process.returncode == 0 else f"as Python ({process.stderr.strip()[-200:]})"


def commit() -> str:
    """Return the checkout's commit, with a suffix if tracked files have been changed."""
    command = ["git", "describe", "--always", "--dirty", "--abbrev=8", "--exclude=*"]
    try:
        process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    except OSError:
        return "unknown"
    return process.stdout.strip() or "unknown"


def update_docs() -> None:
    """Regenerate all published figures from the data file."""
    for path, text in publish.render(ROOT).items():
        path.write_text(text)


def _publish(data: str) -> bool:
    """Write the data file, then update the docs. Return whether all figures are usable."""
    (ROOT / publish.DATA).write_text(data)
    update_docs()
    print(f"bench: wrote {publish.DATA} and updated the docs", file=sys.stderr)
    results = publish.Results.read(ROOT)
    for caveat in results.caveats():
        print(f"bench: {caveat}", file=sys.stderr)
    return results.usable.keys() == publish.ROWS


def _measure(run: Run) -> bool:
    """Measure all cases and return whether that finished. A failure keeps the earlier results."""
    try:
        run.measure_all()
    except (MissingDependency, ChildFailed, LoadFailed) as error:
        print(f"bench: {error}", file=sys.stderr)
    except Exception:
        traceback.print_exc()
    else:
        return True
    return False


def _acquire_run_lock() -> socket.socket:
    """Ensure that no other benchmark is running, since two would skew each other's results."""
    lock_socket = socket.socket(socket.AF_UNIX)
    try:
        lock_socket.bind(
            "\0smartgw-bench"
        )  # An abstract socket, which disappears with this process.
    except OSError:
        raise MissingDependency("another run is on, and two would measure each other") from None
    return lock_socket


def _exit_on_signal(number: int, _frame: object) -> None:
    # Ignore further signals, so that they cannot interrupt the cleanup.
    for other in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
        signal.signal(other, signal.SIG_IGN)
    raise SystemExit(128 + number)


def main(argv: Sequence[str]) -> int:
    """Run the benchmark. Return 0 on success, 1 on failure, or 2 on a usage error."""
    parsed = arguments(argv)
    if parsed.render:
        update_docs()
        return 0
    publishing = parsed.chart or parsed.docs
    origin = {
        "command": shlex.join(["./run", "bench", *argv]),
        "commit": commit(),
        "release": version("smart-gateway"),
        "date": datetime.now(UTC).date().isoformat(),
    }
    guard = ProcessGuard()
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
        signal.signal(number, _exit_on_signal)
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    try:
        with _acquire_run_lock(), tempfile.TemporaryDirectory(prefix="smartgw-bench-") as folder:
            program("wrk")
            report_progress("compiling the data path")
            build = compile_data_path()
            if publishing and build != COMPILED:
                raise MissingDependency(f"only a compiled gateway is published, not {build}")
            start = time.monotonic()
            run = Run(parsed, Path(folder), guard)
            os.sched_setaffinity(0, {run.cores.load})
            load_before = os.getloadavg()[0]
            finished = _measure(run)
    except MissingDependency as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    finally:
        guard.close()
    minutes = (time.monotonic() - start) / 60
    method = (
        f"Up to {run.pace.rounds} rounds of {run.pace.seconds} s, {minutes:.0f} minutes in all. "
        f"Load average: {load_before:.1f} before the run, {os.getloadavg()[0]:.1f} at its end."
    )
    machine_info = {**machine(), "data path": build}
    report_progress("", persistent=True)
    if not run.rows:
        for name, reason in run.skipped.items():
            print(f"bench: {name}: {reason}", file=sys.stderr)
        return 1
    results = {
        "run": {**origin, "method": method},
        **report.results(machine_info, run.rows),
    }
    data = json.dumps(results, indent=1) + "\n"
    complete = _publish(data) if publishing else True
    if parsed.json:
        parsed.json.write_text(data)
    if parsed.plot:
        parsed.plot.write_text(plot.svg(run.rows))
    print(report.document(machine_info, run.rows, run.skipped, method), end="")
    return 0 if finished and complete else 1
