"""Runs the full corpora of raw requests and responses, as `./run cases http` does."""

from __future__ import annotations

from pathlib import Path

from tests.support.cases import corpus
from tests.support.paths import DATA_DIR

DATA = DATA_DIR


def failures(folder: Path, count: int) -> dict[str, list[str]]:
    results = corpus.run(folder)
    assert len(results) == count
    return {result.file: result.fail for result in results if result.fail}


def test_raw_requests() -> None:
    """12.5: ambiguously framed requests are rejected, and all others are forwarded once and intact
    (197 raw requests).
    """
    assert failures(DATA / "http1", 197) == {}


def test_raw_responses() -> None:
    """12.5: a malicious upstream affects neither its own client nor the next (26 raw responses)."""
    assert failures(DATA / "responses", 26) == {}
