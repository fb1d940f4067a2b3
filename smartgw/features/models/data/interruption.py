"""Estimates what a stream has used when it ends before reporting its usage.

The client chooses when to disconnect, so there is no estimate whenever the server may have done
work that the stream does not show.
"""

import re
from typing import Final

from smartgw.features.models.data.held_body import HeldBody
from smartgw.features.models.data.layouts import STORED_ID, STORED_ITEM_ID
from smartgw.features.models.data.operations import EventStyle
from smartgw.features.models.data.output_counter import Clock, OutputCounter, tokens_in
from smartgw.features.models.data.provider_fields import HIDDEN_WORK_FIELDS, IMPLICIT_TOOLS
from smartgw.routing.access_config import LlmConfig

MARGIN_TOKENS: Final = 32
"""Covers the output that a server generates before it notices the disconnect."""
MAX_SILENCE_SECONDS: Final = 2.0
"""After this long without text, the server may be withholding output, such as a tool call."""
_MAX_TOKEN_BYTES: Final = 32
_MAX_MARKER_BYTES: Final = 64

_STOP_FIELDS: Final = ("stop", "stop_sequences")

_HIDDEN_WORK: Final = re.compile(
    rb'"(?:redacted_thinking|server_tool_use|mcp_tool_use|reasoning\.(?:encrypted|summary))"'
    rb'|"arguments": ?\{'  # Ollama's tool calls are objects, which are not counted as text
    # Only hosted providers have service tiers, and their models may reason without any other sign.
    rb'|"(?:signature|thought_signature|service_tier)": ?"[^"]'
)
_SERVER_TOOL: Final = re.compile(rb'"response\.\w+_call\.in_progress"')
_REASONING_ITEM: Final = re.compile(rb'"type": ?"reasoning"')
_REASONING_TEXT: Final = re.compile(rb'"type": ?"response\.reasoning_text\.delta"')


class StreamEstimator(OutputCounter):
    """Counts a stream's output generously, and watches for signs of output that it lacks.

    Attributes:
        prompt: the estimated tokens of the prompt.
    """

    def __init__(self, style: EventStyle, clock: Clock, *, prompt: int, has_stops: bool) -> None:
        super().__init__(style, streamed=True, clock=clock)
        self.prompt = prompt
        self._now = clock
        self._has_stops = has_stops
        self._hidden_work = _SERVER_TOOL if style is EventStyle.RESPONSES else _HIDDEN_WORK
        self._hides_work = False
        self._has_reasoning = False
        self._shows_reasoning = False
        self._event_marker = b"\n" if style is EventStyle.OLLAMA else b"data:"
        self._events = 0
        self._merged_tokens = 0
        self._overlap = b""
        self._last_text_at = 0.0

    def feed(self, payload: bytes) -> None:
        before = self.tokens
        super().feed(payload)
        self.scan(final=False)
        if self.tokens > before:
            self._last_text_at = self._now()
        self._events += payload.count(self._event_marker)
        data = self._overlap + payload
        self._overlap = data[-_MAX_MARKER_BYTES:]
        if self._hidden_work.search(data):
            self._hides_work = True
        if b"reasoning" in data:
            self._has_reasoning |= _REASONING_ITEM.search(data) is not None
            self._shows_reasoning |= _REASONING_TEXT.search(data) is not None

    def max_output(self) -> int | None:
        """Return the output tokens to charge, or None if the stream may not show all of them."""
        if self._hides_work or (self._has_reasoning and not self._shows_reasoning):
            return None
        if not self.tokens or self._now() - self._last_text_at > MAX_SILENCE_SECONDS:
            return None
        # An event without text can still carry a token, as an ID or in log probabilities.
        return max(self.tokens + self._merged_tokens, self._events) + MARGIN_TOKENS

    def add(self, text: bytes) -> None:
        super().add(text)
        # Servers merge tokens that might begin a stop sequence, or that form a tool call or one
        # character. Only the size of such text limits the number of its tokens.
        is_character = not text.isascii() and len(text.decode(errors="replace").strip()) == 1
        if self._has_stops or is_character or len(text) > _MAX_TOKEN_BYTES:
            self._merged_tokens += len(text) - tokens_in(text)


def estimator_for(
    style: EventStyle, body: HeldBody, llm: LlmConfig, clock: Clock
) -> StreamEstimator | None:
    """Return an estimator for a call's stream, or None if the call asks for hidden work."""
    if any(map(body.is_on, body.present(HIDDEN_WORK_FIELDS))) or body.size_of("include_reasoning"):
        return None
    # The body does not show the stored history, or what a tool that is always on has done.
    has_history = any(mention.kind in (STORED_ID, STORED_ITEM_ID) for mention in body.mentions)
    if has_history or not IMPLICIT_TOOLS.isdisjoint(body.provider_tools()):
        return None
    has_stops = any(map(body.is_on, _STOP_FIELDS))
    if style is EventStyle.OLLAMA:
        options = body.value("options")
        has_stops = isinstance(options, dict) and bool(options.get("stop"))
    return StreamEstimator(style, clock, prompt=body.likely_prompt(llm), has_stops=has_stops)
