"""The checker for app moves accepts a correct history and finds each planted error."""

from dataclasses import replace

import pytest

from tests.support.clusters.move_history import (
    AppliedWrite,
    History,
    Move,
    Outage,
    Request,
    Span,
    violations,
)


def applied(number: int, cluster: str, began: float, ended: float) -> AppliedWrite:
    return AppliedWrite(number, cluster, f"{cluster}-host", Span(began, ended))


@pytest.fixture
def history() -> History:
    """The app moves to west and back. Gateway b is down from 14 to 16."""
    log = [
        applied(1, "east", 1, 2),
        applied(2, "east", 9, 12),  # in flight when the move begins
        applied(3, "west", 18, 18.1),  # before the command reports success
        applied(4, "west", 25, 25.1),
        applied(5, "east", 45, 45.1),
    ]
    return History(
        first_owner="east",
        applied=[*log, applied(6, "west", 26, 27)],
        writes=[
            *(Request(write.number, "a", write.span, 200) for write in log),
            Request(6, "a", Span(26, 27), 502),  # applied, but its response was lost
            Request(7, "a", Span(13, 13.1), 503, unsent=True),
            Request(8, "b", Span(15, 15.1), 0),
        ],
        reads=[Request(9, "a", Span(15, 15.1), 200), Request(10, "b", Span(13.9, 14.1), 0)],
        moves=[Move("west", Span(10, 20)), Move("east", Span(30, 40))],
        holds=[Span(33, 35)],
        outages=[Outage("b", Span(14, 16))],
    )


def kinds(history: History) -> list[str]:
    return [violation.kind for violation in violations(history)]


def test_correct_history_passes(history: History) -> None:
    assert violations(history) == []


@pytest.mark.parametrize(
    ("planted", "kind"),
    [
        pytest.param(applied(1, "east", 3, 4), "applied twice", id="retried in the same cluster"),
        pytest.param(applied(2, "west", 21, 22), "applied twice", id="retried at the new owner"),
        pytest.param(applied(7, "east", 13, 13.1), "refused but applied", id="refused"),
        pytest.param(applied(8, "west", 34, 34.1), "applied during a hold", id="arrives in a hold"),
        pytest.param(applied(8, "west", 29, 34), "applied during a hold", id="ends in a hold"),
    ],
)
def test_planted_write_is_found(history: History, planted: AppliedWrite, kind: str) -> None:
    history.applied.append(planted)
    assert kinds(history) == [kind]


@pytest.mark.parametrize(
    "planted",
    [
        pytest.param(applied(8, "east", 9, 18.05), id="slow write outlasts the switch"),
        pytest.param(applied(8, "east", 19, 19.1), id="owners alternate without overlapping"),
        pytest.param(applied(8, "east", 22, 22.1), id="old owner after the move"),
        pytest.param(applied(8, "west", 5, 5.1), id="target before the move"),
        pytest.param(applied(8, "west", 11, 11.1), id="target while the old owner drains"),
        pytest.param(applied(8, "west", 41, 41.1), id="old owner while the new one is idle"),
    ],
)
def test_second_owner_is_found(history: History, planted: AppliedWrite) -> None:
    history.applied.append(planted)
    assert kinds(history) == ["applied outside the owner"]


def test_aborted_move_gives_the_target_no_right_to_write(history: History) -> None:
    del history.moves[1]
    assert kinds(history) == ["applied outside the owner"]


def test_lost_write_is_found(history: History) -> None:
    del history.applied[0]
    assert kinds(history) == ["acknowledged but missing"]


def test_outage_excuses_only_reads_at_that_gateway_and_time(history: History) -> None:
    excused = history.reads[1]
    history.reads += [replace(excused, gateway="a"), replace(excused, span=Span(17, 17.1))]
    assert kinds(history) == ["read failed"] * 2
