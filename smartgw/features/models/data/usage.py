"""Extracts token usage from a host's response as it is proxied."""

import json
import re
from collections.abc import Collection, Mapping
from typing import Final

from smartgw.features.models.data.event_stream import EventStream, JsonLines
from smartgw.features.models.data.field_reader import TOO_LONG, JsonFieldReader, Path
from smartgw.features.models.data.interruption import StreamEstimator
from smartgw.features.models.data.operations import CallFormat, EventStyle
from smartgw.features.models.data.output_counter import Clock, OutputCounter
from smartgw.features.models.data.plan import cost
from smartgw.features.models.data.provider_fields import KNOWN_USAGE, VISIBLE_TOOLS
from smartgw.features.models.data.token_counts import (
    NO_TOKENS,
    TokenCounts,
    has_unknown_amounts,
    tokens_of,
)
from smartgw.routing.access_config import TokenWeights

_USAGE: Final = (b"usage",)
_TYPE: Final = (b"type",)
_CHOICES: Final = (b"choices",)
_TIMINGS: Final = (b"timings",)
_ERROR_TYPE: Final = (b"error", b"type")
_MESSAGE_USAGE: Final = (b"message", b"usage")
_RESPONSE_USAGE: Final = (b"response", b"usage")
_ERROR: Final = (b"error",)
_RESPONSE_ERROR: Final = (b"response", b"error")
_STATUS: Final = (b"status",)
_CODE: Final = (b"code",)
_MAX_ERROR_BYTES: Final = 1_024
_FIELDS_BY_STYLE: Final = {
    EventStyle.CHAT: frozenset((_USAGE, _CHOICES, _TIMINGS, _ERROR)),
    EventStyle.MESSAGES: frozenset((_TYPE, _USAGE, _MESSAGE_USAGE, _ERROR, _CODE)),
    EventStyle.RESPONSES: frozenset((_TYPE, _RESPONSE_USAGE, _ERROR, _RESPONSE_ERROR, _CODE)),
}
_DONE: Final = (b"done",)
_DONE_REASON: Final = (b"done_reason",)
_OLLAMA_COUNTS: Final = ((b"prompt_eval_count",), (b"prompt_eval_cached_count",), (b"eval_count",))
_OLLAMA_FIELDS: Final = frozenset((*_OLLAMA_COUNTS, _DONE, _DONE_REASON, _ERROR))
_END_MARKERS: Final = {
    EventStyle.CHAT: (b"[DONE]",),
    EventStyle.MESSAGES: (b"message_stop",),
    EventStyle.RESPONSES: (b".completed", b".incomplete", b".failed"),
}
"""Byte strings that identify the final event of a stream."""
_FINAL_EVENT_TYPES: Final = frozenset(
    (b"response.completed", b"response.incomplete", b"response.failed")
)
_UNFINISHED: Final = (b'"queued"', b'"in_progress"')
_TOOL_NAMES: Final = "|".join(sorted(VISIBLE_TOOLS)).encode()
_TOOL_USE: Final = re.compile(rb'"type": ?"(?:server_tool_use|(?:%b)_call)"' % _TOOL_NAMES)
"""Shows that the provider has run a paid tool. Generated text has escaped quotes."""
_MAX_TOOL_USE_BYTES: Final = 64


class Settlement:
    """The final cost of a call.

    Attributes:
        tokens: None if the host reported no valid usage.
        is_partial: whether the provider bills for more than `tokens`.
    """

    __slots__ = ("is_partial", "tokens", "units")

    def __init__(
        self, units: int, tokens: TokenCounts | None = None, *, is_partial: bool = False
    ) -> None:
        self.units = units
        self.tokens = tokens
        self.is_partial = is_partial


REFUSED: Final = Settlement(1)
"""The cost of a call that the host did not run."""


def is_event_stream(content_type: bytes | None, style: EventStyle) -> bool:
    """Return whether a Content-Type header announces a stream of this style."""
    media_type = (content_type or b"").partition(b";")[0]
    expected = b"application/x-ndjson" if style is EventStyle.OLLAMA else b"text/event-stream"
    return media_type.strip().lower() == expected


class UsageReader:
    """Extracts usage from the response to a call.

    Attributes:
        ended: whether the stream's final event has arrived, after which the cost cannot change.
        error: the HTTP status in the stream's first error event, 0 if that event has no status, or
            None if there was no error event.
        reported: whether the host has reported any usage, valid or not.
        runs_on: whether the response says that the work continues in the background.
        known: the most recent valid usage.
        is_partial: whether the provider bills for more than `known`.
        completions: the number of usage reports in a stream from llama.cpp, which sends one for
            each completion. 0 for other responses.
        summed: the sum of those reports.
        output: counts the generated text. None if the format has no output.
    """

    def __init__(
        self,
        call: CallFormat,
        *,
        streamed: bool,
        hides: bool = False,
        clock: Clock | None = None,
        estimator: StreamEstimator | None = None,
        paid_tools: Collection[str] = (),
    ) -> None:
        """Create a reader.

        Args:
            hides: whether to hide usage-only events from the client.
            clock: used to time the first token of a stream.
            estimator: counts the output if an interrupted stream may cost less than it reserved.
            paid_tools: the call's tools that the provider bills apart from the call's tokens.
        """
        self.ended = False
        self.error: int | None = None
        self.estimator = estimator
        self.reported = False
        self.runs_on = False
        self.known: TokenCounts | None = None
        # Only a tool that the model calls, in one of these formats, shows whether it has run.
        shows_tool_use = call.style is EventStyle.MESSAGES or call.style is EventStyle.RESPONSES
        self.is_partial = bool(paid_tools) and not (
            shows_tool_use and VISIBLE_TOOLS.issuperset(paid_tools)
        )
        self._watches_tools = bool(paid_tools)
        self._overlap = b""
        self.completions = 0
        self.summed = NO_TOKENS
        self.output: OutputCounter | None = estimator or (
            OutputCounter(call.style, streamed=streamed, clock=clock) if call.output else None
        )
        self._valid = False
        self._call = call
        self._merged: dict[str, object] = {}
        self._complete = False
        self._fields: JsonFieldReader | None = None
        self._events: EventStream | JsonLines | None = None
        if not streamed:
            self._fields = JsonFieldReader(
                _OLLAMA_FIELDS
                if call.style is EventStyle.OLLAMA
                else frozenset((_USAGE, _TIMINGS, _ERROR_TYPE, _STATUS))
            )
        elif call.style is EventStyle.OLLAMA:
            self._events = JsonLines(_OLLAMA_FIELDS, self._on_event)
        else:
            self._events = EventStream(
                _FIELDS_BY_STYLE[call.style], _END_MARKERS[call.style], self._on_event, hides=hides
            )

    @property
    def tokens(self) -> TokenCounts | None:
        """The usage of the complete response, or None if it is missing or invalid."""
        return self.known if self._valid else None

    @property
    def covers_first_completion_only(self) -> bool:
        """Whether this is a non-streamed response from llama.cpp, which adds a `timings` field.

        llama.cpp merges several completions into the first one, and keeps only its usage.
        """
        return self._fields is not None and _TIMINGS in self._fields.found

    @property
    def rejected_one_prompt(self) -> bool:
        """Whether llama.cpp found a prompt too long, possibly after it had processed others."""
        fields = self._fields
        return (
            fields is not None and fields.found.get(_ERROR_TYPE) == b'"exceed_context_size_error"'
        )

    def estimate(self) -> TokenCounts | None:
        """Return what an interrupted stream has used, or None if it costs its reservation."""
        estimator = self.estimator
        if estimator is None or self.is_partial or (output := estimator.max_output()) is None:
            return None
        # A server that counts the prompt only at the end starts its stream with 0 or a low guess.
        known = self.known or NO_TOKENS
        prompt = max(known.input, estimator.prompt)
        return TokenCounts(prompt, known.cached, max(known.output, output), known.cache_write)

    def feed(self, payload: bytes) -> bytes:
        """Parse the next chunk of the body, and return the bytes to forward to the client."""
        if self.output is not None:
            self.output.feed(payload)
        if self._watches_tools and not self.is_partial:
            data = self._overlap + payload
            self._overlap = data[-_MAX_TOOL_USE_BYTES:]
            self.is_partial = _TOOL_USE.search(data) is not None
        if self._events is not None:
            return self._events.feed(payload)
        assert self._fields is not None
        self._fields.feed(payload)
        return payload

    def finish(self) -> bytes:
        """Handle the end of the body, and return the remaining bytes to forward."""
        if self._events is not None:
            return self._events.finish()
        assert self._fields is not None
        if self._fields.is_complete and self._call.style is EventStyle.OLLAMA:
            self._record_ollama_usage(self._fields.found)
        elif self._fields.is_complete:
            self._record_usage(_parse_value(self._fields.found.get(_USAGE)))
            self.runs_on = self._fields.found.get(_STATUS) in _UNFINISHED
            self._valid = self._valid and not self.runs_on
        return b""

    def _on_event(self, data: bytes, found: Mapping[tuple[bytes, ...], bytes]) -> bool:
        """Process an event whose data starts with `data`. Return whether it contains only usage."""
        if self.error is None:
            self.error = _error_status(found)
        style = self._call.style
        if style is EventStyle.OLLAMA:
            if found.get(_DONE) == b"true":
                self.ended = True
                self._record_ollama_usage(found)
            return False
        if style is EventStyle.CHAT:
            self.ended = self.ended or data == b"[DONE]"
            usage = _parse_value(found.get(_USAGE))
            self._record_usage(usage)
            if _TIMINGS in found and isinstance(usage, dict) and (tokens := self.tokens):
                self.completions += 1
                self.summed = self.summed.plus(tokens)
            choices = found.get(_CHOICES, b"[]").translate(None, b" \t\r\n")
            return isinstance(usage, dict) and choices in (b"[]", b"null")
        kind = found.get(_TYPE, b"").strip(b'"')
        if style is EventStyle.MESSAGES:
            self.ended = self.ended or kind == b"message_stop"
            if kind in (b"message_start", b"message_delta"):
                last = kind == b"message_delta"
                self._merge(_parse_value(found.get(_USAGE if last else _MESSAGE_USAGE)), last=last)
        elif kind in _FINAL_EVENT_TYPES:
            self.ended = True
            self._record_usage(_parse_value(found.get(_RESPONSE_USAGE)))
        return False

    def _merge(self, usage: object, *, last: bool) -> None:
        """Merge a partial usage update from a `messages` stream into the running totals."""
        if isinstance(usage, dict):
            new = {name: value for name, value in usage.items() if value is not None}
            self.is_partial = self.is_partial or has_unknown_amounts(self._call, new)
            self._merged |= {name: new[name] for name in new if name in KNOWN_USAGE}
            self._complete = self._complete or (last and bool(new))
            self._record_usage(self._merged)
            self._valid = self._valid and self._complete

    def _record_ollama_usage(self, found: Mapping[Path, bytes]) -> None:
        """Record Ollama's counts, which are top-level fields that it omits when they are zero."""
        if any(path in found for path in _OLLAMA_COUNTS):
            self._record_usage(
                {path[0].decode(): _parse_value(found.get(path, b"0")) for path in _OLLAMA_COUNTS}
            )
        elif found.get(_DONE_REASON) == b'"load"':  # the call had no prompt
            self.known = NO_TOKENS
            self._valid = True

    def _record_usage(self, usage: object) -> None:
        if isinstance(usage, dict):
            tokens = tokens_of(self._call, usage)
            self._valid = tokens is not None
            self.known = tokens or self.known
            self.is_partial = self.is_partial or has_unknown_amounts(self._call, usage)
        self.reported = self.reported or usage is not None


def _parse_value(text: bytes | None) -> object:
    """Parse a field's JSON value. Return None if it is missing or invalid."""
    if not text:
        return None
    try:
        return json.loads(text)
    except ValueError, RecursionError:
        return None


def _error_status(found: Mapping[Path, bytes]) -> int | None:
    """Return an error event's HTTP status, 0 if it has none, or None for any other event."""
    text = found.get(_ERROR, found.get(_RESPONSE_ERROR))
    if text is not None and (text == TOO_LONG or len(text) > _MAX_ERROR_BYTES):
        return 500  # the message may quote the model's output
    error = _parse_value(text)
    # llama.cpp sends the bare error object in a `messages` stream, with a type like "server_error".
    if not error and not found.get(_TYPE, b"").endswith((b'error"', b'"response.failed"')):
        return None
    code = error.get("code") if isinstance(error, dict) else _parse_value(found.get(_CODE))
    return next((status for status in range(400, 600) if code in (status, str(status))), 0)


def _is_refusal(status: int) -> bool:
    """Return whether a status means that the host did not run the call."""
    return 400 <= status < 500 or status == 503


def _sum_of_completions(usage: UsageReader, prompts: int) -> TokenCounts:
    """Return the usage of a stream from llama.cpp, counting each prompt once."""
    per_prompt = usage.completions // prompts
    if per_prompt <= 1:
        return usage.summed
    # Completions that share a prompt can report it as cached, even if this call processed it.
    return TokenCounts(input=usage.summed.input // per_prompt, cached=0, output=usage.summed.output)


def settle(
    usage: UsageReader | None,
    weights: TokenWeights,
    reserved: int,
    status: int,
    *,
    complete: bool,
    prompt: int = 0,
    prompts: int = 1,
    answers: int = 1,
    backlogged: bool = False,
) -> Settlement:
    """Return the final cost of a call that reached a host.

    Args:
        usage: None for a fixed-price call, or if there was no response.
        status: the response status, or 0 if there was no response.
        complete: whether the response was received completely.
        prompt: the tokens that were reserved for all prompts.
        prompts: the number of prompts or inputs in the call.
        answers: the number of completions that the call requested.
        backlogged: whether output may have been waiting in buffers that the gateway never read.
    """
    output = None if usage is None else usage.output
    tokens = usage.tokens if usage is not None and (complete or usage.ended) else None
    if answers > 1 and usage is not None and tokens is not None and output is not None:
        output.flush()
        if usage.covers_first_completion_only:
            inputs = tokens.input if prompts == 1 else max(tokens.input, prompt)
            outputs = max(tokens.output * answers, output.tokens)
            return Settlement(cost(weights, inputs, tokens.cached, outputs))
        if usage.completions:
            # When one prompt fails, the stream stops without the usage of unfinished completions.
            tokens = _sum_of_completions(usage, prompts) if usage.ended else None
        else:
            tokens = TokenCounts(
                tokens.input, tokens.cached, max(tokens.output, output.pieces), tokens.cache_write
            )
    if usage is not None and tokens is not None:
        units = cost(weights, tokens.input, tokens.cached, tokens.output)
        if usage.is_partial:
            return Settlement(max(units, reserved), tokens, is_partial=True)
        return Settlement(units, tokens)
    if prompts > 1 and usage is not None and usage.rejected_one_prompt:
        return Settlement(reserved)
    if complete and _is_refusal(status) and not (usage and usage.reported):
        return REFUSED
    if usage is None:
        return Settlement(reserved)
    known = usage.known or TokenCounts(prompt, 0, 0)
    output_tokens = known.output
    if output is not None:
        output.flush()
        output_tokens = max(output_tokens, output.tokens)
    failed_early = prompts == 1 and (output is None or not output.tokens)
    if usage.error is not None and failed_early and (not usage.error or _is_refusal(usage.error)):
        return REFUSED
    units = max(reserved, cost(weights, known.input, known.cached, output_tokens))
    interrupted = usage.error is not None or not (complete or usage.ended)
    # With several completions, a server may generate some that it sends later or never.
    if interrupted and answers == 1 and not backlogged and (used := usage.estimate()) is not None:
        units = min(units, cost(weights, used.input, used.cached, used.output))
    return Settlement(units)
