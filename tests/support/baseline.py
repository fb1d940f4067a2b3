"""The version that upgrade tests start from."""

from pathlib import Path

from infra.release.artifacts import call
from tests.support.paths import REPO


def check_out_baseline(folder: Path) -> Path:
    """Check out the newest release tag in `folder`, or the current commit if there is none."""
    tags = call(
        "git", "-C", REPO, "tag", "--merged=HEAD", "--sort=-version:refname", "--list", "v[0-9]*"
    ).split()
    commit = call("git", "-C", REPO, "rev-parse", tags[0] if tags else "HEAD")
    call("git", "clone", "--quiet", "--shared", "--no-checkout", REPO, folder)
    call("git", "-C", folder, "checkout", "--quiet", commit)
    return folder
