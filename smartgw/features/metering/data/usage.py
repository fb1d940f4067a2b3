"""Reads what a call has cost in the host's answer while it passes (contract 14.16, 14.17)."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from smartgw.features.metering.data.event_stream import EventStream
from smartgw.features.metering.data.member_reader import MemberReader
from smartgw.features.metering.data.operations import CallFormat, EventStyle
from smartgw.features.metering.data.output_counter import Clock, OutputCounter
from smartgw.features.metering.data.plan import cost
from smartgw.routing.access_policy import CAPS, TokenWeights

_USAGE: Final = (b"usage",)
_TYPE: Final = (b"type",)
_CHOICES: Final = (b"choices",)
_OF_MESSAGE: Final = (b"message", b"usage")
_OF_RESPONSE: Final = (b"response", b"usage")
_WANTED: Final = {
    EventStyle.CHAT: frozenset((_USAGE, _CHOICES)),
    EventStyle.MESSAGES: frozenset((_TYPE, _USAGE, _OF_MESSAGE)),
    EventStyle.RESPONSES: frozenset((_TYPE, _OF_RESPONSE)),
}
_WORDS: Final = {
    EventStyle.CHAT: (b"[DONE]",),
    EventStyle.MESSAGES: (b"message_stop",),
    EventStyle.RESPONSES: (b".completed", b".incomplete", b".failed"),
}
"""What events have that end a stream."""
_ENDS: Final = frozenset((b"response.completed", b"response.incomplete", b"response.failed"))


@dataclass(frozen=True, slots=True)
class TokenCounts:
    """What a call has used. `cached` is a part of `input`."""

    input: int
    cached: int
    output: int


class Settled:
    """What a call costs in the end. `tokens` is None if no valid usage tells that."""

    __slots__ = ("tokens", "units")

    def __init__(self, units: int, tokens: TokenCounts | None = None) -> None:
        self.units = units
        self.tokens = tokens


def tokens_of(call: CallFormat, usage: Mapping[str, object]) -> TokenCounts | None:
    """Return the tokens of a `usage` object, or None if it is not valid."""
    total, prompt = usage.get("total_tokens"), usage.get(call.input)
    if prompt is None and not call.output:
        prompt = total
    details: object = usage if call.cached else None
    for name in call.cached:
        details = details.get(name) if isinstance(details, Mapping) else None
    needed = (prompt, usage.get(call.output) if call.output else 0)
    others = (total, details, *(usage.get(name) for name in call.more))
    counts = (*needed, *(0 if count is None else count for count in others))
    known = [count for count in counts if type(count) is int and 0 <= count <= CAPS[-1]]
    if len(known) < len(counts):
        return None
    first, output, whole, cached, *more = known
    first += sum(more)
    # Some hosts leave thinking out of the output.
    output = max(output, whole - first)
    if not first + output:
        return None
    return TokenCounts(first, cached if cached <= first else 0, output)


class UsageReader:
    """Reads the answer to a call.

    Attributes:
        ended: the stream has told its end, so nothing that follows changes the cost.
        told: the host has told a usage, valid or not.
        known: the last valid one so far.
        output: counts the generated text. None if the format has no output.
    """

    def __init__(
        self, call: CallFormat, *, streamed: bool, hides: bool = False, clock: Clock | None = None
    ) -> None:
        """`hides`: keep the event from the client that has nothing but usage.

        `clock` times the first token of a stream.
        """
        self.ended = False
        self.told = False
        self.known: TokenCounts | None = None
        self.output = (
            OutputCounter(call.style, streamed=streamed, clock=clock) if call.output else None
        )
        self._valid = False
        self._call = call
        self._merged: dict[str, object] = {}
        self._complete = False
        self._members: MemberReader | None = None
        self._events: EventStream | None = None
        if streamed:
            style = call.style
            self._events = EventStream(_WANTED[style], _WORDS[style], self._event, hides=hides)
        else:
            self._members = MemberReader(frozenset((_USAGE,)))

    @property
    def tokens(self) -> TokenCounts | None:
        """The usage of a whole answer, None if it is missing or not valid."""
        return self.known if self._valid else None

    def feed(self, payload: bytes) -> bytes:
        """Read the next part of the body. Return what the client gets now."""
        if self.output is not None:
            self.output.feed(payload)
        if self._events is not None:
            return self._events.feed(payload)
        assert self._members is not None
        self._members.feed(payload)
        return payload

    def finish(self) -> bytes:
        """Handle the end of the body. Return what the client gets still."""
        if self._events is not None:
            return self._events.finish()
        assert self._members is not None
        if self._members.whole:
            self._take(_value(self._members.found.get(_USAGE)))
        return b""

    def _event(self, data: bytes, found: Mapping[tuple[bytes, ...], bytes]) -> bool:
        """Read an event, of which `data` is the beginning. Return whether it is only usage."""
        style = self._call.style
        if style is EventStyle.CHAT:
            self.ended = self.ended or data == b"[DONE]"
            usage = _value(found.get(_USAGE))
            self._take(usage)
            choices = found.get(_CHOICES, b"[]").translate(None, b" \t\r\n")
            return isinstance(usage, dict) and choices in (b"[]", b"null")
        kind = found.get(_TYPE, b"").strip(b'"')
        if style is EventStyle.MESSAGES:
            self.ended = self.ended or kind == b"message_stop"
            if kind in (b"message_start", b"message_delta"):
                last = kind == b"message_delta"
                self._merge(_value(found.get(_USAGE if last else _OF_MESSAGE)), last=last)
        elif kind in _ENDS:
            self.ended = True
            self._take(_value(found.get(_OF_RESPONSE)))
        return False

    def _merge(self, usage: object, *, last: bool) -> None:
        """Read a part of the usage of `messages`, which repeats what it does not change."""
        if isinstance(usage, dict):
            new = {name: value for name, value in usage.items() if value is not None}
            call = self._call
            counted = (call.input, call.output, *call.more, "total_tokens")
            self._merged |= {name: new[name] for name in counted if name in new}
            self._complete = self._complete or (last and bool(new))
            self._take(self._merged)
            self._valid = self._valid and self._complete

    def _take(self, usage: object) -> None:
        if isinstance(usage, dict):
            tokens = tokens_of(self._call, usage)
            self._valid = tokens is not None
            self.known = tokens or self.known
        self.told = self.told or usage is not None


def _value(text: bytes | None) -> object:
    """Return the value of a member. None: it has none that is JSON."""
    if not text:
        return None
    try:
        value: object = json.loads(text)
    except (ValueError, RecursionError):
        return None
    return value


def settle(
    usage: UsageReader | None,
    weights: TokenWeights,
    reserved: int,
    status: int,
    *,
    whole: bool,
    prompt: int = 0,
    answers: int = 1,
) -> Settled:
    """Return what a call costs that a host has got.

    Args:
        usage: None for a call with a fixed price, or without an answer.
        status: status of the answer, 0 without one.
        whole: the answer is complete.
        prompt: the tokens that were reserved for the prompt.
        answers: how many answers the call requested.
    """
    output = None if usage is None else usage.output
    tokens = usage.tokens if usage is not None and (whole or usage.ended) else None
    if tokens is not None:
        if answers > 1 and output is not None:
            # llama.cpp reports the usage of only one of several answers.
            output.flush()
            tokens = TokenCounts(tokens.input, tokens.cached, max(tokens.output, output.pieces))
        return Settled(cost(weights, tokens.input, tokens.cached, tokens.output), tokens)
    if whole and (400 <= status < 500 or status == 503) and not (usage and usage.told):
        # The host has refused the call.
        return Settled(1)
    if usage is None:
        return Settled(reserved)
    known = usage.known or TokenCounts(prompt, 0, 0)
    passed = known.output
    if output is not None:
        output.flush()
        passed = max(passed, output.tokens)
    return Settled(max(reserved, cost(weights, known.input, known.cached, passed)))
