"""Problem types for app configuration."""

from smartgw.telemetry.problem import ProblemType, Severity

APP_NOT_SERVED = ProblemType(
    id="app_not_served",
    severity=Severity.WARNING,
    message="Apps announced by {hosts} are not served: {why}",
    effect="These hosts get no requests for those apps.",
    next="To list a host's rejected apps: smartgw hosts show {host}",
)
CATALOG_BYPASSED = ProblemType(
    id="catalog_bypassed",
    severity=Severity.WARNING,
    message='App "{app}" {how}, which bypasses {catalog}.',
    effect="Callers can use the model without the catalog's keys or budgets.",
    next="{next}",
    needs_quorum=True,
)
ROUTES_DIFFER = ProblemType(
    id="routes_differ",
    severity=Severity.WARNING,
    message='Kubernetes clusters {waiting} and {other} have different routes for "{app}"{more}.',
    effect="The previous routes keep serving{without}.",
    next=(
        "Apply the same objects in both clusters. If {other} is gone: smartgw controller "
        "--release {quoted}"
    ),
    needs_quorum=True,
)
