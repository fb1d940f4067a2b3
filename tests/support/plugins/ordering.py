"""A pytest plugin that starts the longest files first, and runs those with time limits alone.

pytest-xdist hands out whole files in the order of collection. Files are never split, because the
tests of a file can build on each other.
"""

import fcntl
import json
import tempfile
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path
from typing import IO, Any

import pytest

from tests.support.plugins.tiers import keep_only, tier_of

DURATIONS = "tests/durations.json"
"""The measured seconds of each file, by tier. `--resume --store-durations` updates it."""

_LOCK = pytest.StashKey[IO[bytes]]()
_ALONE = pytest.StashKey[set[Path]]()


def file_of(nodeid: str) -> str:
    """Return the path of a test's file, relative to the project root."""
    return nodeid.partition("::")[0]


def read_durations(root: Path) -> dict[str, dict[str, int]]:
    """Return the measured seconds by tier and file."""
    path = root / DURATIONS
    return json.loads(path.read_text()) if path.exists() else {}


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
    config.stash[_ALONE] = set()
    config.stash[_LOCK] = _open_lock(config)
    config.add_cleanup(config.stash[_LOCK].close)


def _open_lock(config: pytest.Config) -> IO[bytes]:
    """Open the file that all workers of this run lock."""
    if hasattr(config, "workerinput"):
        return open(config.workerinput["alone_lock"], "rb")
    return tempfile.NamedTemporaryFile()


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    node.workerinput["alone_lock"] = node.config.stash[_LOCK].name


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.get_closest_marker("alone"):
        item.config.stash[_ALONE].add(item.path)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    durations = read_durations(config.rootpath)
    alone = config.stash[_ALONE]
    files: dict[Path, list[pytest.Item]] = defaultdict(list)
    for item in items:
        files[item.path].append(item)

    def seconds(path: Path) -> int:
        parts = {(tier_of(item), file_of(item.nodeid)) for item in files[path]}
        return sum(durations.get(tier, {}).get(file, 0) for tier, file in parts)

    # The files that run alone come last, so that they don't block the other workers.
    order = sorted(files, key=lambda path: (path in alone, -seconds(path)))
    shard, shards = config.getoption("shard")
    keep_only(config, items, [item for path in order[shard - 1 :: shards] for item in files[path]])


# This wraps pytest-timeout's hook, so that waiting for the lock does not count as the test's time.
@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(
    item: pytest.Item, nextitem: pytest.Item | None
) -> Generator[None, object, object]:
    lock = item.config.stash[_LOCK]
    runs_alone = item.path in item.config.stash[_ALONE]
    fcntl.flock(lock, fcntl.LOCK_EX if runs_alone else fcntl.LOCK_SH)
    try:
        return (yield)
    finally:
        # A file's fixtures keep their servers running between its tests.
        if nextitem is None or nextitem.path != item.path:
            fcntl.flock(lock, fcntl.LOCK_UN)
