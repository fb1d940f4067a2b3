"""Decides what a call of a model reserves, and what the host is asked for (14.12 to 14.15)."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from smartgw.callers.terms import CAPS, LlmTerms, TokenWeights
from smartgw.calls.body_reader import BadCall
from smartgw.calls.held_body import MISSING, HeldBody
from smartgw.calls.operations import CallFormat

ANSWERS: Final = range(1, 129)
"""Answers that a call may ask for."""
_COMPLETION: Final = 16
"""Tokens of output that hosts give to `completions` without a cap."""
_THOUSANDTHS: Final = 1_000


@dataclass(frozen=True, slots=True)
class CallPlan:
    """What a call reserves, and how it is changed for the host.

    Attributes:
        prompt: tokens of the prompt at most.
        cap: tokens of each answer at most, None if the format has no output.
        reserved: units.
        changes: members that the host gets instead of the client's.
        asks_cap: the cap is the gateway's.
        hides_usage: the client has not asked for the usage that the host is asked for.
    """

    prompt: int
    cap: int | None
    reserved: int
    changes: Mapping[str, object] = field(default_factory=dict)
    asks_cap: bool = False
    hides_usage: bool = False


def cost(weights: TokenWeights, prompt: int, cached: int, output: int) -> int:
    """Return the units that tokens cost. `cached` is a part of `prompt`."""
    thousandths = (
        (prompt - cached) * weights.input + cached * weights.cached + output * weights.output
    )
    return max(1, -(-thousandths // _THOUSANDTHS))


def plan(call: CallFormat, body: HeldBody, terms: LlmTerms, most: int | None) -> CallPlan:
    """Return the plan of a call. `most`: the units that any call may reserve, or None.

    Raises BadCall. A call with a cap of its own may need more than `most`.
    """
    changes: dict[str, object] = {}
    prompt, weights = body.prompt(terms), terms.weights
    if terms.model is not None and body.value("model") != terms.model:
        changes["model"] = terms.model
    hides = _asks_usage(call, body, changes)
    if not call.caps:
        return CallPlan(prompt, None, cost(weights, prompt, 0, 0), changes)
    caps = [cap for name in call.caps if (cap := _whole(body, name, CAPS)) is not None]
    answers = max(_whole(body, name, ANSWERS) or 1 for name in ("n", "best_of"))
    if caps:
        cap = max(caps)
    else:
        cap = _COMPLETION if call.name == "completions" else terms.output
        price = answers * weights.output
        if most is not None and price:
            # So that the first call fits.
            cap = min(cap, max(1, (most * _THOUSANDTHS - prompt * weights.input) // price))
        changes[call.cap or terms.cap] = cap
    reserved = cost(weights, prompt, 0, cap * answers)
    return CallPlan(prompt, cap, reserved, changes, not caps, hides)


def _asks_usage(call: CallFormat, body: HeldBody, changes: dict[str, object]) -> bool:
    """Have a stream tell its usage. Return whether the client has not asked for that."""
    streams, options = body.value("stream"), body.value("stream_options")
    if streams is not MISSING and streams is not None and type(streams) is not bool:
        raise BadCall("stream must be true or false", "/stream")
    if options is MISSING or options is None:
        options = {}
    if not isinstance(options, dict):
        raise BadCall("stream_options must be an object", "/stream_options")
    if not call.asks_usage or streams is not True or options.get("include_usage") is True:
        return False
    changes["stream_options"] = {**options, "include_usage": True}
    return True


def _whole(body: HeldBody, name: str, allowed: range) -> int | None:
    """Return the value of a member, None without one."""
    value = body.value(name)
    if value is MISSING or value is None:
        return None
    if type(value) is not int or value not in allowed:
        text = f"{name} must be a whole number from {allowed[0]} to {allowed[-1]:,}"
        raise BadCall(text, f"/{name}")
    return value
