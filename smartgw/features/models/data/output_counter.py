"""Estimates the output tokens of responses that report no usage."""

import re
from collections.abc import Callable
from typing import Final

from smartgw.features.models.data.operations import EventStyle

type Clock = Callable[[], float]

_SCAN_BATCH_BYTES: Final = 8_192
"""Bytes to buffer before scanning. A shorter response that reports usage is never scanned."""
_MAX_KEY: Final = 64
"""Bytes to keep between scans, because they may be the start of a field name."""
_MAX_TOKEN: Final = 16
"""Text up to this many bytes may be a single token."""
_BYTES_PER_TOKEN: Final = 4
"""A typical ratio rather than the worst case, so that a response that stays within its cap costs
roughly the reserved amount.
"""


def _strings_of(names: bytes) -> re.Pattern[bytes]:
    """Return a pattern that captures the name and (possibly truncated) value of these fields."""
    return re.compile(rb'"(%b)"\s{0,8}:\s{0,8}"([^"\\]*+(?>\\.[^"\\]*+)*+)' % names)


_TEXT: Final = _strings_of(
    b"content|text|reasoning|reasoning_content|thinking|refusal|arguments|partial_json"
)
_DELTA: Final = _strings_of(b"delta")
"""A Responses stream repeats its text in summary events, so only the deltas count."""
_OLLAMA_TEXT: Final = _strings_of(b"content|response|thinking|name")
"""The arguments of a tool call are an object, so its name shows that there was output."""


class OutputCounter:
    """Counts the generated text in a response, in bounded memory. Call `flush` before reading.

    Attributes:
        pieces: the number of nonempty strings of generated text. Each is at least one token.
        tokens: the estimated number of tokens in those strings.
        first_token_at: the `clock` time at which a stream's first generated text arrived, or None.
    """

    __slots__ = (
        "_buffer",
        "_clock",
        "_last_name",
        "_last_text",
        "_pattern",
        "_tail",
        "first_token_at",
        "pieces",
        "tokens",
    )

    def __init__(self, style: EventStyle, *, streamed: bool, clock: Clock | None = None) -> None:
        self.pieces = 0
        self.tokens = 0
        self.first_token_at: float | None = None
        self._clock = clock if streamed else None
        self._tail = b""
        self._pattern = _DELTA if streamed and style is EventStyle.RESPONSES else _TEXT
        if style is EventStyle.OLLAMA:
            self._pattern = _OLLAMA_TEXT
        self._buffer = bytearray()
        self._last_name = b""
        self._last_text = b""

    def feed(self, payload: bytes) -> None:
        """Consume the next chunk of the response."""
        if self.first_token_at is None and self._clock is not None and self._has_text(payload):
            self.first_token_at = self._clock()
        self._buffer.extend(payload)
        if len(self._buffer) >= _SCAN_BATCH_BYTES:
            self.scan(final=False)

    def flush(self) -> None:
        """Count the text that is still buffered."""
        self.scan(final=True)

    def _has_text(self, payload: bytes) -> bool:
        # Servers send the role, pings and other events without text before the prompt is processed.
        data = self._tail + payload
        self._tail = data[-_MAX_KEY:]
        return any(match[2] for match in self._pattern.finditer(data))

    def add(self, text: bytes) -> None:
        """Count a string of generated text, or a part of a long one."""
        self.tokens += tokens_in(text)

    def scan(self, *, final: bool) -> None:
        """Count the buffered text. Unless `final`, keep what may continue in the next chunk."""
        data = bytes(self._buffer)
        rest = data[-_MAX_KEY:]
        for match in self._pattern.finditer(data):
            name: bytes = match[1]
            text: bytes = match[2]
            end = match.end()
            if final or data[end : end + 1] == b'"':
                self._count(name, text)
                rest = data[max(end, len(data) - _MAX_KEY) :]
            elif len(text) <= _MAX_KEY:
                rest = data[match.start() : end + 1]
            else:
                # The string continues in the next part, perhaps in the middle of an escape.
                self.add(text)
                rest = b'"%b":"%b' % (name, data[end : end + 1])
        self._buffer = bytearray(b"" if final else rest)

    def _count(self, name: bytes, text: bytes) -> None:
        # Some engines send their reasoning under two names.
        if text and (name == self._last_name or text != self._last_text):
            self.pieces += 1
            self.add(text)
            self._last_name = name
            self._last_text = text if len(text) <= _MAX_KEY else b""


def tokens_in(text: bytes) -> int:
    """Return the typical number of tokens in a string of generated text."""
    by_size = len(text) // _BYTES_PER_TOKEN if len(text) > _MAX_TOKEN else 1
    return max(by_size, len(text.split()))
