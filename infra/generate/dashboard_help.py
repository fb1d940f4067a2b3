"""Generates the dashboard's offline help.

The wheel does not include docs/, so the runbooks and the explanations of errors and host states are
copied into the dashboard's files. tests/e2e/project/test_docs.py fails when the copy is outdated.
"""

import json
import re

from infra.generate.paths import REPO

HELP_FILE = REPO / "smartgw/features/dashboard/files/help.json"


def _sections(page: str) -> dict[str, str]:
    """Return the text under each `##` heading, up to the next heading."""
    text = (REPO / "docs" / page).read_text()
    found = re.findall(r"^## ([^\n]+)\n(.*?)(?=^##|\Z)", text, re.MULTILINE | re.DOTALL)
    return {heading: body.strip() for heading, body in found}


def _reasons(table: str) -> dict[str, dict[str, str]]:
    """Read a table that starts with a reason and ends with its meaning and fix."""
    reasons = {}
    for line in table.splitlines():
        if line.startswith("| `"):
            reason, *_, meaning, fix = (cell.strip() for cell in line.strip("|").split(" | "))
            reasons[reason.strip("`").partition(":")[0]] = {"meaning": meaning, "fix": fix}
    return reasons


def runbooks() -> dict[str, str]:
    """Return the runbooks by problem ID."""
    return _sections("reference/problems.md")


def errors() -> dict[str, dict[str, str]]:
    """Return the meaning and fix of each gateway error."""
    return _reasons(_sections("reference/errors.md")["Error reasons"])


def render() -> str:
    """Return the content of the help file. All texts are Markdown."""
    document = {
        "runbooks": runbooks(),
        "errors": errors(),
        "hosts": _reasons(_sections("reference/host-states.md")["State reasons"]),
    }
    return json.dumps(document, indent=2, ensure_ascii=False) + "\n"
