"""Which item a full allowance gives up."""

from smartgw.base.allowance import Allowance


def full(*holders: str, stalled: tuple[int, ...] = ()) -> Allowance[int]:
    allowance = Allowance[int](len(holders), lambda item: item in stalled)
    for item, holder in enumerate(holders):
        assert allowance.add(item, holder) is None
    return allowance


def test_the_holder_with_most_stalled_items_loses_its_oldest_stalled_one() -> None:
    assert full("a", "a", "a", "b", "b", "b", stalled=(0, 4, 5)).add(9, "c") == 4


def test_work_in_progress_is_kept() -> None:
    allowance = full("a", "a", "b", "c")
    assert allowance.add(9, "d") == 9
    assert allowance.usage("d") == 0


def test_one_holder_cannot_lock_others_out() -> None:
    allowance = full("a", "a", "a", "a")
    assert allowance.add(8, "a") == 8
    assert allowance.add(9, "b") == 3
