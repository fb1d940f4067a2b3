"""Which moves a gateway reports to one that has no NATS quorum."""

from smartgw.routing.clusters.recent_moves import (
    MAX_MISSED_MOVES,
    MAX_RECENT_MOVES,
    MissedMoves,
    MoveStep,
    RecentMoves,
    app_digest,
)


def test_only_the_latest_step_after_the_generation_is_reported() -> None:
    recent = RecentMoves().with_steps([MoveStep(5, "blog", 2), MoveStep(6, "shop", 1)])
    recent = recent.with_steps([MoveStep(7, "shop", 2)])
    missed = recent.since(5)
    assert (missed.epoch_of("shop"), missed.epoch_of("blog"), missed.generation) == (2, 0, 7)
    assert recent.since(7).is_empty


def test_a_dropped_step_makes_the_answer_incomplete_for_those_who_lack_it() -> None:
    steps = (MoveStep(number, f"app-{number}", 2) for number in range(1, MAX_RECENT_MOVES + 4))
    recent = RecentMoves().with_steps(steps).with_steps([])
    assert len(recent.steps) == MAX_RECENT_MOVES
    assert [recent.since(generation).is_incomplete for generation in (2, 3)] == [True, False]


def test_an_outdated_answer_does_not_replace_a_newer_one() -> None:
    newer = MissedMoves({app_digest("shop"): 4}, generation=9)
    assert newer.merged_with(MissedMoves({app_digest("shop"): 2}, generation=7)) == newer


def test_too_many_missed_moves_put_every_owner_in_doubt() -> None:
    full = MissedMoves({number.to_bytes(8): 2 for number in range(MAX_MISSED_MOVES)})
    merged = full.merged_with(MissedMoves({app_digest("shop"): 2}))
    assert merged == MissedMoves(is_incomplete=True)
