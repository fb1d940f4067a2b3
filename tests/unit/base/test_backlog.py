"""Tests how a backlog shares the event loop."""

import asyncio

from smartgw.base.backlog import Backlog, next_pause


def test_only_an_idle_event_loop_gets_short_pauses():
    short = next_pause(planned=0.016, actual=0.017, cpu=0.000_3)
    after_a_request = next_pause(planned=short, actual=short, cpu=0.000_3)
    after_throttling = next_pause(planned=short, actual=0.09, cpu=0.0)
    assert next_pause(planned=short, actual=short, cpu=0.000_05) == short
    assert after_a_request == after_throttling >= 10 * short


async def test_each_queued_call_is_made_once():
    done, calls = asyncio.Event(), []
    backlog = Backlog(done.set, delay=0.0)
    keys = [str(number) for number in range(50_000)]
    backlog.add(calls.append, keys)
    backlog.add(calls.append, keys[:10])
    await done.wait()
    assert sorted(calls) == sorted(keys)
