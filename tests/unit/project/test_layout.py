"""Test folders mirror the source, so that the tests of a package are easy to find."""

from pathlib import Path

import pytest

from tests.support.paths import REPO
from tests.support.plugins.tiers import LEVELS

WITHOUT_SOURCE = {"guides", "project", "release"}
SEPARATE_PACKAGES = {"certs", "dns", "hosts"}


def mirrors_source(folder: Path) -> bool:
    """Return whether a folder, relative to its level, is named after a package or a module."""
    if not folder.parts:
        return False
    first, *rest = folder.parts
    if first in WITHOUT_SOURCE:
        return True
    if first in SEPARATE_PACKAGES:
        source = REPO.joinpath(first, f"smartgw_{first}", *rest)
    else:
        source = REPO / "smartgw" / folder
    return (source / "__init__.py").exists() or source.with_suffix(".py").exists()


@pytest.mark.parametrize("level", LEVELS)
def test_folders_mirror_the_source(level: str) -> None:
    root = REPO / "tests" / level
    files = [path.relative_to(root) for path in root.rglob("test_*.py")]
    misplaced = [str(path) for path in files if not mirrors_source(path.parent)]
    assert misplaced == [], "move these files to the folder of the package that they test"
