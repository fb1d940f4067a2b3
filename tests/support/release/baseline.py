"""The version that upgrade tests start from."""

from pathlib import Path

from infra.release.artifacts import call
from tests.support.paths import REPO

PREVIOUS_RELEASE = "42b05da7cd273a8c7fe0d1df4ed0b66a840d9eba"
"""The commit of version 0.1.0. A clone may lack the tags."""
SYSTEM_PYTHON = "/usr/bin/python3"
"""The previous release runs on this Python, so that an upgrade also changes the interpreter."""


def check_out_baseline(folder: Path) -> Path:
    """Check out the previous release in `folder`."""
    call("git", "clone", "--quiet", "--shared", "--no-checkout", REPO, folder)
    call("git", "-C", folder, "checkout", "--quiet", PREVIOUS_RELEASE)
    return folder
