"""Generates the tables of errors, status reasons and problems.

The code provides the rows. For errors and problems, the last column is written by hand in the page
itself, and stays empty for a new one, which fails tests/e2e/project/test_docs.py.
"""

import re
from typing import get_args

from infra.generate import dashboard_help
from infra.generate.formatting import table
from smartgw.app import FEATURES
from smartgw.base.errors import ERROR_SPECS
from smartgw.control.api.services import problem_types
from smartgw.features.certificates.advice import FIXES
from smartgw.features.certificates.coverage import sentence
from smartgw.telemetry import status_reasons


def errors() -> str:
    """Render the table of errors, keeping the page's advice for each error."""
    advice = {reason: texts["fix"] for reason, texts in dashboard_help.errors().items()}
    rows = ["| Reason | Status | Source | Message | What to do |", "|---|---|---|---|---|"]
    for reason, spec in sorted(ERROR_SPECS.items(), key=lambda item: (item[1].status, item[0])):
        fix = advice.get(reason, "")
        rows.append(f"| `{reason}` | {spec.status} | {spec.source} | {spec.text} | {fix} |")
    return "\n".join(rows)


def statuses() -> str:
    """Render the reasons of a status, in the order of the checks."""
    checks = {
        "Ownership": status_reasons.OwnershipReason,
        "Routing": status_reasons.RoutingReason,
        "Certificate": status_reasons.CertificateReason,
        "App": status_reasons.AppReason,
        "Not checked yet": status_reasons.UncheckedReason,
    }
    rows = [
        (check, ", ".join(f"`{reason}`" for reason in get_args(reasons)))
        for check, reasons in checks.items()
    ]
    return table(("Check", "Reasons"), rows)


def failures() -> str:
    """Render the fix that the gateway suggests for each failure of a probe or an order."""
    rows = [(f"`{code}`", sentence(fix)) for code, fix in sorted(FIXES.items()) if fix]
    return table(("Reason", "What to do"), rows)


def problems() -> str:
    """Render the table of problems, with the first sentence of each runbook as its summary."""
    runbooks = dashboard_help.runbooks()
    rows = ["| Problem | Default severity | Summary |", "|---|---|---|"]
    for problem in problem_types(FEATURES):
        summary = re.split(r"(?<=\.)\s", runbooks.get(problem.id, ""))[0].replace("\n", " ")
        rows.append(f"| [`{problem.id}`](#{problem.id}) | {problem.severity} | {summary} |")
    return "\n".join(rows)
