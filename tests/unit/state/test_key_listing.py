"""A listing of keys is complete, although the bucket changes between its pages."""

from typing import Any
from unittest.mock import Mock

import pytest

from smartgw.state import jetstream
from smartgw.state.keyvalue import KeyValue

PAGE_SIZE = 10


class ChangingBucket(KeyValue):
    """Pages through sorted keys as NATS does, and has the keys `later` after the first page."""

    def __init__(self, first: range, later: range) -> None:
        super().__init__(Mock(), "usage")
        self._numbers = first
        self._later = later

    async def describe(self, **options: Any) -> dict[str, Any]:
        numbers, self._numbers = self._numbers, self._later
        page = numbers[options["offset"] :][:PAGE_SIZE]
        subjects = {jetstream.subject(self.name, str(number)): 1 for number in page}
        return {"total": len(numbers), "state": {"subjects": subjects}}


@pytest.mark.parametrize("count", [0, 1, PAGE_SIZE, PAGE_SIZE + 1, 35])
@pytest.mark.parametrize("shift", [-25, -1, 0, 1, 3, 12, 40])
async def test_each_lasting_key_is_listed_once(count: int, shift: int) -> None:
    """The first `shift` keys expire. If it is negative, keys are added before them."""
    first, later = range(count), range(shift, count)
    keys = await ChangingBucket(first, later).keys()
    assert keys is not None
    assert len(keys) == len(set(keys))
    assert set(first) & set(later) <= set(map(int, keys))
