"""A pytest plugin that keeps parallel workers from filling the same caches at the same time.

Every worker collects every file, in the same order. On a fresh checkout, they would all rewrite and
compile each module at once, which costs more than the rest of the collection. Instead they take
turns, so that one compiles a module and the others read its bytecode.
"""

import fcntl
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest


@contextmanager
def _turn(path: Path) -> Iterator[None]:
    with path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    if not isinstance(collector, pytest.Module):
        return (yield)
    with _turn(collector.path):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems() -> Generator[None]:
    # Hypothesis parses every imported module here, and caches the constants that it finds.
    with _turn(Path(__file__)):
        return (yield)
