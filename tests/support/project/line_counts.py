"""Measures work without a clock, by counting the lines of the product that each function runs."""

import contextlib
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from types import CodeType, FrameType
from typing import Any


class _Function:
    """The lines that one function has run."""

    __slots__ = ("code", "lines")

    def __init__(self, code: CodeType) -> None:
        self.code = code  # which also keeps its id from being reused
        self.lines = 0

    def on_line(self, _frame: FrameType, _event: str, _argument: object) -> Any:
        self.lines += 1
        return self.on_line


class LineCounter:
    """Counts in the current thread, and in threads that start while `installed` is active."""

    def __init__(self) -> None:
        # By the id of the code, because hashing a code object reads all of it.
        self._functions: dict[int, _Function] | None = None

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
        functions = self._functions = {}
        previous = sys.gettrace()
        sys.settrace(self._on_call)
        try:
            yield by_name
        finally:
            sys.settrace(previous)
            self._functions = None
        for function in list(functions.values()):
            file = function.code.co_filename.rpartition("/smartgw")[2]
            by_name[f"{file}:{function.code.co_qualname}"] += function.lines

    def _on_call(self, frame: FrameType, _event: str, _argument: object) -> Any:
        code, functions = frame.f_code, self._functions
        if functions is None:
            return None
        if (function := functions.get(id(code))) is None:
            is_product = frame.f_globals.get("__name__", "").startswith("smartgw")
            is_generated = code.co_filename == "<string>"  # all dataclasses share one name
            if not is_product or is_generated:
                return None
            function = functions[id(code)] = _Function(code)
        return function.on_line
