"""Runs step-by-step rollout cases."""

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from smartgw.features.rollouts.data.traffic import VariantCount, has_new_rules
from smartgw.features.rollouts.machine import (
    ActionRejected,
    RolloutMachine,
    initial_progress,
)
from smartgw.features.rollouts.records import WaveStatus
from smartgw.features.rollouts.strategy import Strategy
from tests.support.cases.files import Outcome, lines

ROLLOUT_ACTIONS = ("start", "approve", "promote", "retry", "abort")

ANSWERS = {"ack": WaveStatus.ACKED, "nack": WaveStatus.REFUSED, "silent": WaveStatus.SILENT}


def apply_event(machine: RolloutMachine, step: Mapping[str, Any], author: str) -> str | None:
    """Send a timed event to the state machine. Return the rejection reason, if any."""
    event = step["event"]
    if event in ROLLOUT_ACTIONS:
        try:
            machine.perform(event, step.get("by", "operator"), author)
        except ActionRejected as refused:
            return refused.reason
    elif event in ANSWERS:
        machine.record_answers({step["gateway"]: ANSWERS[event]}, {})
    elif event == "traffic":
        machine.compare(VariantCount(*step["new"]), VariantCount(*step["old"]))
    elif event != "time":
        {"join": machine.join, "leave": machine.leave}[event](step["gateway"])
    machine.expire()
    # These cases are about time, so every wave has had enough traffic.
    machine.promote_if_due(requests=10**9)
    return None


def rollouts(file: Path) -> Iterator[Outcome]:
    """The state after each event, and which gateways have the new rules."""
    for case in lines(file):
        strategy = Strategy(**{name: case[name] for name in Strategy.model_fields if name in case})
        progress = initial_progress(
            case["rollout"], strategy, case["gateways"], case["generation"], 0
        )
        for number, step in enumerate(case["steps"], 1):
            machine = RolloutMachine(strategy, progress, progress.generation, step["at"])
            rejection = apply_event(machine, step, case.get("author", "author"))
            # Round-trip through the stored form, as if a different gateway led each step.
            progress = progress.model_validate_json(machine.progress.model_dump_json())
            actual = {
                "state": progress.state.value,
                "wave": progress.wave,
                "generation": progress.generation,
                "new": {
                    name: share for name in progress.members if (share := progress.share(name))
                },
                "answer": rejection,
            }
            expected = {"answer": None, **step["then"]}
            yield f"{case['name']}, step {number}", expected, actual


def callers(file: Path) -> Iterator[Outcome]:
    """Which callers get the new rules."""
    for case in lines(file):
        actual = has_new_rules(case["rollout"], case["caller"], case["callers"])
        yield json.dumps(case), case["new"], actual
