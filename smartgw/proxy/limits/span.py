"""The length and precision of a sliding window.

This is a separate module because `window.py` is compiled, and mypyc does not support generated
methods.
"""

from dataclasses import dataclass
from typing import Final

from smartgw.base.clock import SECOND

_CELLS: Final = 240
_STEPS_PER_CELL: Final = 250
"""Subdivisions per cell, so that a timestamp's position in its cell fits in one byte."""


def span_length(seconds: float) -> int:
    """Return the `length` of the span for a number of seconds."""
    return round(seconds * SECOND)


@dataclass(frozen=True, slots=True)
class Span:
    """The length and precision of a window, in microseconds.

    Attributes:
        length: length of the window (t-length, t].
        cell: timestamps within one cell are merged into the last one. It is 1/240 of the length.
        step: precision of a merged timestamp, which is rounded up.
    """

    length: int
    cell: int
    step: int

    @classmethod
    def of(cls, seconds: float) -> Span:
        """Return the span for a length in seconds, at least 0.001."""
        length = span_length(seconds)
        step = max(1, -(-length // (_CELLS * _STEPS_PER_CELL)))
        return cls(length, step * _STEPS_PER_CELL, step)
