"""A pytest plugin that starts the longest files first, and those with time limits last."""

import json
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.support.plugins.tiers import keep_only, tier_of

DURATIONS = "tests/durations.json"
"""The measured seconds of each file, by tier. `--resume --store-durations` updates it."""


def file_of(nodeid: str) -> str:
    """Return the path of a test's file, relative to the project root."""
    return nodeid.partition("::")[0]


def read_durations(root: Path) -> dict[str, dict[str, int]]:
    """Return the measured seconds by tier and file."""
    path = root / DURATIONS
    return json.loads(path.read_text()) if path.exists() else {}


def runs_alone(file: Iterable[pytest.Item]) -> bool:
    """Return whether no other test may run at the same time as these tests of a file."""
    return any(item.get_closest_marker("alone") for item in file)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--shard",
        nargs=2,
        type=int,
        default=(1, 1),
        metavar=("K", "N"),
        help="run only the Kth of N parts of the selected test files",
    )


def pytest_configure(config: pytest.Config) -> None:
    shard, shards = config.getoption("shard")
    if not 1 <= shard <= shards:
        raise pytest.UsageError("--shard K N needs a K between 1 and N")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    durations = read_durations(config.rootpath)
    files: dict[Path, list[pytest.Item]] = defaultdict(list)
    for item in items:
        files[item.path].append(item)

    def seconds(path: Path) -> int:
        parts = {(tier_of(item), file_of(item.nodeid)) for item in files[path]}
        return sum(durations.get(tier, {}).get(file, 0) for tier, file in parts)

    order = sorted(files, key=lambda path: (runs_alone(files[path]), -seconds(path)))
    shard, shards = config.getoption("shard")
    keep_only(config, items, [item for path in order[shard - 1 :: shards] for item in files[path]])
