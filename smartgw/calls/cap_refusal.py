"""Recognizes a model server's refusal of the output cap that the gateway added (contract 14.14).

The gateway cannot tokenize a prompt, so only the server knows how much of the context is left. A
corrected cap is never higher than the refused one, so the reservation remains an upper bound
whatever the error message says.
"""

import re
from dataclasses import dataclass, replace
from typing import Final

from smartgw.calls.plan import CallPlan, with_cap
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


@dataclass(slots=True)
class HeldRefusal:
    """An error response that is held back until it is known whether the cap caused it."""

    head: ResponseHead
    body: bytes = b""


def corrected(plan: CallPlan, error: bytes, corrections: int) -> CallPlan | None:
    """Return the plan for sending a refused call again, or None if the cap was not the cause.

    The messages are those of vLLM, SGLang, TGI, OpenAI and Groq.

    Args:
        plan: the refused plan, whose cap is the gateway's.
        error: the body of the server's response.
        corrections: how often this call has been corrected already.
    """
    if plan.cap is None or corrections >= MAX_CORRECTIONS:
        return None
    text = error.decode(errors="replace").lower()
    if plan.cap_field == "max_tokens" and _OTHER_FIELD.search(text):
        changes = {name: value for name, value in plan.changes.items() if name != "max_tokens"}
        renamed = replace(plan, changes=changes, cap_field="max_completion_tokens")
        return with_cap(renamed, plan.cap)
    # Without exact numbers, ever larger steps find a cap that fits in few attempts.
    guess = max(plan.min_cap, plan.cap >> (corrections + 1))
    cap = _fitting_cap(text, plan.prompt, plan.cap, guess)
    return with_cap(plan, cap) if plan.min_cap <= cap < plan.cap else None


def _fitting_cap(text: str, estimated_prompt: int, cap: int, guess: int) -> int:
    """Return the cap that an error message suggests, or 0 if a lower cap would not help."""
    context = _CONTEXT.search(text)
    if context is None:
        if (limit := _OUTPUT_LIMIT.search(text)) is not None:
            return int(limit[1])
        return guess if _TOO_LARGE.search(text) else 0
    length = int(context[1])
    prompt = _PROMPT.search(text)
    if prompt is not None:
        room = length - int(prompt[2])
        if prompt[1] is None or room <= 0:
            return room
    room = length - estimated_prompt
    return room if guess < room < cap else min(guess, length // 2)
