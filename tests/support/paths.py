"""Locations in the repository that tests read."""

from pathlib import Path

REPO = Path(__file__).parents[2]
DATA_DIR = REPO / "tests" / "data"
