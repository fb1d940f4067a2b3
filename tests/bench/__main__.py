"""`./run bench` compares Smart Gateway with nginx, HAProxy, Envoy and Caddy (contract 12.7).

The stages run in this order: memory of fresh processes, load, many hostnames, DNS, and rate limiter
overhead. All started processes are stopped on exit, including on a signal.
"""

import argparse
import json
import os
import platform
import re
import resource
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from importlib.metadata import version
from pathlib import Path

from smartgw.commands.demo.children import ChildFailed, ProcessGuard
from tests.bench import callers, dns_report, dns_stage, history, measure, plot, report
from tests.bench.cases import (
    CALLER_CASES,
    CASES,
    IDLE,
    LARGEST,
    MEASURED_WITH,
    NAMES,
    RULES_CASES,
    SCALE_CASES,
    TUNNEL,
    Case,
    ScaleCase,
    select_names,
)
from tests.bench.load import ROOT, LoadFailed, case_script, rotation_script
from tests.bench.measure import LoadTarget, Pace, report_progress
from tests.bench.ours import put_rules
from tests.bench.proxies import PLUGIN_PROXY, PROXIES, WHEELS, MissingDependency, program
from tests.bench.rig import Cores, Rig, on_core
from tests.bench.stats import Row
from tests.support.servers import Valkey

FULL = Pace(rounds=7, seconds=2, quiet_timeout=2.5)
QUICK = Pace(rounds=3, seconds=1, quiet_timeout=0.2)
CHART = Pace(rounds=5, seconds=1, quiet_timeout=0.2)
FULL_SECONDS, QUICK_SECONDS = 5400.0, 270.0
PAGE, CHART_FILE = ROOT / "docs/performance.md", ROOT / "docs/performance.svg"
HISTORY = ROOT / "docs/performance-history.md"
DNS_NAMES = tuple(case.name for case in dns_stage.CASES)
LIMITER = "limiter"
COMPILED = "compiled"
ALL_NAMES = (*NAMES, *DNS_NAMES, LIMITER)
SERVER_NAMES = (
    *(proxy.name for proxy in PROXIES),
    *(server.name for server in dns_stage.SERVERS if server.name != "smartgw"),
)
EPILOG = f"""\
names are cases, proxies or DNS servers, patterns allowed; without any, all but the largest.
cases:   {" ".join(NAMES[:5])}
         {" ".join(NAMES[5:])}
         {" ".join(DNS_NAMES)}
         {LIMITER}
proxies: {" ".join(proxy.name for proxy in PROXIES)}
servers: {" ".join(server.name for server in dns_stage.SERVERS)}

examples:
  ./run bench --quick
  ./run bench --chart
  ./run bench get-1k-c32 'nginx*' smartgw --rounds 3
  ./run bench 'dns-*' --rounds 3
  ./run bench --docs --json results.json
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
    parser.add_argument("--seconds", type=int, metavar="N", help="of a sample (2, --quick 1)")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all figures")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="draw them as SVG")
    parser.add_argument("--docs", action="store_true", help="put them into docs/performance.md")
    parser.add_argument(
        "--chart",
        action="store_true",
        help="measure only the README's chart (5 rounds of 1 s), and update it and its tables",
    )
    parsed = parser.parse_args(argv)
    known = (*ALL_NAMES, *SERVER_NAMES)
    for word in parsed.names:
        if not select_names([word], known):
            parser.error(f"{word} is neither a case nor a proxy or server; see --help")
    if parsed.docs and parsed.names:
        parser.error("--docs is for a run of everything: leave the names out")
    if parsed.chart:
        if parsed.names or parsed.docs:
            parser.error("--chart selects its own cases and proxies: omit names and --docs")
        parsed.names = [*plot.CASES, *plot.PROXIES]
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
        self.deadline = time.monotonic() + (QUICK_SECONDS if quick else FULL_SECONDS)
        self.folder = folder
        self.guard = guard
        self.cores = Cores.of_this_process()
        self.rows: list[Row] = []
        self.dns_rows: list[Row] = []
        self.limiter: dict[str, float] = {}
        self.skipped: dict[str, str] = {}
        slow = {scale_case.name for scale_case in LARGEST}
        slow |= {case.name for case in CASES if case.half_load and quick}
        default_names = [name for name in ALL_NAMES if name not in slow]
        self.cases = select_names(parsed.names, ALL_NAMES) or tuple(default_names)
        requested_proxies = select_names(parsed.names, [proxy.name for proxy in PROXIES])
        self.proxies = [
            proxy
            for proxy in PROXIES
            if proxy.name in requested_proxies
            or (not requested_proxies and (proxy.quick or not quick))
        ]
        if not requested_proxies and "SMARTGW_BEFORE" not in os.environ:
            self.proxies = [proxy for proxy in self.proxies if proxy.name != "smartgw_before"]
        self._has_requested_proxies = bool(requested_proxies)
        self._dns_servers = [
            server
            for server in dns_stage.SERVERS
            if select_names(parsed.names, [server.name])
            or not select_names(parsed.names, SERVER_NAMES)
        ]

    def measure_all(self) -> None:
        """Measure all selected cases. Raises MissingDependency or Died."""
        single = [case for case in CASES if case.name in self.cases]
        plain, secure = ([case for case in single if case.tls is tls] for tls in (False, True))
        scale_cases = [scale_case for scale_case in SCALE_CASES if scale_case.name in self.cases]
        rules_cases = [case for case in RULES_CASES.values() if case.name in self.cases]
        caller_cases = [name for name in CALLER_CASES if name in self.cases]
        later = len(scale_cases) + bool(rules_cases) + bool(caller_cases)
        if plain or IDLE in self.cases:
            self._measure_single_host("single", plain, len(secure) + later)
        if secure:
            self._measure_single_host("tls", secure, later)
        if rules_cases:
            self._measure_rules(rules_cases, later - 1)
        if caller_cases:
            self._measure_callers(caller_cases, len(scale_cases))
        if scale_cases:
            self._measure_scale(scale_cases)
        dns_cases = [case for case in dns_stage.CASES if case.name in self.cases]
        if dns_cases and self._dns_servers:
            self._dns(dns_cases)
        if LIMITER in self.cases:
            self._limiter()

    @property
    def has_http(self) -> bool:
        """Whether any HTTP case is selected."""
        return any(name in NAMES or name == LIMITER for name in self.cases)

    def _limiter(self) -> None:
        """Measure the limiter in a separate process, with the compiled data path and both cores."""
        report_progress(LIMITER)
        command = [sys.executable, "-m", "tests.bench.limiter", "--json"]
        pace = ["--rounds", str(self.pace.rounds), "--seconds", str(self.pace.seconds)]
        process = subprocess.run(
            [*command, *pace],
            capture_output=True,
            text=True,
            preexec_fn=lambda: os.sched_setaffinity(0, {self.cores.proxy, self.cores.load}),
        )
        try:
            self.limiter = json.loads(process.stdout)
        except ValueError:
            self.skipped[LIMITER] = process.stderr.strip()[-200:]

    def _dns(self, cases: list[dns_stage.DnsCase]) -> None:
        folder = self.folder / "dns"
        folder.mkdir()
        self.dns_rows, skipped = dns_stage.measure_dns(
            folder, self.cores, cases, self._dns_servers, self.pace, self._stage_deadline(1)
        )
        self.skipped.update(skipped)

    def _measure_single_host(self, stage: str, cases: list[Case], later: int) -> None:
        """Measure single-hostname cases. `later` is the number of cases in later stages."""
        tls = stage == "tls"
        names = [case.name for case in cases] + [IDLE] * (not tls)
        with self._rig(stage, tls=tls) as rig:
            report_progress("starting the proxies")
            launches = [(proxy, None) for proxy in self.proxies if any(map(proxy.supports, names))]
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
                    if running.proxy.supports(case.name)
                )
            for number, targets in enumerate(groups.values()):
                remaining = len(groups) - number + later
                self.rows += measure.rounds(
                    rig, targets, self.pace, self._stage_deadline(remaining)
                )
            self.skipped.update(rig.skipped)

    def _measure_rules(self, cases: list[Case], later: int) -> None:
        """Measure the apps with routing rules on one gateway."""
        with self._rig("rules", registry=True) as rig:
            report_progress("starting the gateway, writing its rules")
            rig.start([(PLUGIN_PROXY, None)])
            (running,) = rig.running
            put_rules(running.site)
            targets = [LoadTarget(case.name, case, running, None) for case in cases]
            self.rows += measure.rounds(rig, targets, self.pace, self._stage_deadline(1 + later))

    def _measure_callers(self, names: list[str], later: int) -> None:
        """Measure the apps with caller authentication and budgets."""
        with (
            on_core(self.cores.load),
            Valkey() as valkey,
            self._rig("callers", registry=True) as rig,
        ):
            report_progress("starting the gateways, making keys")
            rig.start([(gateway, None) for gateway in callers.gateways(valkey.url)])
            rig.helpers.append(valkey.pid)
            targets = [callers.caller_target(name, *rig.running) for name in names]
            self.rows += measure.rounds(rig, targets, self.pace, self._stage_deadline(1 + later))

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

    def _rig(self, name: str, *, tls: bool = False, registry: bool = False) -> Rig:
        folder = self.folder / name
        folder.mkdir()
        return Rig(folder, self.guard, self.cores, tls=tls, registry=registry)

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
        command = [program(name), "--version" if name in WHEELS else "-v"]
        process = subprocess.run(command, capture_output=True, text=True, timeout=10)
    except (MissingDependency, OSError, subprocess.TimeoutExpired):
        return ""
    match = re.search(r"\d+\.\d+\.\d+", process.stdout + process.stderr)
    return match[0] if match else ""


def _compile() -> str:
    """Compile the data path from the current source and return a description of it."""
    process = subprocess.run(
        [sys.executable, "-m", "smartgw", "compile"], capture_output=True, text=True
    )
    return COMPILED if process.returncode == 0 else f"as Python ({process.stderr.strip()[-200:]})"


def publish_chart(rows: Sequence[Row], machine_info: Mapping[str, str], method: str) -> bool:
    """Update the README's chart and its tables, unless the results would be misleading.

    Returns:
        Whether the files were updated. If not, the reasons have been printed on stderr.
    """
    problems = plot.problems(rows)
    if machine_info.get("data path") != COMPILED:
        problems.append("the gateway was not compiled (see `./run smartgw compile`)")
    if problems:
        print(f"bench: the chart was not updated: {'; '.join(problems)}", file=sys.stderr)
        return False
    tables = plot.tables(rows, report.conditions(machine_info, method))
    PAGE.write_text(report.replace_section(PAGE.read_text(), tables, plot.MARKERS))
    CHART_FILE.write_text(plot.svg(rows))
    return True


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
    guard = ProcessGuard()
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
        signal.signal(number, _exit_on_signal)
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    start = time.monotonic()
    try:
        with _acquire_run_lock(), tempfile.TemporaryDirectory(prefix="smartgw-bench-") as folder:
            run = Run(parsed, Path(folder), guard)
            data_path = {}
            if run.has_http:
                program("wrk")
                report_progress("compiling the data path")
                data_path["data path"] = _compile()
            os.sched_setaffinity(0, {run.cores.load})
            load_before = os.getloadavg()[0]
            run.measure_all()
    except (MissingDependency, ChildFailed, LoadFailed) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    finally:
        guard.close()
    minutes = (time.monotonic() - start) / 60
    method = (
        f"{run.pace.rounds} rounds of {run.pace.seconds} s, {minutes:.0f} minutes in all, "
        f"proxies on one core, load and upstream on another. "
        f"Load average: {load_before:.1f} before the run, {os.getloadavg()[0]:.1f} at its end."
    )
    servers = dns_stage.versions() if run.dns_rows else {}
    machine_info = {**machine(), **servers, **data_path}
    report_progress("", persistent=True)
    text = report.document(machine_info, run.rows, run.skipped, method) + dns_report.document(
        run.dns_rows
    )
    text += report.limiter(run.limiter)
    rows = [*run.rows, *run.dns_rows]
    print(text, end="")
    if parsed.json:
        results = {**report.results(machine_info, rows), LIMITER: run.limiter or None}
        parsed.json.write_text(json.dumps(results, indent=1) + "\n")
    if parsed.plot:
        parsed.plot.write_text(plot.svg(run.rows))
    if parsed.docs:
        PAGE.write_text(report.replace_section(PAGE.read_text(), text))
        release = version("smart-gateway")
        HISTORY.write_text(history.with_release(HISTORY.read_text(), release, run.rows))
    if (parsed.chart or parsed.docs) and not publish_chart(run.rows, machine_info, method):
        return 1
    return 0 if rows or run.limiter else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
