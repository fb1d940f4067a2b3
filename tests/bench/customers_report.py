"""The tables of `./run bench customers`, and the file that keeps their figures between runs.

A run replaces only the figures that it has measured, so each part and size can run by itself.
"""

import json
import statistics
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple, Self

from smartgw.transport.memory_limit import MemoryLimit, MemorySource
from tests.bench import publish, report

DATA = "docs/assets/customers.json"
PAGE = "docs/operations/results.md"
GATEWAY_MEMORY = "Gateway's memory at its peak (RSS)"
WORKER_MEMORY = "Of that, the worker"
MACHINE_MEMORY = "Machine's memory, with NATS and Valkey (PSS)"
CHARGED_MEMORY = "Memory that the gateway counts for each customer"
_HEADINGS = {
    "platform": "Customers",
    "calls": "Customers",
    "tunnels": "Customers, each with a tunnel",
    "previous": "Version, without compiled code",
}
_GROUPS = {
    "one": "Calls about one customer",
    "all": "Calls about all customers",
    "page": "Dashboard pages",
    "command": "Commands",
}
_MEMORY_LIMITS = {512: 352, 2_048: 1_696}
"""The gateway's default memory limit by the size of its machine, in MiB."""
_SHARE_OF_LIMIT = 0.75
"""A gateway that is short of memory closes connections until it is back at this share."""
_SYSTEM_MIB = 64


class Reading(NamedTuple):
    """A measured value. `note` says what it belongs to, if that varies."""

    value: float
    unit: str
    note: str = ""

    def __str__(self) -> str:
        number = f"{self.value:,.{1 if self.value < 9.95 else 0}f}"
        text = f"{number}{'' if self.unit in '%x' else ' '}{self.unit}"
        return f"{text} ({self.note})" if self.note else text


Readings = Mapping[str, Reading]
"""One column of a table, by row."""


class Timed(NamedTuple):
    """Something that a caller does. `group` is a key of `_GROUPS`, or "round" for a total."""

    group: str
    role: str
    name: str


class Cost(NamedTuple):
    """The CPU time of an action, and the gateway's longest stall meanwhile, in milliseconds."""

    cpu: float
    stall: float


Costs = Mapping[Timed, Cost]


def every_call(costs: Mapping[int, Costs]) -> str:
    """Return a table of all calls at each size, with the costliest first."""
    largest = costs[max(costs)]
    lines = [
        [
            f"{timed.role}: {timed.name}" + (" (page)" if timed.group == "page" else ""),
            *(
                "{:.1f} ({:.0f})".format(*column[timed]) if timed in column else ""
                for column in costs.values()
            ),
        ]
        for timed in sorted(largest, key=lambda timed: -largest[timed].cpu)
    ]
    return report.table(["CPU ms (longest stall)", *(f"{size:,}" for size in costs)], lines)


def summarize(costs: Costs, smallest: Costs) -> Readings:
    """Return the extremes of each group, and the growth since the `smallest` size."""
    readings = {}
    for group, title in _GROUPS.items():
        members = {timed: cost for timed, cost in costs.items() if timed.group == group}
        costliest = max(members, key=lambda timed: members[timed].cpu)
        median = statistics.median(cost.cpu for cost in members.values())
        stall = max(cost.stall for cost in members.values())
        readings[f"{title}: median CPU time"] = Reading(median, "ms")
        readings[f"{title}: highest"] = Reading(members[costliest].cpu, "ms", f"`{costliest.name}`")
        readings[f"{title}: longest stall"] = Reading(stall, "ms")
    for timed, cost in costs.items():
        if timed.group == "round":
            row = f"All calls and pages of the {timed.role}, with background work"
            readings[row] = Reading(cost.cpu, "ms")
    growth = {
        timed: cost.cpu / smallest[timed].cpu
        for timed, cost in costs.items()
        if timed.group == "one" and timed in smallest
    }
    if costs is not smallest:
        most = max(growth, key=growth.__getitem__)
        row = "Largest growth of a call about one customer"
        readings[row] = Reading(growth[most], "x", f"`{most.name}`")
    return readings


def capacity(columns: Mapping[int, Readings], machine_mib: int) -> int:
    """Return how many customers fit on a machine, if memory grows evenly between the sizes."""
    total = _MEMORY_LIMITS[machine_mib]
    worker = total // 2 + 32
    allowed = {MACHINE_MEMORY: machine_mib - _SYSTEM_MIB, WORKER_MEMORY: _SHARE_OF_LIMIT * worker}
    admitted = MemoryLimit(total << 20, worker << 20, MemorySource.MACHINE).config_bytes(1)
    counts = [admitted / (columns[max(columns)][CHARGED_MEMORY].value * 1_024)]
    for row, limit in allowed.items():
        points = [(size, columns[size][row].value) for size in sorted(columns)]
        above = next((n for n, (_, mib) in enumerate(points) if n and mib > limit), len(points) - 1)
        (few, low), (many, high) = points[above - 1], points[above]
        if high > low:  # between close sizes, noise can hide the growth
            counts.append(few + (many - few) * (limit - low) / (high - low))
    count = int(min(counts))
    return count - count % 10 ** (len(str(count)) - 2)  # two significant digits


@dataclass(slots=True)
class Results:
    """The figures by table, column and row, and how each table's columns were measured."""

    tables: dict[str, dict[str, dict[str, Reading]]] = field(default_factory=dict)
    origins: dict[str, dict[str, str]] = field(default_factory=dict)
    machine: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def read(cls, root: Path) -> Self:
        """Read the published figures of the repository at `root`."""
        if not (root / DATA).exists():
            return cls()
        results = cls(**json.loads((root / DATA).read_text()))
        for columns in results.tables.values():
            for rows in columns.values():
                rows.update({row: Reading(*reading) for row, reading in rows.items()})
        return results

    def add(self, table: str, column: str, readings: Readings, origin: str) -> None:
        rounded = {row: item._replace(value=round(item.value, 2)) for row, item in readings.items()}
        self.tables.setdefault(table, {}).setdefault(column, {}).update(rounded)
        self.origins.setdefault(table, {})[column] = origin

    def sections(self) -> Iterator[tuple[str, str]]:
        """Yield the name and the text of each section of the page that has figures."""
        for name, columns in self.tables.items():
            titles = list(columns) if name == "previous" else sorted(columns, key=_size)
            fullest_first = sorted(columns.values(), key=len, reverse=True)
            rows = dict.fromkeys(row for column in fullest_first for row in column)
            lines = [[row, *(str(columns[title].get(row, "")) for title in titles)] for row in rows]
            yield name, report.table([_HEADINGS[name], *titles], lines)
        if lines := [*self._capacities()]:
            yield "capacity", report.table(["Customers on a machine with", "512 MB", "2 GB"], lines)
        origins = {origin for columns in self.origins.values() for origin in columns.values()}
        method = f"Measured {' and '.join(sorted(origins))}."
        if origins:
            yield "conditions", report.conditions(self.machine, method)

    def _capacities(self) -> Iterator[list[str]]:
        for name, title in (("platform", "Without tunnels"), ("tunnels", "With a tunnel each")):
            columns = {
                _size(column): rows
                for column, rows in self.tables.get(name, {}).items()
                if GATEWAY_MEMORY in rows and _size(column)
            }
            if len(columns) > 1:
                counts = [capacity(columns, machine) for machine in _MEMORY_LIMITS]
                marks = ["" if count <= max(columns) else " (extrapolated)" for count in counts]
                yield [title, *(f"{n:,}{mark}" for n, mark in zip(counts, marks, strict=True))]

    def render(self, page: str) -> str:
        for name, text in self.sections():
            page = publish.with_section(page, f"customers-{name}", text)
        return page

    def write(self, root: Path) -> None:
        """Update the data file and the page in the repository at `root`."""
        data = {"tables": self.tables, "origins": self.origins, "machine": self.machine}
        (root / DATA).write_text(json.dumps(data, indent=1) + "\n")
        (root / PAGE).write_text(self.render((root / PAGE).read_text()))


def _size(column: str) -> int:
    return int(column.replace(",", ""))
