"""Computes a model call's reservation and the changes to its request."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from smartgw.features.models.data.body_reader import TEMPLATE_TOKENS, BadCall
from smartgw.features.models.data.held_body import AS_LIST, MISSING, HeldBody
from smartgw.features.models.data.layouts import OPTION_GROUPS
from smartgw.features.models.data.ollama import without_management
from smartgw.features.models.data.operations import CallFormat, EventStyle
from smartgw.features.models.data.provider_fields import (
    ANSWER_COUNTS,
    OUTPUT_LIMITS,
    OUTPUT_MINIMUMS,
)
from smartgw.routing.access_config import OUTPUT_TOKEN_RANGE, THOUSANDTHS, LlmConfig, TokenWeights

ANSWERS: Final = range(1, 129)
"""The allowed number of completions per call."""
TYPICAL_OUTPUT: Final = 4_096
"""The output that is assumed for a call without a cap. It is also the smallest default cap."""
_REASONING_OUTPUT: Final = 32_768
"""The largest default cap. It has to cover a model's reasoning as well as its answer."""
_PARALLEL_CALLS: Final = 4
"""Above its smallest value, the default cap leaves room in a budget for this many calls."""
_DEFAULT_COMPLETION_TOKENS: Final = 16
"""Default output tokens that hosts use for `completions` without a cap."""
_MIN_USEFUL_CAP: Final = 256
"""Below this cap, a call waits for its budget to refill instead of getting a shorter response."""
_MAX_SHOWN: Final = 24
_INPUT_TOKENS: Final = 3
"""Special tokens that an engine adds to each input of a batch."""
_RANGES: Final = {
    **dict.fromkeys(OUTPUT_LIMITS, OUTPUT_TOKEN_RANGE),
    **dict.fromkeys(OUTPUT_MINIMUMS, range(OUTPUT_TOKEN_RANGE.stop)),
    **dict.fromkeys(ANSWER_COUNTS, ANSWERS),
}
"""Valid values of the fields that decide the amount of output."""
_UNLIMITED: Final = (-1, -2)
"""Output limits that mean "no limit" and "until the context is full" to llama.cpp and Ollama."""
_OUTPUT_FIELDS: Final = frozenset((*_RANGES, *OPTION_GROUPS))


@dataclass(frozen=True, slots=True)
class CallPlan:
    """The reservation for a call, and the changes made to its request.

    Attributes:
        prompt: an upper bound on the prompt's tokens.
        cap: maximum tokens per completion, or None if the call has no output or no cap.
        reserved: the reserved units.
        changes: the fields that replace the client's values.
        adds_cap: whether the gateway, rather than the client, set the cap.
        hides_usage: whether the gateway requested usage that the client did not ask for.
        prompts: the number of prompts or inputs.
        answers: the number of completions that the host generates across all prompts.
        cap_field: the field in which the gateway sends the cap, or empty if the client's is used.
        moved_from: the client's field, which is left out because `cap_field` has its value.
        min_cap: the lowest value to which the gateway may reduce its cap.
    """

    prompt: int
    cap: int | None
    reserved: int
    changes: Mapping[str, object] = field(default_factory=dict)
    adds_cap: bool = False
    hides_usage: bool = False
    prompts: int = 1
    answers: int = 1
    cap_field: str = ""
    min_cap: int = 1
    moved_from: str = ""


def cost(weights: TokenWeights, prompt: int, cached: int, output: int) -> int:
    """Return the cost of the tokens in units. `cached` is included in `prompt`."""
    thousandths = (
        (prompt - cached) * weights.input + cached * weights.cached + output * weights.output
    )
    return max(1, -(-thousandths // THOUSANDTHS))


def plan(call: CallFormat, body: HeldBody, terms: LlmConfig, max_units: int | None) -> CallPlan:
    """Plan a call. `max_units` is the most that one call may reserve, or None if unlimited.

    A call that sets its own cap may need more than `max_units`. Raises BadCall.
    """
    changes = without_management(body) if call.style is EventStyle.OLLAMA else {}
    weights = terms.weights
    inputs = max(1, sum(map(body.entries, call.batch)))
    prompt = body.prompt(terms)
    if inputs > 1:
        prompt += _batch_overhead(call, body, terms, inputs)
    if terms.model is not None and body.value("model") != terms.model:
        changes["model"] = terms.model
    hides = _request_stream_usage(call, body, changes)
    if not call.caps:
        return CallPlan(
            prompt, cap=None, reserved=cost(weights, prompt, 0, 0), changes=changes, prompts=inputs
        )
    caps: dict[str, int] = {}
    # An engine may ignore limits meant for other engines, so those limits can only raise the
    # reservation.
    other_limit = 0
    per_input = 1
    unlimited: list[str] = []
    for path, name, value in _output_fields(body):
        if name in OUTPUT_LIMITS and type(value) is int and value in _UNLIMITED:
            unlimited.append(path)
            continue
        may_be_zero = call.allows_zero_cap and path in call.caps
        number = _require_integer(
            path, value, range(OUTPUT_TOKEN_RANGE.stop) if may_be_zero else _RANGES[name]
        )
        if name in ANSWER_COUNTS:
            per_input = max(per_input, number)
        elif path in call.caps:
            caps[path] = number
        else:
            other_limit = max(other_limit, number)
    answers = inputs * per_input
    if not caps and max_units is None and terms.output is None:
        reserved = cost(weights, prompt, 0, (other_limit or TYPICAL_OUTPUT) * answers)
        return CallPlan(
            prompt, None, reserved, changes, hides_usage=hides, prompts=inputs, answers=answers
        )
    # The format's own cap is replaced below, and stays in the body for the next deployment's plan.
    _remove_fields(body, changes, [path for path in unlimited if path != call.cap])
    if call.name == "completions" and caps == {call.cap: 0}:
        # Ollama treats a cap of 0 as unlimited.
        if body.value("echo") is True:
            # One more token would distort the prompt's scores. A list with one prompt means the
            # same to the servers that implement `echo`, and Ollama, which does not, rejects it.
            changes["prompt"] = AS_LIST
        else:
            changes[call.cap] = caps[call.cap] = 1
    if any(caps.values()):
        cap = max(*caps.values(), other_limit)
    else:
        # A server may ignore a cap of 0, so reserve the app's default output in that case too.
        cap = terms.output or _default_cap(weights, answers, max_units)
        if call.name == "completions" and not caps and call.cap not in unlimited:
            cap = _DEFAULT_COMPLETION_TOKENS
        if max_units is not None:
            cap = _affordable_cap(weights, prompt, answers, cap, max_units)
        cap = max(1, cap, other_limit)
    cap_field = call.cap or terms.cap
    moved_from = ""
    if not caps:
        changes = _with_field(changes, cap_field, cap)
    elif cap_field in caps:
        cap_field = ""
    else:
        # A server may ignore the format's other field, as Ollama does with max_completion_tokens.
        # OpenAI rejects a call that has both.
        (moved_from,) = caps
        changes[cap_field] = caps[moved_from]
    reserved = cost(weights, prompt, 0, cap * answers)
    return CallPlan(
        prompt,
        cap,
        reserved,
        changes,
        adds_cap=not caps,
        hides_usage=hides,
        prompts=inputs,
        answers=answers,
        cap_field=cap_field,
        min_cap=max(1, other_limit),
        moved_from=moved_from,
    )


def with_cap(planned: CallPlan, cap: int) -> CallPlan:
    """Return a plan with a lower value for the gateway's cap, and the same reservation."""
    return replace(planned, cap=cap, changes=_with_field(planned.changes, planned.cap_field, cap))


def with_reserved_cap(planned: CallPlan, cap: int, weights: TokenWeights) -> CallPlan:
    """Return a plan with a lower value for the gateway's cap, and the reservation for that cap."""
    reserved = cost(weights, planned.prompt, 0, cap * planned.answers)
    return replace(with_cap(planned, cap), reserved=reserved)


def fit_remaining(
    planned: CallPlan, weights: TokenWeights, *, day: int | None, minute: int | None
) -> CallPlan | None:
    """Return a plan whose cap fits what is left of the budgets, or None if no lower cap helps.

    Args:
        planned: a plan with the gateway's cap, whose reservation was refused.
        day: the units left of the emptiest daily or monthly budget, or None without one.
        minute: the units left in the emptiest bucket, or None without one.
    """
    cap = planned.cap
    assert cap is not None
    if day is not None:
        cap = _affordable_cap(weights, planned.prompt, planned.answers, cap, day)
    if minute is not None:
        # A bucket refills continuously. Without a minimum cap, a caller above its rate would get
        # responses of a few tokens and never see a 429.
        lower = _affordable_cap(weights, planned.prompt, planned.answers, cap, minute)
        if lower >= max(planned.min_cap, min(_MIN_USEFUL_CAP, cap // 4)):
            cap = lower
    if cap < planned.min_cap or cap == planned.cap:
        return None
    return with_reserved_cap(planned, cap, weights)


def _with_field(changes: Mapping[str, object], path: str, value: int) -> dict[str, object]:
    """Return the changes with one more field. A nested field's group must be among them."""
    group, _, name = path.rpartition("/")
    if not group:
        return {**changes, name: value}
    fields = changes[group]
    assert isinstance(fields, dict)
    return {**changes, group: {**fields, name: value}}


def _remove_fields(body: HeldBody, changes: dict[str, object], paths: list[str]) -> None:
    for path in paths:
        group, _, name = path.rpartition("/")
        if group:
            fields = changes.setdefault(group, body.value(group))
            assert isinstance(fields, dict)
            fields.pop(name, None)
    body.remove([path for path in paths if "/" not in path])


def _default_cap(weights: TokenWeights, answers: int, max_units: int | None) -> int:
    if max_units is None:
        return TYPICAL_OUTPUT
    share = _affordable_cap(weights, 0, answers, _REASONING_OUTPUT, max_units // _PARALLEL_CALLS)
    return max(TYPICAL_OUTPUT, share)


def _affordable_cap(weights: TokenWeights, prompt: int, answers: int, cap: int, units: int) -> int:
    """Return the highest cap up to `cap` that costs at most `units`. It may be 0 or less."""
    price = answers * weights.output
    if not price:
        return cap
    return min(cap, (units * THOUSANDTHS - prompt * weights.input) // price)


def _batch_overhead(call: CallFormat, body: HeldBody, terms: LlmConfig, inputs: int) -> int:
    """Return the extra prompt tokens that a batch needs, beyond the template allowance."""
    repeated = 0
    if body.entries(call.query) == 1:
        repeated = -(-body.size_of(call.query) * THOUSANDTHS // terms.bytes_per_token)
    return max(0, inputs * _INPUT_TOKENS + (inputs - 1) * repeated - TEMPLATE_TOKENS)


def _output_fields(body: HeldBody) -> list[tuple[str, str, object]]:
    """Return the path, name and value of each field that decides the amount of output."""
    found: list[tuple[str, str, object]] = []
    for name in body.present(_OUTPUT_FIELDS):
        value = body.value(name)
        if name in _RANGES:
            found.append((name, name, value))
        elif isinstance(value, dict):
            found += [(f"{name}/{key}", key, value[key]) for key in _RANGES if key in value]
    return [entry for entry in found if entry[2] is not None]


def _request_stream_usage(call: CallFormat, body: HeldBody, changes: dict[str, object]) -> bool:
    """Request usage in a stream. Return True if the client had not requested it already."""
    streams, options = body.value("stream"), body.value("stream_options")
    if streams is not MISSING and streams is not None and type(streams) is not bool:
        raise BadCall(
            f"`stream` must be true or false, but is {_describe_value(streams)}", "/stream"
        )
    if options is MISSING or options is None:
        options = {}
    if not isinstance(options, dict):
        text = f"`stream_options` must be an object, but is {_describe_value(options)}"
        raise BadCall(text, "/stream_options")
    if not call.requests_usage or streams is not True or options.get("include_usage") is True:
        return False
    changes["stream_options"] = {**options, "include_usage": True}
    return True


def _require_integer(path: str, value: object, allowed: range) -> int:
    """Return the value of the field at `path`. Raises BadCall unless it is an allowed integer."""
    if type(value) is not int or value not in allowed:
        text = f"`{path}` must be an integer between {allowed[0]} and {allowed[-1]:,}"
        raise BadCall(f"{text}, but is {_describe_value(value)}", f"/{path}")
    return value


def _describe_value(value: object) -> str:
    """Describe a JSON value for an error. Text is not repeated, because errors are logged."""
    if isinstance(value, str):
        return "a string"
    if isinstance(value, list | dict):
        return "an array" if isinstance(value, list) else "an object"
    text = json.dumps(value)
    return text if len(text) <= _MAX_SHOWN else f"a number with {len(text):,} characters"
