"""A pytest plugin that sorts tests into the default, extended, slow and external tiers.

docs/internals/testing.md describes the tiers.
"""

from pathlib import Path
from typing import Literal, get_args

import pytest

Tier = Literal["default", "extended", "slow", "external"]

TIERS: tuple[Tier, ...] = get_args(Tier)
LEVELS = ("unit", "integration", "e2e")
_MARKERS: dict[str, Tier] = {
    "smoke": "default",
    "extended": "extended",
    "slow": "slow",
    "external": "external",
}
_SELECTING_OPTIONS = ("file_or_dir", "markexpr", "keyword", "cases", "changed")
_TIER = pytest.StashKey[Tier]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--quick",
        action="store_true",
        help="run only the unit tests of the default tier, without the random searches",
    )


def tier_of(item: pytest.Item) -> Tier:
    """Return the tier of a collected test."""
    return item.stash[_TIER]


def _choose_tier(item: pytest.Item) -> Tier:
    names = [marker.name for marker in item.iter_markers()]
    # The closest marker comes first, so a test can override its file.
    unmarked: Tier = "extended" if "e2e" in names else "default"
    tier = next((_MARKERS[name] for name in names if name in _MARKERS), unmarked)
    return "extended" if tier == "default" and "needs" in names else tier


def selected_tiers(config: pytest.Config) -> set[Tier]:
    """Return the tiers from which paths, `-m` and `-k` select tests."""
    if config.getoption("search", False):
        return set(TIERS)
    if config.getoption("quick"):
        return {"default"}
    expression = config.option.markexpr
    if expression in _MARKERS:
        # A test that overrides its file's tier still carries the file's marker.
        return {_MARKERS[expression]}
    if any(config.getoption(name, None) for name in _SELECTING_OPTIONS):
        return {"default", "extended", *(tier for tier in TIERS if tier in expression)}
    return {"default"}


def _level(path: Path, config: pytest.Config) -> str | None:
    parts = path.parts[len(config.rootpath.parts) :]
    return next((level for level in LEVELS if parts[:2] == ("tests", level)), None)


def keep_only(config: pytest.Config, items: list[pytest.Item], selected: list[pytest.Item]) -> None:
    """Replace `items` with `selected`, and report the other tests as deselected."""
    config.hook.pytest_deselected(items=list(set(items).difference(selected)))
    items[:] = selected


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip importing the files that have no test in the selected tier."""
    if not collection_path.match("test_*.py"):
        return None
    level = _level(collection_path, config)
    if config.getoption("quick") and level != "unit":
        return True
    tiers = selected_tiers(config)
    if level == "e2e" and tiers == {"default"}:
        markers = [b"mark.smoke"]
    elif level == "unit" and "default" not in tiers:
        markers = [b"mark.needs", b"mark.examples", *(f"mark.{tier}".encode() for tier in tiers)]
    else:
        return None
    source = collection_path.read_bytes()
    return None if any(marker in source for marker in markers) else True


def pytest_itemcollected(item: pytest.Item) -> None:
    if level := _level(item.path, item.config):
        item.add_marker(level)
    item.stash[_TIER] = _choose_tier(item)
    if tier_of(item) == "extended":
        item.add_marker("extended")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    tiers = selected_tiers(config)
    keep_only(config, items, [item for item in items if tier_of(item) in tiers])
