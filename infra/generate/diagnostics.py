"""Generates the tables of errors and problems.

The code provides the rows. The last column is written by hand in the page itself, and stays empty
for a new error or problem, which fails tests/e2e/project/test_docs.py.
"""

import re

from infra.generate import dashboard_help
from smartgw.app import feature_classes
from smartgw.base.errors import ERROR_SPECS
from smartgw.control.api.services import problem_types


def errors() -> str:
    """Render the table of errors, keeping the page's advice for each error."""
    advice = {reason: texts["fix"] for reason, texts in dashboard_help.errors().items()}
    rows = ["| Reason | Status | Source | Message | What to do |", "|---|---|---|---|---|"]
    for reason, spec in sorted(ERROR_SPECS.items(), key=lambda item: (item[1].status, item[0])):
        fix = advice.get(reason, "")
        rows.append(f"| `{reason}` | {spec.status} | {spec.source} | {spec.text} | {fix} |")
    return "\n".join(rows)


def problems() -> str:
    """Render the table of problems, with the first sentence of each runbook as its summary."""
    runbooks = dashboard_help.runbooks()
    rows = ["| Problem | Default severity | Summary |", "|---|---|---|"]
    for problem in problem_types(feature_classes()):
        summary = re.split(r"(?<=\.)\s", runbooks.get(problem.id, ""))[0].replace("\n", " ")
        rows.append(f"| [`{problem.id}`](#{problem.id}) | {problem.severity} | {summary} |")
    return "\n".join(rows)
