"""Compares our DNS server with BIND, PowerDNS, Knot and NSD, each on one thread and core.

This module defines the cases, servers, load (dnsperf) and rounds. stats.py aggregates the samples.
"""

import contextlib
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from tests.bench import proc, stats
from tests.bench.cases import BASE_DOMAIN
from tests.bench.load import LoadFailed
from tests.bench.measure import Pace, report_progress
from tests.bench.rig import Cores, on_core
from tests.bench.stats import Row, Sample
from tests.support.dns.servers import Authoritative, Bind, Knot, Nsd, Pdns, find_daemon

_CLIENTS, _OUTSTANDING = 8, 100
_APPS = 100
_MAX_RATE = (
    300_000  # Queries per second, higher than any server can reach with this load generator.
)
_WAIT_FOR_CORES = 0.2
_ZONE = f"""\
$ORIGIN {BASE_DOMAIN}.
$TTL 300
@ IN SOA ns1 hostmaster 1 7200 900 1209600 60
@ IN NS ns1
@ IN NS ns2
ns1 IN A 192.0.2.1
ns2 IN A 192.0.2.2
* IN A 192.0.2.80
* IN AAAA 2001:db8::80
"""


@dataclass(frozen=True, slots=True)
class DnsCase:
    """A query pattern: type A with EDNS, from 8 clients with 100 queries outstanding in total.

    Attributes:
        fresh: Whether each name is queried only once. Otherwise, 100 names are repeated.
    """

    name: str
    description: str
    fresh: bool


CASES = (
    DnsCase("dns-repeated", f"{_APPS} hostnames of apps, asked for again and again", fresh=False),
    DnsCase("dns-wildcard", "names under the app wildcard, each asked for once", fresh=True),
)


class SmartgwDns(Authoritative):
    """Our DNS server."""

    def command(self) -> list[str]:
        (path,) = self.zones.values()
        script = Path(__file__).with_name("dns_ours.py")
        return [sys.executable, str(script), str(self.port), str(path)]


class CachingPdns(Pdns):
    """PowerDNS with its default caches."""

    caches = ""


@dataclass(frozen=True, slots=True)
class DnsServer:
    """A server's name in the results, its factory, and the packages that install it."""

    name: str
    make: Callable[[Mapping[str, str]], Authoritative]
    packages: str


SERVERS = (
    DnsServer("bind", Bind, "bind9"),
    DnsServer("powerdns", CachingPdns, "pdns-server pdns-backend-bind"),
    DnsServer("knot", Knot, "knot"),
    DnsServer("nsd", Nsd, "nsd"),
    DnsServer("smartgw", SmartgwDns, ""),
)


@dataclass(frozen=True, slots=True)
class Load:
    """The result of a dnsperf run. `errors` counts lost queries and error responses."""

    queries: int
    rate: float
    errors: int


def parse_dnsperf(text: str) -> Load:
    """Parse dnsperf's output. Raises LoadFailed if a value is missing."""

    def extract(pattern: str) -> float:
        match = re.search(pattern, text, re.MULTILINE)
        if match is None:
            raise LoadFailed(text.strip()[-1000:] or "dnsperf printed nothing")
        return float(match[1])

    completed = int(extract(r"^\s*Queries completed:\s+(\d+)"))
    codes = re.search(r"^\s*Response codes:\s+(.*)$", text, re.MULTILINE)
    noerror = re.search(r"NOERROR (\d+)", codes[1]) if codes else None
    lost = int(extract(r"^\s*Queries lost:\s+(\d+)"))
    return Load(
        queries=completed,
        rate=extract(r"^\s*Queries per second:\s+([\d.]+)"),
        errors=lost + completed - (int(noerror[1]) if noerror else 0),
    )


def command(case: DnsCase, port: int, seconds: int, questions: Path) -> list[str]:
    """Return the dnsperf command line."""
    return [
        *("dnsperf", "-s", "127.0.0.1", "-p", str(port), "-d", str(questions)),
        *("-l", str(seconds), "-c", str(_CLIENTS), "-q", str(_OUTSTANDING), "-T", "1", "-e"),
        # Go through the file only once, so that no name is repeated.
        *(("-n", "1") if case.fresh else ()),
    ]


def questions(case: DnsCase, seconds: int, run_number: int) -> Iterator[str]:
    """Yield dnsperf's input lines. In a fresh case, no two runs share a name."""
    count = _MAX_RATE * seconds if case.fresh else _APPS
    head = f"t{run_number:x}-" if case.fresh else "app-"
    return (f"{head}{number:x}.{BASE_DOMAIN} A\n" for number in range(count))


class Stage:
    """A context manager that runs the servers. `skipped` lists those that are unavailable."""

    def __init__(self, folder: Path, cores: Cores, servers: Sequence[DnsServer]) -> None:
        self._folder = folder
        self._cores = cores
        self._servers = servers
        self._run_number = 0
        self._stack = contextlib.ExitStack()
        self.running: dict[str, Authoritative] = {}
        self.skipped: dict[str, str] = {}

    def __enter__(self) -> "Stage":
        for server in self._servers:
            instance = server.make({f"{BASE_DOMAIN}.": _ZONE})
            try:
                with on_core(self._cores.proxy):
                    self.running[server.name] = self._stack.enter_context(instance)
            except (FileNotFoundError, RuntimeError) as error:
                install_hint = f"apt-get install -y {server.packages}" if server.packages else ""
                absent = isinstance(error, FileNotFoundError)
                self.skipped[server.name] = install_hint if absent else str(error)
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def rounds(self, case: DnsCase, pace: Pace, deadline: float) -> list[Row]:
        """Measure all servers on a case in rounds, like `measure.rounds`."""
        samples: dict[str, list[Sample]] = {name: [] for name in self.running}
        for number in range(pace.rounds):
            if number and time.monotonic() > deadline:
                report_progress(f"{case.name}: time is over after {number} rounds of {pace.rounds}")
                break
            for name in list(samples):
                report_progress(f"{case.name}: round {number + 1} of {pace.rounds}, {name}")
                try:
                    samples[name].append(self._take_sample(case, name, pace))
                except LoadFailed as failed:
                    report_progress(f"{case.name}: {name} failed: {failed}", persistent=True)
                    del samples[name]
        # dnsperf does not report percentiles.
        return [
            replace(stats.row(case.name, name, server_samples), p50_us=None, p99_us=None)
            for name, server_samples in samples.items()
        ]

    def _take_sample(self, case: DnsCase, name: str, pace: Pace) -> Sample:
        server = self.running[name]
        self._run_number += 1
        path = self._folder / "questions"
        with path.open("w") as file:
            file.writelines(questions(case, pace.seconds, self._run_number))
        proc.wait_quiet(pace.quiet_timeout, _WAIT_FOR_CORES)
        others = [other.pid for other in self.running.values() if other is not server]
        meter = proc.Meter(server.pid, others)
        load = self._run(command(case, server.port, pace.seconds, path), pace.seconds)
        cpu, used, busy = meter.read()
        memory = proc.memory(server.pid)
        return Sample(
            cpu_us=cpu * 1e6 / max(1, load.queries),
            rps=load.rate,
            p50_us=0.0,
            p99_us=0.0,
            rss=memory.rss,
            pss=memory.pss,
            used=used,
            others=busy,
            errors=load.errors,
        )

    def _run(self, argv: Sequence[str], seconds: int) -> Load:
        try:
            process = subprocess.run(argv, capture_output=True, text=True, timeout=seconds + 30)
        except subprocess.TimeoutExpired:
            raise LoadFailed(f"dnsperf did not end within {seconds + 30} s") from None
        if process.returncode:
            raise LoadFailed(
                process.stderr.strip()[-1000:] or f"dnsperf ended {process.returncode}"
            )
        return parse_dnsperf(process.stdout)


def versions() -> dict[str, str]:
    """Return the versions of the installed servers."""
    server_versions = {}
    for name, option in (
        ("named", "-v"),
        ("pdns_server", "--version"),
        ("knotd", "-V"),
        ("nsd", "-v"),
    ):
        with contextlib.suppress(OSError, subprocess.TimeoutExpired):
            argv = [find_daemon(name), option]
            process = subprocess.run(argv, capture_output=True, text=True, timeout=10)
            if match := re.search(r"\d+\.\d+\.\d+", process.stdout + process.stderr):
                server_versions[name] = match[0]
    return server_versions


def measure_dns(
    folder: Path,
    cores: Cores,
    cases: Sequence[DnsCase],
    servers: Sequence[DnsServer],
    pace: Pace,
    deadline: float,
) -> tuple[list[Row], dict[str, str]]:
    """Run the cases, and return the rows and install hints for the missing servers."""
    if shutil.which("dnsperf") is None:
        return [], {"dnsperf": "apt-get install -y dnsperf"}
    rows: list[Row] = []
    report_progress("starting the DNS servers")
    with Stage(folder, cores, servers) as stage:
        for number, case in enumerate(cases):
            now = time.monotonic()
            rows += stage.rounds(case, pace, now + (deadline - now) / (len(cases) - number))
        return rows, stage.skipped
