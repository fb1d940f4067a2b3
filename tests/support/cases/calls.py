"""Runs budget, call, usage and operation cases."""

import contextlib
import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from smartgw.features.apps.access_config import read_access_config
from smartgw.features.models.data.body_reader import BadCall
from smartgw.features.models.data.held_body import HeldBody
from smartgw.features.models.data.operations import FORMATS, CallFormat, EventStyle, find_operation
from smartgw.features.models.data.plan import plan
from smartgw.features.models.data.usage import UsageReader, is_event_stream, settle
from smartgw.proxy.limits.budgets import Budget, Charged, MemoryBudgets, Refused, outcome
from smartgw.proxy.limits.meter import to_redis_check
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import WindowTable
from smartgw.routing.access_config import UnitBudgets
from tests.support.cases.files import Outcome, lines
from tests.support.limits.lua_limiter import Script
from tests.support.processes.servers import Valkey

_INPUTS = ("at", "take", "settle", "cost", "budgets")


def operations(file: Path) -> Iterator[Outcome]:
    """Which operations an app supports, and their cost."""
    for case in lines(file):
        llm = {"llm": {"paths": case["paths"]}} if case["protocol"] == "llm" else {}
        access = read_access_config({"protocol": case["protocol"], "callers": ["keys"], **llm})
        assert access is not None
        found = find_operation(access, case["method"].encode(), case["target"].encode())
        units = "tokens" if isinstance(found, CallFormat) else found
        actual = {"status": 404 if found is None else 200, "cost": units}
        yield case_name(case), case["want"], actual


def calls(file: Path) -> Iterator[Outcome]:
    """The units a call reserves, and the request sent to the host."""
    for case in lines(file):
        body, expected = case["body"].encode(), case["want"]
        found = [evaluate_call(case, body, step) for step in (len(body), 7, 1)]
        yield case_name(case), expected, first_mismatch(expected, found)


def evaluate_call(case: Mapping[str, Any], data: bytes, step: int) -> dict[str, Any]:
    """Feed a call's body to the gateway in chunks and return the result."""
    access = read_access_config({"protocol": "llm", "llm": case["llm"]})
    assert access is not None
    assert access.llm is not None
    call = FORMATS[f"/v1/{case['operation']}".encode()]
    body = HeldBody(layout=call.layout)
    max_units = UnitBudgets(**case["budget"]).smallest
    try:
        for start in range(0, len(data), step):
            body.feed(data[start : start + step])
        body.finish()
        found = plan(call, body, access.llm, max_units)
    except BadCall as error:
        pointer = {"pointer": error.pointer} if "pointer" in case["want"] else {}
        return {"status": 400, "reason": "invalid_request_body", **pointer}
    if max_units is not None and found.reserved > max_units:
        return {"status": 400, "reason": "over_budget", "prompt": found.prompt}
    before, after = json.loads(data), json.loads(b"".join(body.with_fields(found.changes)))
    changed = {name: value for name, value in after.items() if before.get(name) != value}
    assert changed == found.changes
    actual = {"status": 200, "prompt": found.prompt, "reserve": found.reserved, "set": changed}
    if found.cap is not None:
        actual["cap"] = found.cap
    if "hide_usage" in case["want"] or found.hides_usage:
        actual["hide_usage"] = found.hides_usage
    return actual


def usage(file: Path) -> Iterator[Outcome]:
    """The cost of a response, whether read in chunks or byte by byte."""
    for case in lines(file):
        pieces = [piece.encode() for piece in case["answer"]["pieces"]]
        full_body = b"".join(pieces)
        chunkings = (pieces, [full_body], [full_body[at : at + 1] for at in range(len(full_body))])
        found = [evaluate_response(case, parts) for parts in chunkings]
        yield case_name(case), case["want"], first_mismatch(case["want"], found)


def evaluate_response(case: Mapping[str, Any], parts: list[bytes]) -> dict[str, Any]:
    """Return the cost of a response and the body that the client receives."""
    response, call = case["answer"], FORMATS[f"/v1/{case['operation']}".encode()]
    streamed = is_event_stream(response["type"].encode(), EventStyle.CHAT)
    reader = UsageReader(call, streamed=streamed, hides=response.get("hide", False))
    client = b"".join(map(reader.feed, parts))
    ended = response["end"] == "whole"
    if ended:
        client += reader.finish()
    access = read_access_config({"protocol": "llm", "llm": {"weights": case["weights"]}})
    assert access is not None
    assert access.llm is not None
    reserved = case["reserved"]
    settled = settle(reader, access.llm.weights, reserved, response["status"], complete=ended)
    actual: dict[str, Any] = {"cost": settled.units}
    if (tokens := settled.tokens) is not None:
        actual |= {"input": tokens.input, "cached": tokens.cached, "output": tokens.output}
    if client != b"".join(parts) and ended:
        actual["client"] = client.decode()
    return actual


class BudgetSteps:
    """Runs a case against in-memory budgets or real Valkey, using the case's clock."""

    def __init__(self, case: Mapping[str, Any], script: Script | None) -> None:
        self._memory = MemoryBudgets(WindowTable(Span.of(60), 1_000))
        self._script = script
        self._case = case
        self._limits = case["budgets"]

    def play(self) -> list[dict[str, Any]]:
        """Run all steps and return their results."""
        return [self._step(step) for step in self._case["steps"]]

    def _step(self, step: Mapping[str, Any]) -> dict[str, Any]:
        self._limits = {**self._limits, **step.get("budgets", {})}
        actual = {name: step[name] for name in step if name in _INPUTS}
        now, units = step["at"] * 1_000, step.get("take", 0)
        if (number := step.get("settle")) is not None:
            before = self._case["steps"][number]
            change = step["cost"] - before["take"]
            self._charge(change, now, taken=before["at"] * 1_000 + 1)
        wait, results = self._charge(units, now)
        charge = outcome(self._budgets(units), wait, results)
        if "take" in step:
            actual["fits"] = isinstance(charge, Charged)
        if isinstance(charge, Refused):
            never_allowed = charge.wait is None
            actual |= (
                {"never": True}
                if never_allowed
                else {"wait_ms": wait // 1_000, "retry_after": charge.wait}
            )
        actual["left"] = dict(
            zip(self._limits, (left.remaining for left in charge.left), strict=True)
        )
        actual["reset"] = dict(zip(self._limits, (left.reset for left in charge.left), strict=True))
        return actual

    def _budgets(self, units: int) -> list[Budget]:
        return [
            Budget((self._case["id"], name), limit, None, units, refills=name != "day")
            for name, limit in self._limits.items()
        ]

    def _charge(self, units: int, now: int, taken: int = 0) -> tuple[int, Sequence[int]]:
        """Charge units, or correct an earlier charge."""
        budgets = self._budgets(units)
        if self._script is not None:
            checks = [to_redis_check(budget, "", taken) for budget in budgets]
            ((_, wait, *results),) = self._script.execute(self._script.command(checks, now))
            return wait, results
        if taken:
            self._memory.settle(budgets, taken, now, now)
            return 0, ()
        charge = self._memory.charge_raw(budgets, now, now)
        assert charge is not None
        return charge


def buckets(file: Path) -> Iterator[Outcome]:
    """Budgets in memory and in real Valkey, using each case's clock."""
    with Valkey() as server, contextlib.closing(Script(server)) as script:
        for case in lines(file):
            found = [BudgetSteps(case, backend).play() for backend in (None, script)]
            yield case_name(case), case["steps"], first_mismatch(case["steps"], found)


def case_name(case: Mapping[str, Any]) -> str:
    """Return the name of a case for failure reports."""
    return f"{case['id']} {case['why']}"


def first_mismatch(expected: object, found: Sequence[object]) -> object:
    """Return the first incorrect result, or the expected result if all are correct."""
    return next((actual for actual in found if actual != expected), expected)
