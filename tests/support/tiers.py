"""A pytest plugin that sorts tests into the default, extended and slow tiers.

docs/internals/testing.md describes the tiers.
"""

from pathlib import Path
from typing import Literal

import pytest

Tier = Literal["default", "extended", "slow"]

LEVELS = ("unit", "integration", "e2e")
_MARKERS: dict[str, Tier] = {"smoke": "default", "extended": "extended", "slow": "slow"}
_TIER = pytest.StashKey[Tier]()


def tier_of(item: pytest.Item) -> Tier:
    """Return the tier of a collected test."""
    return item.stash[_TIER]


def _choose_tier(item: pytest.Item) -> Tier:
    names = [marker.name for marker in item.iter_markers()]
    # The closest marker comes first, so a test can override its file.
    unmarked: Tier = "extended" if "e2e" in names else "default"
    tier = next((_MARKERS[name] for name in names if name in _MARKERS), unmarked)
    return "extended" if tier == "default" and "needs" in names else tier


def _selected_tiers(config: pytest.Config) -> set[Tier]:
    """Return the tiers from which paths, `-m` and `-k` select tests."""
    if "slow" in config.option.markexpr:
        return {"default", "extended", "slow"}
    if any(
        config.getoption(name, None) for name in ("file_or_dir", "markexpr", "keyword", "cases")
    ):
        return {"default", "extended"}
    return {"default"}


def _level(path: Path, config: pytest.Config) -> str | None:
    parts = path.parts[len(config.rootpath.parts) :]
    return next((level for level in LEVELS if parts[:2] == ("tests", level)), None)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--shard",
        nargs=2,
        type=int,
        default=(1, 1),
        metavar=("K", "N"),
        help="run only the Kth of N parts of the selected test files",
    )


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare every worker from importing the files that have no test in the selected tier."""
    if not collection_path.match("test_*.py"):
        return None
    level = _level(collection_path, config)
    if level == "e2e" and _selected_tiers(config) == {"default"}:
        markers = [b"mark.smoke"]
    elif level == "unit" and config.option.markexpr == "extended":
        markers = [b"mark.extended", b"mark.needs"]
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


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    tiers = _selected_tiers(config)
    selected = [item for item in items if tier_of(item) in tiers]
    # Files are never split, because the tests of a file can build on each other.
    shard, shards = config.getoption("shard")
    files = set(sorted({item.path for item in selected})[shard - 1 :: shards])
    selected = [item for item in selected if item.path in files]
    config.hook.pytest_deselected(items=list(set(items).difference(selected)))
    items[:] = selected
