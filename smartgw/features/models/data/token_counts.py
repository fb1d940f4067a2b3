"""Adds up the amounts in a provider's `usage` object."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from smartgw.features.models.data.operations import CallFormat
from smartgw.features.models.data.provider_fields import KNOWN_USAGE
from smartgw.routing.access_config import OUTPUT_TOKEN_RANGE

_NOT_AN_AMOUNT: Final = re.compile(
    r"(?:\A|_)(?:time|latency|duration|ms|per|rate|tps|cost|price)(?:_|\Z)"
)
"""Timings, speeds and prices describe the other amounts, and add nothing to them."""
_MAX_COUNT: Final = OUTPUT_TOKEN_RANGE[-1]
_MAX_DEPTH: Final = 4
_OWN_ITERATIONS: Final = ("message", "compaction")
"""The iterations that run on the model that the call names, and so have its price."""
_IN_TOP_LEVEL_COUNTS: Final = ("message", "fallback_message")


@dataclass(frozen=True, slots=True)
class TokenCounts:
    """The tokens used by a call. `cached` and `cache_write` are separate parts of `input`."""

    input: int
    cached: int
    output: int
    cache_write: int = 0

    def plus(self, other: TokenCounts) -> TokenCounts:
        return TokenCounts(
            input=self.input + other.input,
            cached=self.cached + other.cached,
            output=self.output + other.output,
            cache_write=self.cache_write + other.cache_write,
        )


NO_TOKENS: Final = TokenCounts(0, 0, 0)


def tokens_of(call: CallFormat, usage: Mapping[str, object]) -> TokenCounts | None:
    """Return the token counts in a `usage` object, or None if it is invalid.

    Anthropic lists each run of a model in `iterations`, and its top-level counts leave out those
    that compact the conversation or consult another model.
    """
    tokens = _counts(call, usage)
    iterations = usage.get("iterations")
    if tokens is not None and isinstance(iterations, list):
        listed = extra = NO_TOKENS
        for entry in iterations:
            counts = _counts(call, entry) if isinstance(entry, dict) else None
            if counts is None:
                continue  # see `has_unknown_amounts`
            if entry.get("type") in _IN_TOP_LEVEL_COUNTS:
                listed = listed.plus(counts)
            else:
                extra = extra.plus(counts)
        if listed.input + listed.output > tokens.input + tokens.output:
            tokens = listed
        tokens = tokens.plus(extra)
    return tokens if tokens is not None and tokens.input + tokens.output else None


def has_unknown_amounts(call: CallFormat, usage: Mapping[str, object]) -> bool:
    """Return whether a `usage` object has an amount that the model's token prices don't cover."""
    iterations = usage.get("iterations") or []
    if not isinstance(iterations, list):
        return True
    for entry in iterations:
        is_own = isinstance(entry, dict) and entry.get("type") in _OWN_ITERATIONS
        if not is_own or _counts(call, entry) is None or _has_amount(entry, "", 0):
            return True
    return _has_amount(usage, "", 0)


def _has_amount(value: object, prefix: str, depth: int) -> bool:
    if isinstance(value, bool) or not value:
        return False
    if isinstance(value, (int, float)) or depth > _MAX_DEPTH:
        return True
    if isinstance(value, list):
        return any(_has_amount(item, prefix, depth + 1) for item in value)
    if isinstance(value, dict):
        for name, item in value.items():
            path = prefix + name
            is_known = path in KNOWN_USAGE or not item or _NOT_AN_AMOUNT.search(name) is not None
            if not is_known and _has_amount(item, path + ".", depth + 1):
                return True
    return False


def _counts(call: CallFormat, usage: Mapping[str, object]) -> TokenCounts | None:
    """Return the counts of a whole call or of one iteration, or None if any is invalid."""
    prompt = usage.get(call.input)
    if prompt is None and not call.output:
        prompt = usage.get("total_tokens")
    input_tokens = _count(prompt)
    output = _count(usage.get(call.output)) if call.output else 0
    total = _optional_count(usage, (("total_tokens",),))
    cached = _optional_count(usage, call.cached)
    written = _optional_count(usage, call.cache_write)
    if min(input_tokens, output, total, cached, written) < 0:
        return None
    if call.excludes_cache:
        input_tokens += cached + written
    if cached > input_tokens:
        cached = 0
    # Some hosts exclude reasoning tokens from the output count.
    output = max(output, total - input_tokens)
    return TokenCounts(input_tokens, cached, output, min(written, input_tokens - cached))


def _optional_count(usage: Mapping[str, object], paths: tuple[tuple[str, ...], ...]) -> int:
    """Return the count at the first of the paths that has one, 0 without any, or -1 if invalid."""
    for path in paths:
        value = usage.get(path[0])
        for name in path[1:]:
            value = value.get(name) if isinstance(value, dict) else None
        if value is not None:
            return _count(value)
    return 0


def _count(value: object) -> int:
    if not isinstance(value, int) or isinstance(value, bool):
        return -1
    return value if 0 <= value <= _MAX_COUNT else -1
