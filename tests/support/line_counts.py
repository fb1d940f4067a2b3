"""Measures work without a clock, by counting the lines of the product that each function runs."""

import contextlib
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from types import CodeType, FrameType
from typing import Any


class LineCounter:
    """Counts in the current thread, and in threads that start while `installed` is active."""

    def __init__(self) -> None:
        self._counts: Counter[CodeType] | None = None

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        previous = threading.gettrace()
        threading.settrace(self._on_call)
        try:
            yield
        finally:
            threading.settrace(previous)

    @contextlib.contextmanager
    def counting(self) -> Iterator[Counter[str]]:
        """Yield a counter that holds the lines by `module:function` once the block has ended."""
        by_name: Counter[str] = Counter()
        counts = self._counts = Counter()
        previous = sys.gettrace()
        sys.settrace(self._on_call)
        try:
            yield by_name
        finally:
            sys.settrace(previous)
            self._counts = None
        for code, lines in list(counts.items()):
            by_name[f"{code.co_filename.rpartition('/smartgw')[2]}:{code.co_qualname}"] += lines

    def _on_call(self, frame: FrameType, _event: str, _argument: object) -> Any:
        is_product = frame.f_globals.get("__name__", "").startswith("smartgw")
        is_generated = frame.f_code.co_filename == "<string>"  # all dataclasses share one name
        is_counted = is_product and not is_generated and self._counts is not None
        return self._on_line if is_counted else None

    def _on_line(self, frame: FrameType, _event: str, _argument: object) -> Any:
        if (counts := self._counts) is not None:
            counts[frame.f_code] += 1
        return self._on_line
