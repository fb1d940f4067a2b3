"""JSON that is encoded in slices."""

import asyncio
import json

import pytest

from smartgw.base import slices

ROWS = [{"name": f'é"{number}', "tags": [number, None]} for number in range(1_001)]


@pytest.mark.parametrize(
    "document",
    [None, ROWS, {}, {"rows": []}, {"first": 1, 'ro"ws': ROWS, "more": ROWS[:200], "next": None}],
)
async def test_the_text_is_that_of_the_library(document):
    expected = json.dumps(document, separators=(",", ":"), ensure_ascii=False)
    assert await slices.to_json(document) == expected


async def test_other_work_runs_while_a_long_list_is_encoded(monkeypatch):
    monkeypatch.setattr(slices, "_SLICE_SECONDS", 0.0)
    other = asyncio.create_task(asyncio.sleep(0))
    await slices.to_json({"rows": ROWS})
    assert other.done()
