"""Runs the limiter's Lua script in a real Valkey and compares it with the in-memory limiter."""

from __future__ import annotations

import random
import socket
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import hiredis

from smartgw.base.clock import SECOND
from smartgw.proxy.limits.budgets import (
    Budget,
    Charged,
    MemoryBudgets,
    Refused,
    Unavailable,
    outcome,
)
from smartgw.proxy.limits.redis_connection import pack
from smartgw.proxy.limits.shared_counters import SCRIPT, Check, words
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import Table
from tests.support.servers import Valkey

CLOCK = "local clock = redis.call('TIME')\nlocal now = clock[1] * 1000000 + clock[2]"
FAKE_CLOCK = SCRIPT.replace(CLOCK, "local now = tonumber(ARGV[#ARGV])")
MINUTE = Span.of(60)
START = 1_700_000_000_123_457
BUCKET = 61.0
"""A sentinel in the list of window lengths that selects a token bucket."""


def nobody(context: object, wait: int, results: Sequence[int]) -> None:
    """A callback that is never called."""


class Script:
    """Runs the Lua script in Valkey over a blocking socket."""

    def __init__(self, server: Valkey) -> None:
        self._socket = socket.create_connection(("127.0.0.1", server.port))
        self._reader = hiredis.Reader()
        self.digest = str(self.ask(pack(["SCRIPT", "LOAD", FAKE_CLOCK]))[0].decode())

    def ask(self, *commands: bytes) -> list[Any]:
        """Send commands in a single write and return their replies."""
        self._socket.sendall(b"".join(commands))
        answers: list[Any] = []
        while len(answers) < len(commands):
            while (answer := self._reader.gets()) is False:
                self._reader.feed(self._socket.recv(1 << 16))
            answers.append(answer)
        return answers

    def command(self, checks: Sequence[Check], now: int) -> bytes:
        batch = words([(checks, nobody, None, 0.0, "")])
        return pack(["EVALSHA", self.digest, *batch[2:], now])

    def close(self) -> None:
        self._socket.close()


Expected = tuple[list[Budget], Charged | Refused | Unavailable]


class History:
    """A random sequence of charges and refunds against several budgets, in time order."""

    def __init__(self, number: int) -> None:
        self.dice = dice = random.Random(number)
        self.prefix = f"h{number}"
        self.limits = dice.choice([5, 40, 600])
        self.now = START + dice.randrange(10**9)
        self.memory = MemoryBudgets(Table(MINUTE, 1_000))
        self.charged: list[tuple[list[Budget], int]] = []

    def step(self) -> tuple[list[Check], int, Expected | None]:
        """Return the next checks, their time, and the expected result."""
        dice = self.dice
        self.now += dice.choice(
            [0, 1, dice.randrange(1_000), dice.randrange(300_000), dice.randrange(70 * SECOND)]
            + [10 * SECOND, 60 * SECOND, 250_000] * (dice.random() < 0.3)
        )
        if self.charged and dice.random() < 0.1:
            budgets, at = self.charged.pop(dice.randrange(len(self.charged)))
            self.refund(budgets, at)
            # A refund is verified by the next charge to the same keys.
            checks = [(" ".join(b.key), b.limit, b.span, -b.units, at) for b in budgets]
            return checks, self.now, None
        kinds = dice.sample([60.0, 10.0, None, BUCKET], dice.choice([1, 1, 2, 3, 4]))
        budgets = [
            Budget(
                (self.prefix, str(dice.randrange(2)), str(window)),
                self.limits if dice.random() < 0.9 else self.limits // 2,
                window,
                dice.choice([0, 1, 1, 2, dice.randrange(1, self.limits + 3)]),
                refills=window == BUCKET,
            )
            for window in kinds
        ]
        answer = self.memory.charge(budgets, self.now, self.now)
        if isinstance(answer, Charged):
            self.charged = [*self.charged[-5:], (budgets, self.now)]
        checks = [(" ".join(b.key), b.limit, b.span, b.units, 0) for b in budgets]
        return checks, self.now, (budgets, answer)

    def refund(self, budgets: list[Budget], at: int) -> None:
        """Refund an earlier charge the way the script does."""
        for budget in budgets:
            if budget.refills or budget.window is None:
                self.memory.settle([replace(budget, units=-budget.units)], at, self.now, self.now)
            else:
                window, span = self.memory._window(budget, self.now)
                window.refund(at, budget.units, span)


def compare(script: Script, histories: range) -> int:
    """Run histories through both limiters and return the number of rejected charges."""
    refused = 0
    for number in histories:
        history = History(number)
        steps = [history.step() for _ in range(30)]
        answers = script.ask(*(script.command(checks, now) for checks, now, _ in steps))
        for (_, now, expected), (told, wait, *results) in zip(steps, answers, strict=True):
            assert told == now
            if expected is None:
                continue
            budgets, answer = expected
            assert outcome(budgets, wait, results) == answer, number
            refused += isinstance(answer, Refused)
        script.ask(pack(["FLUSHALL"]))
    return refused
