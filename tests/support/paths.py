"""Locations in the repository that tests read."""

import shutil
import subprocess
from pathlib import Path

REPO = Path(__file__).parents[2]
DATA_DIR = REPO / "tests" / "data"
DOWNLOADS = REPO / ".pytest_cache" / "downloads"
"""Packages and programs that tests download, which are kept between runs."""


def tracked_files(root: Path, suffix: str) -> list[Path]:
    """Return the tracked files under `root`, or all files if git is unavailable."""
    listed = ""
    if shutil.which("git"):
        argv = ["git", "ls-files", str(root)]
        listed = subprocess.run(argv, cwd=REPO, capture_output=True, text=True).stdout
    found = [REPO / line for line in listed.splitlines()] or list(root.rglob("*"))
    return sorted(path for path in found if path.suffix == suffix and path.exists())
