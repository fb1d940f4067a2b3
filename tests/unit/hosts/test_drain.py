"""How long a stopping or replaced host waits for each request."""

import asyncio
import math
import time

import pytest

from smartgw_hosts.sidecar import drain as drain_module
from smartgw_hosts.sidecar.drain import LONG_DRAIN_SECONDS, Drain, Ending, describe, ending_of

EVENTS = b"Content-Type: text/event-stream; charset=utf-8"


@pytest.mark.parametrize(
    ("method", "header", "ending"),
    [
        (b"GET", b"Content-Length: 9000000", Ending.CERTAIN),
        (b"GET", b"Transfer-Encoding: chunked", Ending.UNKNOWN),
        (b"GET", b"Content-Type: application/x-ndjson", Ending.UNKNOWN),
        (b"GET", b"X-Content-Type: text/event-stream", Ending.UNKNOWN),
        (b"GET", EVENTS, Ending.NEVER),
        (b"GET", b"content-type:multipart/x-mixed-replace", Ending.NEVER),
        (b"POST", EVENTS, Ending.UNKNOWN),
        (b"POST", b"content-type:application/grpc+proto", Ending.UNKNOWN),
    ],
)
def test_only_a_stream_that_its_client_can_reopen_is_a_subscription(method, header, ending):
    assert ending_of(method, [b"Server: app", header]) is ending


@pytest.mark.parametrize(
    ("is_replaced", "has_substitute", "seconds"),
    [
        (False, False, (7, 7, 7)),
        (False, True, (LONG_DRAIN_SECONDS, LONG_DRAIN_SECONDS, 7)),
        (True, False, (math.inf, LONG_DRAIN_SECONDS, 7)),
    ],
)
def test_answers_get_longer_only_while_another_serves(is_replaced, has_substitute, seconds):
    drain = Drain(7)
    drain.is_replaced, drain.has_substitute = is_replaced, has_substitute
    assert tuple(map(drain.seconds_for, (Ending.CERTAIN, Ending.UNKNOWN, Ending.NEVER))) == seconds


async def test_answers_are_cut_once_a_gateway_says_that_the_substitute_is_gone(monkeypatch):
    monkeypatch.setattr(drain_module, "_FIRST_QUESTION_SECONDS", 0)
    monkeypatch.setattr(drain_module, "_QUESTION_SECONDS", 0)
    answers = asyncio.Queue()
    changed = asyncio.Event()

    class Request:
        def __init__(self, ending):
            self.ending = lambda: ending

        def cut(self):
            requests.remove(self)

    async def pass_time():
        for _ in range(20):
            changed.set()
            await asyncio.sleep(0)

    answer, subscription = Request(Ending.UNKNOWN), Request(Ending.NEVER)
    requests = [answer, subscription]
    drain = Drain(0, answers.get)
    drain.has_substitute = True
    running = asyncio.create_task(
        drain.run(lambda: requests, lambda: bool(requests), changed, time.monotonic())
    )
    answers.put_nowait(None)  # no gateway can be reached for a moment
    await pass_time()
    assert requests == [answer]
    answers.put_nowait(False)
    await running
    assert list(drain.cut) == [subscription, answer]
    assert describe(drain.cut.values()) == "1 unfinished answer and 1 WebSocket or event stream"
