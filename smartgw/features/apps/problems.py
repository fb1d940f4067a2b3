"""Problems of app configuration."""

from smartgw.base.telemetry.problem import ProblemType, Severity

CATALOG_BYPASSED = ProblemType(
    id="catalog_bypassed",
    severity=Severity.WARNING,
    message='App "{app}" {how}, which bypasses {catalog}.',
    effect="Callers can use the model without the catalog's keys or budgets.",
    next="{next}",
)
