"""The releases that upgrade tests start from. They are commits, because a clone may lack tags."""

from pathlib import Path

from infra.release.artifacts import call
from tests.support.paths import REPO

PREVIOUS_VERSION = "0.2.0"
PREVIOUS_RELEASE = "33572fcf8b842104c5ddd1f5628dccd2f68fca4b"
OLD_PYTHON_RELEASE = "42b05da7cd273a8c7fe0d1df4ed0b66a840d9eba"
"""The last release that runs on `SYSTEM_PYTHON`, so that an upgrade changes the interpreter."""
SYSTEM_PYTHON = "/usr/bin/python3"


def check_out_baseline(folder: Path, commit: str = PREVIOUS_RELEASE) -> Path:
    """Check out a release in `folder`."""
    call("git", "clone", "--quiet", "--shared", "--no-checkout", REPO, folder)
    call("git", "-C", folder, "checkout", "--quiet", commit)
    return folder
