"""Samples the memory and file descriptors of every process, and the disks of the gateways."""

import csv
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from statistics import median

from tests.bench.proc import cpu_seconds
from tests.chaos.installation import find_processes
from tests.soak.installation import Installation

_PERIODS = 6


def append_samples(installation: Installation, file: Path) -> None:
    now = round(time.time())
    with file.open("a", newline="") as output:
        csv.writer(output).writerows((now, *sample) for sample in _measure(installation))


def _measure(installation: Installation) -> Iterator[tuple[str, str, float]]:
    for machine in (*installation.gateways, *installation.hosts):
        for role, pid in find_processes(machine):
            name = f"{machine.name} {role} {pid}"
            with suppress(OSError, KeyError):  # The process has exited.
                lines = Path(f"/proc/{pid}/status").read_text().splitlines()
                status = dict(line.split(":", 1) for line in lines)
                # File-backed pages come and go with the page cache, so they would hide a leak.
                yield "anonymous MiB", name, int(status["RssAnon"].split()[0]) / 1024
                yield "shared MiB", name, int(status["RssShmem"].split()[0]) / 1024
                yield "descriptors", name, len(list(Path(f"/proc/{pid}/fd").iterdir()))
                yield "CPU seconds", name, cpu_seconds([pid])
    for gateway in installation.gateways:
        root = gateway.disk / "smartgw"
        for folder in (
            root,
            root / "logs",
            *root.glob("data/*/"),
            gateway.root / "var/log/journal",
        ):
            with suppress(FileNotFoundError):  # A file was replaced.
                blocks = sum(path.lstat().st_blocks for path in folder.rglob("*"))
                yield "disk MiB", f"{gateway.name} {folder.name}/", blocks / 2048


def summarize(file: Path) -> Iterator[str]:
    """Yield a table with the median of each series in each sixth of the run."""
    rows = list(csv.reader(file.read_text().splitlines()))
    start = int(rows[0][0])
    length = int(rows[-1][0]) - start + 1
    series: dict[str, list[list[float]]] = defaultdict(lambda: [[] for _ in range(_PERIODS)])
    for when, metric, name, value in rows:
        if not name.startswith("temporary"):
            period = (int(when) - start) * _PERIODS // length
            series[f"{metric:15}{name}"][period].append(float(value))
    minutes = (length / 60 * (period + 1) / _PERIODS for period in range(_PERIODS))
    yield f"{'Median of the period that ends at minute':45}" + "".join(f"{m:8.0f}" for m in minutes)
    for name, periods in sorted(series.items()):
        if any(map(any, periods)):
            cells = (f"{median(values):8.1f}" if values else " " * 8 for values in periods)
            yield f"{name:45}{''.join(cells)}"
