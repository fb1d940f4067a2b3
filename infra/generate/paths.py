"""The root of the repository, in which the generators read and write."""

from pathlib import Path

REPO = Path(__file__).parents[2]
