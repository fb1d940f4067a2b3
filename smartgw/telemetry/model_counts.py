"""Counts model calls in histograms with bounded labels.

The buckets and label values are those of the OpenTelemetry GenAI semantic conventions.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from smartgw.base.table_quota import TableQuota
from smartgw.telemetry.counters import Histogram

MAX_LABEL_SETS: Final = 500
"""The maximum number of label combinations per tenant."""
MAX_CLIENT_NAMES: Final = 20
"""The maximum number of client-supplied model names per app, not counting configured names."""
_GUARANTEED_LABEL_SETS: Final = 32
_OTHER: Final = "(other)"

_DURATION_BOUNDS: Final = tuple(0.01 * 2**step for step in range(14))
_FIRST_TOKEN_BOUNDS: Final = (
    0.001,
    0.005,
    0.01,
    0.02,
    0.04,
    0.06,
    0.08,
    0.1,
    0.25,
    0.5,
    0.75,
    1.0,
    2.5,
    5.0,
    7.5,
    10.0,
)
_PER_TOKEN_BOUNDS: Final = (0.01, 0.025, 0.05, 0.075, 0.1, 0.15, 0.2, 0.3, 0.4, 0.5, 0.75, 1.0, 2.5)
_TOKEN_BOUNDS: Final = tuple(float(4**step) for step in range(14))
_OPERATION_NAMES: Final = {
    "chat/completions": "chat",
    "messages": "chat",
    "responses": "chat",
    "completions": "text_completion",
    "api/chat": "chat",
    "api/generate": "text_completion",
    "api/embed": "embeddings",
    "api/embeddings": "embeddings",
}


@dataclass(slots=True)
class CallReport:
    """One finished request to an `llm` app.

    Attributes:
        model: the model name, `(other)` for a name that gets no row, or empty if there is none.
        configured: the name comes from the app's record, not only from the client.
        counted: this gateway counts the call. Of a forwarded call, only one gateway does.
        cost: in 1/`COST_SCALE` of the currency unit.
        estimated: the reported usage does not cover the call, so `cost` is an estimate.
        operation: the name of the call's format. Empty if the metrics do not cover the call.
        deployment: the id of the deployment that got the last attempt, empty without a catalog.
        error: why the call failed, from a fixed set of values. Empty if it succeeded.
        failed: the error is the deployment's fault, not the caller's.
        abandoned: the ids of the other deployments that this gateway tried without success.
        time_to_first_token: in seconds, only for a successful stream.
        time_per_output_token: in seconds, only for a successful stream of several tokens.
    """

    model: str
    configured: bool
    counted: bool = True
    cost: int = 0
    estimated: bool = False
    operation: str = ""
    deployment: str = ""
    error: str = ""
    failed: bool = False
    abandoned: tuple[str, ...] = ()
    time_to_first_token: float | None = None
    time_per_output_token: float | None = None


class ModelLabels(NamedTuple):
    """The labels that identify a call's histograms. See `CallReport` for the fields."""

    app_id: str
    model: str
    configured: bool
    deployment: str
    provider: str
    operation: str
    error: str

    def overflow(self) -> ModelLabels:
        """Return the labels to use when a table is full. They all come from fixed sets."""
        return self._replace(app_id=_OTHER, model=_OTHER, configured=False, deployment="")


def _provider(operation: str) -> str:
    if operation.startswith("api/"):
        return "ollama"
    return "anthropic" if operation == "messages" else "openai"


def labels_of(app_id: str, report: CallReport) -> ModelLabels:
    """Return the labels of a call."""
    return ModelLabels(
        app_id=app_id,
        model=report.model,
        configured=report.configured,
        deployment=report.deployment,
        provider=_provider(report.operation),
        operation=_OPERATION_NAMES.get(report.operation, report.operation),
        error=report.error,
    )


@dataclass(slots=True)
class ModelHistograms:
    """The observations of all calls with the same labels."""

    duration: Histogram = field(default_factory=lambda: Histogram(_DURATION_BOUNDS))
    first_token: Histogram = field(default_factory=lambda: Histogram(_FIRST_TOKEN_BOUNDS))
    per_token: Histogram = field(default_factory=lambda: Histogram(_PER_TOKEN_BOUNDS))
    input: Histogram = field(default_factory=lambda: Histogram(_TOKEN_BOUNDS))
    output: Histogram = field(default_factory=lambda: Histogram(_TOKEN_BOUNDS))

    def observe(
        self, report: CallReport, duration: float, prompt: int | None, output: int | None
    ) -> None:
        """Count a call. The token counts are None if the host did not report them."""
        values = (
            duration,
            report.time_to_first_token,
            report.time_per_output_token,
            prompt,
            output,
        )
        for histogram, value in zip(self._all(), values, strict=True):
            if value is not None:
                histogram.observe(float(value))

    def add(self, other: ModelHistograms) -> None:
        """Add the observations of another worker or period."""
        for histogram, other_histogram in zip(self._all(), other._all(), strict=True):
            histogram.add(other_histogram)

    def _all(self) -> tuple[Histogram, ...]:
        return self.duration, self.first_token, self.per_token, self.input, self.output


class ModelCounts:
    """The histograms of all workers since the gateway started, with bounded labels."""

    def __init__(self, tenant_of: Callable[[str], str]) -> None:
        """`tenant_of` returns the tenant of an app."""
        self._tenant_of = tenant_of
        self._quota = TableQuota(MAX_LABEL_SETS, _GUARANTEED_LABEL_SETS)
        self.series: dict[ModelLabels, ModelHistograms] = {}
        self._tenants: dict[str, str] = {}
        self._client_names: dict[str, set[str]] = {}

    def add(
        self, period: Mapping[ModelLabels, ModelHistograms], is_registered: Callable[[str], bool]
    ) -> None:
        """Add the calls of a period, and drop the series of deleted apps."""
        self._remove_apps({app_id for app_id in self._tenants if not is_registered(app_id)})
        for labels, histograms in period.items():
            bounded = self._bounded(labels) if is_registered(labels.app_id) else labels.overflow()
            if bounded not in self.series:
                self.series[bounded] = ModelHistograms()
            self.series[bounded].add(histograms)

    def _bounded(self, labels: ModelLabels) -> ModelLabels:
        """Return the labels under which to count a call, charging new combinations to
        the tenant.
        """
        app_id = labels.app_id
        if app_id == _OTHER:
            return labels
        if not labels.configured and labels.model not in ("", _OTHER):
            names = self._client_names.setdefault(app_id, set())
            if len(names) < MAX_CLIENT_NAMES:
                names.add(labels.model)
            if labels.model not in names:
                labels = labels._replace(model=_OTHER)
        if labels not in self.series:
            tenant = self._tenants.setdefault(app_id, self._tenant_of(app_id))
            if not self._quota.available(tenant):
                return labels.overflow()
            self._quota.add(tenant)
        return labels

    def _remove_apps(self, app_ids: set[str]) -> None:
        if not app_ids:
            return
        removed = [labels for labels in self.series if labels.app_id in app_ids]
        counts = Counter(labels.app_id for labels in removed)
        for labels in removed:
            del self.series[labels]
        for app_id in app_ids:
            self._quota.remove(self._tenants.pop(app_id), counts[app_id])
            self._client_names.pop(app_id, None)
