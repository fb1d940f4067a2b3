"""Recognizes a model server's refusal of the output cap that the gateway added or moved.

The gateway cannot tokenize a prompt, so only the server knows how much of the context is left. A
corrected cap is never higher than the refused one, so the reservation remains an upper bound
whatever the error message says.

The reported limits are remembered, so that later calls save a round trip.
"""

import re
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from smartgw.features.models.data.plan import CallPlan, with_cap, with_reserved_cap
from smartgw.routing.access_config import TokenWeights
from smartgw_hosts.http.heads import ResponseHead

STATUSES: Final = frozenset((400, 422))
MAX_BYTES: Final = 4_096
"""Size of the largest error response that is inspected."""
MAX_CORRECTIONS: Final = 5

_NUMBER: Final = r"(\d{1,9})\b"
_FIELD: Final = r"max_(?:completion_|output_|new_)?tokens"
_CONTEXT: Final = re.compile(
    r"(?:maximum context length (?:is|of) (?:only )?|max_model_len ?[=(]"
    rf"|`max_new_tokens` must be <= (?=\d+\. given: \d+ `inputs`)){_NUMBER}"
)
_PROMPT: Final = re.compile(
    rf"(at least )?\b{_NUMBER} "
    r"(?:input tokens|in the messages|in your prompt|tokens from the input|`inputs` tokens)"
)
_OUTPUT_LIMIT: Final = re.compile(
    rf"(?:supports at most |{_FIELD}\W* must be (?:less than or equal to|<=) \W?){_NUMBER}"
)
_TOO_LARGE: Final = re.compile(rf"{_FIELD}\W* (?:is too large|exceed)|context_length_exceeded")
_OTHER_FIELD: Final = re.compile(
    r'(?:\A|(?<!\\)"message"\s*:\s*")unsupported parameter: '
    r"'max_tokens'[a-z .]*'max_completion_tokens' instead"
)
"""Matches only at the start of a message. Errors may quote the call, and a caller must not be able
to move the cap to a field that the server ignores."""
_OPENAI_DOMAINS: Final = (".api.openai.com", ".openai.azure.com", ".cognitiveservices.azure.com")
MAX_ENTRIES: Final = 16_384
LIFETIME_SECONDS: Final = 3_600.0
"""How long learned limits are cached. They expire because a server may restart with a larger
context window.
"""


@dataclass(slots=True)
class HeldRefusal:
    """An error response that is held back to decompress it, or to see whether the cap caused it."""

    head: ResponseHead
    body: bytes = b""


@dataclass(frozen=True, slots=True)
class ReportedLimits:
    """The model limits reported in an error message.

    Attributes:
        context: the maximum prompt and output tokens combined, or 0 if unknown.
        output: the maximum output tokens, or 0 if unknown.
        newer_field: whether the server accepts the cap only as `max_completion_tokens`.
    """

    context: int = 0
    output: int = 0
    newer_field: bool = False

    @property
    def refuses_field(self) -> bool:
        """Whether the cap is invalid with any prompt, so that the server cannot have begun.

        A context can also overflow later, with the result of a tool that the server has run.
        """
        return self.newer_field or self.output > 0


def reported_limits(error: bytes) -> ReportedLimits:
    """Return the limits in the body of an error response."""
    text = error.decode(errors="replace").lower()
    context = _CONTEXT.search(text)
    output = _OUTPUT_LIMIT.search(text) if context is None else None
    return ReportedLimits(
        context=0 if context is None else int(context[1]),
        output=0 if output is None else int(output[1]),
        newer_field=_OTHER_FIELD.search(text) is not None,
    )


def with_newer_field(plan: CallPlan) -> CallPlan:
    """Return a plan that sends the cap as `max_completion_tokens`."""
    if plan.cap_field != "max_tokens":
        return plan
    changes = {name: value for name, value in plan.changes.items() if name != plan.cap_field}
    if plan.moved_from:
        return replace(plan, changes=changes, cap_field="", moved_from="")
    changes["max_completion_tokens"] = plan.cap
    return replace(plan, changes=changes, cap_field="max_completion_tokens")


def plan_for_provider(plan: CallPlan, hostname: str) -> CallPlan:
    """Return a plan that leaves the client's cap in its field if the provider is OpenAI or Azure.

    Their reasoning models refuse `max_tokens`.
    """
    is_openai = f".{hostname}".endswith(_OPENAI_DOMAINS)
    return with_newer_field(plan) if is_openai and plan.moved_from else plan


def corrected_plan(plan: CallPlan, error: bytes, corrections: int) -> CallPlan | None:
    """Return the plan for sending a refused call again, or None if the cap was not the cause.

    The messages are those of vLLM, SGLang, TGI, OpenAI and Groq.

    Args:
        plan: the refused plan, whose cap the gateway has added or moved.
        error: the body of the server's response.
        corrections: how often this call has been corrected already.
    """
    if plan.cap is None or corrections >= MAX_CORRECTIONS:
        return None
    limits = reported_limits(error)
    if plan.cap_field == "max_tokens" and limits.newer_field:
        return with_newer_field(plan)
    if not plan.adds_cap:
        return None
    text = error.decode(errors="replace").lower()
    # Without exact numbers, reduce the cap more sharply each time to keep the retries few.
    guess = max(plan.min_cap, plan.cap >> (corrections + 1))
    cap = _fitting_cap(text, limits, plan.prompt, plan.cap, guess)
    return with_cap(plan, cap) if plan.min_cap <= cap < plan.cap else None


def _fitting_cap(
    text: str, limits: ReportedLimits, estimated_prompt: int, cap: int, guess: int
) -> int:
    """Return the cap that an error message suggests, or 0 if a lower cap would not help."""
    length = limits.context
    if not length:
        return limits.output or (guess if _TOO_LARGE.search(text) else 0)
    prompt = _PROMPT.search(text)
    if prompt is not None:
        room = length - int(prompt[2])
        if prompt[1] is None or room <= 0:
            return room
    room = length - estimated_prompt
    return room if guess < room < cap else min(guess, length // 2)


class CapKey(NamedTuple):
    """One caller's use of a model at a deployment.

    Servers quote parts of a call in their errors, so a caller can forge a limit. The key includes
    the caller, so that a forged limit shortens only that caller's answers.
    """

    tenant: str
    app_id: str
    caller: str | bytes
    deployed_app_id: str
    deployment_id: str
    model: str


class CapLimits:
    """The limits that one process has learned. The oldest entries are evicted first."""

    def __init__(self) -> None:
        self._known: dict[CapKey, tuple[ReportedLimits, float]] = {}

    def get(self, key: CapKey, now: float) -> ReportedLimits | None:
        limits, expires = self._known.get(key, (None, now))
        return limits if now < expires else None

    def learn(self, key: CapKey, reported: ReportedLimits, now: float) -> None:
        """Merge the limits from an error response with those learned earlier."""
        before = self.get(key, now)
        if before is not None:
            reported = ReportedLimits(
                context=reported.context or before.context,
                output=reported.output or before.output,
                newer_field=reported.newer_field or before.newer_field,
            )
        self._known.pop(key, None)
        self._known[key] = reported, now + LIFETIME_SECONDS
        if len(self._known) > MAX_ENTRIES:
            del self._known[next(iter(self._known))]


def fit_limits(
    plan: CallPlan,
    reported: ReportedLimits,
    weights: TokenWeights,
    *,
    is_chat: bool,
    is_sent_once: bool,
) -> CallPlan:
    """Return a plan whose cap the server is expected to accept. The cap is never raised.

    Args:
        plan: a plan whose cap the gateway has added or moved. A client's cap keeps its value.
        is_chat: the call's format has both `max_tokens` and `max_completion_tokens`.
        is_sent_once: the call is not resent if it overflows the context.
    """
    cap = plan.cap
    assert cap is not None
    if reported.newer_field and is_chat:
        plan = with_newer_field(plan)
    if not plan.adds_cap:
        return plan
    cap = min(cap, reported.output or cap)
    # The estimate is too imprecise for long prompts and would waste context, so those rely on the
    # server's token count if they can be resent.
    context = reported.context
    if context and (is_sent_once or plan.prompt <= context // 8):
        cap = min(cap, max(context - plan.prompt, context // 16))
    return with_reserved_cap(plan, max(cap, plan.min_cap), weights)
