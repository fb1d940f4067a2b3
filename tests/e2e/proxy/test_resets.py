"""Connection resets do not affect other clients. The `resets` drill is a longer version."""

from __future__ import annotations

from pathlib import Path

from tests.e2e.drills import resets


def _has_enough_samples(drill: resets.Drill) -> bool:
    return bool(drill.lost) or (drill.resets.total() > 300 and drill.answers > 100)


def test_resets_do_not_affect_other_clients(tmp_path: Path) -> None:
    """3.6, 6.1: whenever and on whichever gateway clients reset, other clients get their responses,
    each request is attributed to the right address, and rate limit counts stay exact.
    """
    drill = resets.run(tmp_path, _has_enough_samples)
    assert not drill.lost
    assert not drill.misattributed
    assert not drill.inexact
