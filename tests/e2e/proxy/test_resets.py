"""Clients that reset their connections, beside others; for longer it is the drill `resets`."""

from __future__ import annotations

from pathlib import Path

from tests.e2e.drills import resets


def _enough(drill: resets.Drill) -> bool:
    return bool(drill.lost) or (drill.resets.total() > 300 and drill.answers > 100)


def test_resets_cost_nobody_else_an_answer(tmp_path: Path) -> None:
    """3.6, 6.1: at whatever moment clients reset, and whichever gateway they asked, the others get
    their answers, each request is known by its sender's address, and every window is exact.
    """
    drill = resets.run(tmp_path, _enough)
    assert not drill.lost
    assert not drill.misnamed
    assert not drill.inexact
