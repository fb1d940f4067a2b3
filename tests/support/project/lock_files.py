"""Reads the pinned versions in a lock file."""

import re

from tests.support.paths import REPO


def pins(lock: str) -> dict[str, str]:
    """Map each package name to its pinned version and hashes."""
    logical = (REPO / lock).read_text().replace("\\\n", " ").splitlines()
    lines = [line for line in logical if line and not line.startswith("#")]
    assert all(re.match(r"[a-z0-9-]+==\S+ .*--hash=sha256:", line) for line in lines)
    return {line.partition("==")[0]: line.partition("==")[2] for line in lines}
