"""Runs the limiter's Lua script in a real Valkey and compares it with the in-memory limiter."""

import random
import socket
from collections.abc import Sequence
from typing import Any

import hiredis

from smartgw.base.clock import SECOND
from smartgw.proxy.limits.budgets import (
    Budget,
    BudgetsUnavailable,
    Charged,
    MemoryBudgets,
    Refused,
    outcome,
)
from smartgw.proxy.limits.redis_connection import pack
from smartgw.proxy.limits.shared_counters import SCRIPT, Check, build_command
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import WindowTable
from tests.support.processes.servers import Valkey

CLOCK = "local clock = redis.call('TIME')\nlocal now = clock[1] * 1000000 + clock[2]"
FAKE_CLOCK = SCRIPT.replace(CLOCK, "local now = tonumber(ARGV[#ARGV])")
MINUTE = Span.of(60)
START = 1_700_000_000_123_457
BUCKET = 61.0
"""A sentinel in the list of window lengths that selects a token bucket."""


def unused_callback(context: object, wait: int, results: Sequence[int]) -> None:
    """A callback that is never called."""


class Script:
    """Runs the Lua script in Valkey over a blocking socket."""

    def __init__(self, server: Valkey) -> None:
        self._socket = socket.create_connection(("127.0.0.1", server.port))
        self._reader = hiredis.Reader()
        self.digest = str(self.execute(pack(["SCRIPT", "LOAD", FAKE_CLOCK]))[0].decode())

    def execute(self, *commands: bytes) -> list[Any]:
        """Send commands in a single write and return their replies."""
        self._socket.sendall(b"".join(commands))
        replies: list[Any] = []
        while len(replies) < len(commands):
            while (reply := self._reader.gets()) is False:
                self._reader.feed(self._socket.recv(1 << 16))
            replies.append(reply)
        return replies

    def command(self, checks: Sequence[Check], now: int) -> bytes:
        batch = build_command([(checks, unused_callback, None, 0.0, "")])
        return pack(["EVALSHA", self.digest, *batch[2:], now])

    def close(self) -> None:
        self._socket.close()


Expected = tuple[list[Budget], Charged | Refused | BudgetsUnavailable]


class History:
    """A random sequence of charges and refunds against several budgets, in time order."""

    def __init__(self, number: int) -> None:
        self.rng = rng = random.Random(number)
        self.prefix = f"h{number}"
        self.limits = rng.choice([5, 40, 600])
        self.now = START + rng.randrange(10**9)
        self.memory = MemoryBudgets(WindowTable(MINUTE, 1_000))
        self.charged: list[tuple[list[Budget], int]] = []

    def step(self) -> tuple[list[Check], int, Expected | None]:
        """Return the next checks, their time, and the expected result."""
        rng = self.rng
        self.now += rng.choice(
            [0, 1, rng.randrange(1_000), rng.randrange(300_000), rng.randrange(70 * SECOND)]
            + [10 * SECOND, 60 * SECOND, 250_000] * (rng.random() < 0.3)
        )
        if self.charged and rng.random() < 0.1:
            budgets, at = self.charged.pop(rng.randrange(len(self.charged)))
            self.refund(budgets, at)
            # A refund is verified by the next charge to the same keys.
            checks = [(" ".join(b.key), b.limit, b.span, -b.units, at) for b in budgets]
            return checks, self.now, None
        kinds = rng.sample([60.0, 10.0, None, BUCKET], rng.choice([1, 1, 2, 3, 4]))
        budgets = [
            Budget(
                (self.prefix, str(rng.randrange(2)), str(window)),
                self.limits if rng.random() < 0.9 else self.limits // 2,
                window,
                rng.choice([0, 1, 1, 2, rng.randrange(1, self.limits + 3)]),
                refills=window == BUCKET,
            )
            for window in kinds
        ]
        reply = self.memory.charge(budgets, self.now, self.now)
        if isinstance(reply, Charged):
            self.charged = [*self.charged[-5:], (budgets, self.now)]
        checks = [(" ".join(b.key), b.limit, b.span, b.units, 0) for b in budgets]
        return checks, self.now, (budgets, reply)

    def refund(self, budgets: list[Budget], at: int) -> None:
        """Refund an earlier charge the way the script does."""
        for budget in budgets:
            if budget.refills or budget.window is None:
                self.memory.settle([budget.with_units(-budget.units)], at, self.now, self.now)
            else:
                window, span = self.memory._window(budget, self.now)
                window.refund(at, budget.units, span)


def compare(script: Script, histories: range) -> int:
    """Run histories through both limiters and return the number of rejected charges."""
    rejected = 0
    for number in histories:
        history = History(number)
        steps = [history.step() for _ in range(30)]
        replies = script.execute(*(script.command(checks, now) for checks, now, _ in steps))
        for (_, now, expected), (script_time, wait, *results) in zip(steps, replies, strict=True):
            assert script_time == now
            if expected is None:
                continue
            budgets, reply = expected
            assert outcome(budgets, wait, results) == reply, number
            rejected += isinstance(reply, Refused)
        script.execute(pack(["FLUSHALL"]))
    return rejected
