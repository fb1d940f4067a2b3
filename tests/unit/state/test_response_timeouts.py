"""A gateway that is short of CPU time does not blame NATS."""

import asyncio
import time
from unittest.mock import Mock

import pytest

from smartgw.state.keyvalue import NatsRequester, ResponseOverdue
from smartgw.state.problems import step_to_unblock

TIMEOUT = 0.02


async def stall(iterations: int) -> None:
    for _ in range(iterations):
        time.sleep(TIMEOUT)  # noqa: ASYNC251 - stands for work on a slow CPU
        await asyncio.sleep(0)


async def test_a_response_that_waited_for_the_event_loop_is_not_lost() -> None:
    nats = Mock()
    request = asyncio.create_task(NatsRequester(nats, "inbox").request("subject", timeout=TIMEOUT))
    await stall(6)
    response = Mock(subject=nats.publish.call_args.kwargs["reply"], headers=b"")
    deliver = nats.subscribe_raw.call_args.args[1]
    deliver(response)
    assert await request is response


async def test_a_timeout_under_load_names_the_gateway() -> None:
    load = asyncio.create_task(stall(1_000))
    with pytest.raises(ResponseOverdue, match="this gateway is short of CPU time") as raised:
        await NatsRequester(Mock(), "inbox").request("subject", timeout=TIMEOUT)
    load.cancel()
    step = step_to_unblock(f"NATS does not accept writes ({raised.value})")
    assert ("CPU" in step, "NATS" in step) == (True, False)
    assert "disk space" in step_to_unblock("no response within 2 s")
