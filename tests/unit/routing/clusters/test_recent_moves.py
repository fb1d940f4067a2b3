"""Which moves a gateway reports to one that has no NATS quorum."""

from smartgw.routing.clusters.recent_moves import (
    MAX_MISSED_MOVES,
    MAX_RECENT_MOVES,
    MissedMoves,
    MoveStep,
    RecentMoves,
    app_digest,
)

SHOP = app_digest("shop")
BLOG = app_digest("blog")


def test_only_the_latest_step_after_the_generation_is_reported() -> None:
    recent = RecentMoves().with_steps([MoveStep(5, BLOG, 2), MoveStep(6, SHOP, 1)])
    recent = recent.with_steps([MoveStep(7, SHOP, 2)])
    missed = recent.since(5)
    assert (missed.epoch_of("shop"), missed.epoch_of("blog"), missed.generation) == (2, 0, 7)
    assert recent.since(7).is_empty


def test_a_dropped_step_makes_the_answer_incomplete_for_those_who_lack_it() -> None:
    steps = (MoveStep(number, number.to_bytes(8), 2) for number in range(1, MAX_RECENT_MOVES + 4))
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


def test_a_reported_move_is_passed_on_only_to_gateways_that_lack_it() -> None:
    applied = RecentMoves().with_steps([MoveStep(4, SHOP, 1), MoveStep(5, BLOG, 2)])
    recent = applied.merged_with(RecentMoves.reported_in(MissedMoves({SHOP: 2}, generation=9)))
    assert recent.since(3) == MissedMoves({SHOP: 2, BLOG: 2}, generation=9)
    passed_on = RecentMoves.reported_in(recent.since(5))
    assert passed_on.since(5) == MissedMoves({SHOP: 2}, generation=9)
    assert passed_on.since(9).is_empty


def test_a_reported_move_does_not_hide_a_later_one() -> None:
    applied = RecentMoves().with_steps([MoveStep(12, SHOP, 4)])
    recent = applied.merged_with(RecentMoves.reported_in(MissedMoves({SHOP: 2}, generation=9)))
    assert recent.since(0) == MissedMoves({SHOP: 4}, generation=12)


def test_an_incomplete_or_long_report_is_passed_on_as_incomplete() -> None:
    many = {number.to_bytes(8): 2 for number in range(MAX_RECENT_MOVES + 1)}
    for answer in (MissedMoves({SHOP: 2}, 9, is_incomplete=True), MissedMoves(many, 9)):
        recent = RecentMoves().merged_with(RecentMoves.reported_in(answer))
        assert recent.since(8).is_incomplete
        assert len(recent.since(8).epochs) <= MAX_RECENT_MOVES
        assert recent.since(9).is_empty
