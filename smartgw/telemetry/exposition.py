"""Renders metrics in the Prometheus text format, with prometheus-client."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, groupby, islice
from typing import Final

import prometheus_client
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.utils import INF, floatToGoString

from smartgw.telemetry.counters import Histogram
from smartgw.telemetry.metrics import Family, Labels

CONTENT_TYPE: Final = prometheus_client.CONTENT_TYPE_PLAIN_0_0_4
SERIES_PER_BATCH: Final = {"counter": 200, "gauge": 200, "histogram": 15}
"""A histogram takes about a dozen lines, so each kind of batch has about 200."""

type _Series = tuple[Labels, float | Histogram]


@dataclass(frozen=True, slots=True)
class _Collector:
    metric: Metric

    def collect(self) -> Iterable[Metric]:
        return [self.metric]


def render(families: Iterable[Family]) -> bytes:
    """Return the whole exposition."""
    return b"".join(render_in_batches(families))


def render_in_batches(families: Iterable[Family]) -> Iterator[bytes]:
    """Yield the exposition in short parts, so that the caller can do other work between them."""
    for family in families:
        yield _render(family, label_names=[], batch=[])
        # The library expects all series of a metric to have the same label names.
        for label_names, series in groupby(family.samples.items(), key=_label_names):
            while batch := list(islice(series, SERIES_PER_BATCH[family.kind])):
                # The HELP and TYPE lines may appear only once.
                _help, _type, samples = _render(family, label_names, batch).split(b"\n", 2)
                yield samples


def _label_names(series: _Series) -> list[str]:
    return [name for name, _ in series[0]]


def _render(family: Family, label_names: Sequence[str], batch: Sequence[_Series]) -> bytes:
    metric: CounterMetricFamily | GaugeMetricFamily | HistogramMetricFamily
    if family.kind == "histogram":
        metric = HistogramMetricFamily(family.name, family.help, labels=label_names)
        for labels, value in batch:
            assert isinstance(value, Histogram), family.name
            metric.add_metric([text for _, text in labels], _buckets(value), value.total)
    else:
        metric_type = CounterMetricFamily if family.kind == "counter" else GaugeMetricFamily
        metric = metric_type(family.name, family.help, labels=label_names)
        for labels, value in batch:
            assert not isinstance(value, Histogram), family.name
            metric.add_metric([text for _, text in labels], value)
    return prometheus_client.generate_latest(_Collector(metric))


def _buckets(histogram: Histogram) -> list[tuple[str, float]]:
    bounds = map(floatToGoString, (*histogram.bounds, INF))
    return list(zip(bounds, accumulate(histogram.counts), strict=True))
