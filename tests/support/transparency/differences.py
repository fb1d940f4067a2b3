"""The intended differences from a direct connection. The list in the docs is the only one."""

import re
from collections.abc import Iterable

from tests.support.paths import REPO

_PAGE = REPO / "docs/apps/frameworks.md"


def _read_table() -> dict[str, str]:
    section = _PAGE.read_text().partition("\n## What the gateway changes\n")[2].partition("\n#")[0]
    return dict(re.findall(r"^\| (.+?) \| (.+) \|$", section, re.MULTILINE)[1:])


DIFFERENCES = _read_table()
"""The description of each difference, by its name."""


def without_headers_of(
    headers: Iterable[tuple[str, str]], *differences: str
) -> list[tuple[str, str]]:
    """Return the sorted headers, except for those that these differences name."""
    text = " ".join(DIFFERENCES[name] for name in differences).lower()
    lowercase = ((name.lower(), value) for name, value in headers)
    return sorted(header for header in lowercase if f"`{header[0]}`" not in text)
