"""Metrics as plain numbers, which `exposition` renders for Prometheus.

Counters are plain integers, read at each scrape. Label values come from fixed sets, never from
clients.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from smartgw.telemetry.counters import Histogram

Labels = tuple[tuple[str, str], ...]


@dataclass(frozen=True, slots=True)
class Family:
    """A metric family: its name, help text, type, and samples keyed by labels.

    Histogram samples are `Histogram` objects, and all other samples are numbers.
    """

    name: str
    help: str
    kind: Literal["counter", "gauge", "histogram"]
    samples: Mapping[Labels, float | Histogram]


def counter(name: str, help: str, value: int) -> Family:
    """Return a counter without labels."""
    return Family(name, help, "counter", {(): value})


def gauge(name: str, help: str, value: float) -> Family:
    """Return a gauge without labels."""
    return Family(name, help, "gauge", {(): value})


def by_label(
    name: str,
    help: str,
    label: str,
    values: Mapping[str, float | Histogram],
    kind: Literal["counter", "gauge", "histogram"] = "counter",
) -> Family:
    """Return a metric with one label. The keys of `values` are the label's values."""
    return Family(name, help, kind, {((label, key),): value for key, value in values.items()})
