"""Fixtures for tests that set up machines."""

from pathlib import Path

import pytest


@pytest.fixture
def tmp_path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory whose path is short enough for the Unix sockets of a machine."""
    return tmp_path_factory.mktemp("m")
