"""Finds the line of a JSON pointer in a TOML or JSON file, for error messages."""

import json
import re
import tomllib
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

_TOKEN: Final = re.compile(
    r"""
      \#[^\n]*
    | "{3}(?>[^"\\]|\\.|"(?!""))*+"{3,5}
    | '{3}.*?'{3,5}
    | "(?>[^"\\]|\\.)*+"
    | '[^']*'
    | [\n\[\]{}=:,.]
    | [^\s\[\]{}=:,."'\#]+
    """,
    re.VERBOSE | re.DOTALL,
)
_MAX_DEPTH: Final = 12
"""Deeper values get the line of their ancestor, which bounds the memory for hostile input."""
type _Path = tuple[str, ...]


class SourceLines:
    """The line numbers of the keys and list items in a valid TOML or JSON document."""

    def __init__(self, text: str) -> None:
        self._lines: dict[_Path, int] = {}
        self._table_counts: dict[_Path, int] = {}
        self._tokens = list(_tokens(text))[::-1]
        self._is_json = text.lstrip().startswith("{")
        # Line numbers are only an aid, so an incomplete result is better than a second error.
        with suppress(IndexError, ValueError, RecursionError):
            if self._is_json:
                self._skip("\n")
                self._value(())
            else:
                self._document()

    def line_of(self, pointer: str) -> int | None:
        """Return the line of a JSON pointer, or of its closest ancestor if the key is missing."""
        parts = pointer.split("/")[1:]
        return self.line_of_path(
            tuple(each.replace("~1", "/").replace("~0", "~") for each in parts)
        )

    def line_of_path(self, path: _Path) -> int | None:
        """Like `line_of`, for a sequence of keys and list indexes."""
        while path and path not in self._lines:
            path = path[:-1]
        return self._lines.get(path)

    def locate(self, file: str, pointer: str) -> str:
        """Return `FILE:LINE` for a JSON pointer, or `FILE` if the line is unknown."""
        line = self.line_of(pointer)
        return file if line is None else f"{file}:{line}"

    def _peek(self) -> str:
        return self._tokens[-1][0] if self._tokens else ""

    def _skip(self, *tokens: str) -> int:
        count = 0
        while self._peek() in tokens:
            self._tokens.pop()
            count += 1
        return count

    def _document(self) -> None:
        table: _Path = ()
        self._skip("\n")
        while self._tokens:
            if brackets := self._skip("["):
                table = self._table_header(is_array=brackets == 2)
            else:
                self._pair(table)
            self._skip("\n")

    def _table_header(self, *, is_array: bool) -> _Path:
        line = self._tokens[-1][1]
        keys = self._keys()
        self._skip("]")
        path: _Path = ()
        for number, key in enumerate(keys, 1):
            path = (*path, key)
            self._lines.setdefault(path, line)
            if is_array and number == len(keys):
                self._table_counts[path] = self._table_counts.get(path, 0) + 1
            if path in self._table_counts:
                path = (*path, str(self._table_counts[path] - 1))
                self._lines.setdefault(path, line)
        return path

    def _keys(self) -> list[str]:
        keys = [self._key()]
        while self._skip("."):
            keys.append(self._key())
        return keys

    def _key(self) -> str:
        token = self._tokens.pop()[0]
        if self._is_json:
            return str(json.loads(token))
        return str(tomllib.loads(f"key = {token}")["key"]) if token[0] in "\"'" else token

    def _pair(self, path: _Path) -> None:
        line = self._tokens[-1][1]
        for key in self._keys():
            path = (*path, key)[:_MAX_DEPTH]
            self._lines.setdefault(path, line)
        self._skip("=", ":", "\n")
        self._value(path)

    def _value(self, path: _Path) -> None:
        first_token = self._tokens.pop()[0]
        if first_token not in ("[", "{"):
            # Numbers and dates consist of several tokens.
            while self._peek() not in ("", "\n", ",", "]", "}"):
                self._tokens.pop()
            return
        index = 0
        self._skip("\n")
        while self._peek() not in ("]", "}"):
            if first_token == "{":
                self._pair(path)
            else:
                item = (*path, str(index))[:_MAX_DEPTH]
                self._lines.setdefault(item, self._tokens[-1][1])
                self._value(item)
            index += 1
            self._skip("\n", ",")
        self._tokens.pop()


def _tokens(text: str) -> Iterator[tuple[str, int]]:
    """Yield each token except comments, with the line on which it starts."""
    line = 1
    for match in _TOKEN.finditer(text):
        token = match[0]
        if not token.startswith("#"):
            yield token, line
        line += token.count("\n")
