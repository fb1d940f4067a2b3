"""The typed form of stored rules and policies, which every check and report reads.

It comes from the parser that workers use, so that rules mean the same to both. Parsing the largest
documents takes a few hundred milliseconds. Results are therefore cached, and the API fills the
caches in a thread before it checks a change on the event loop (see `preparation.py`).
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from hashlib import blake2b
from threading import Lock
from typing import Final

from smartgw.proxy.app_rules import read
from smartgw.routing.rules.document import Rules
from smartgw_hosts.protocol.strict_json import parse_object

_ENTRY_SIZE: Final = 256
_REGEX_SIZE: Final = 20_000
"""The bytes that a cache entry and a compiled expression take."""
_PARSED_BASE_SIZE: Final = 2_000
_PARSED_SIZE_FACTOR: Final = 10
"""Parsed rules take a base size, plus this multiple of their document's size."""
_MIN_ENTRIES: Final = 2
"""The rules before and after a change must stay cached while it is checked, however large."""


class DocumentCache[T]:
    """A thread-safe LRU cache of values that depend only on the content of some documents."""

    def __init__(self, max_size: int) -> None:
        self.max_size = max_size
        self._size = 0
        self._entries: OrderedDict[bytes, tuple[T, int]] = OrderedDict()
        self._lock = Lock()

    def get(
        self, documents: Iterable[bytes], compute: Callable[[], T], size_of: Callable[[T], int]
    ) -> T:
        """Return the cached value, or compute it. `size_of` returns the bytes that it takes."""
        key = blake2b(b"".join(blake2b(each).digest() for each in documents)).digest()
        with self._lock:
            if key in self._entries:
                self._entries.move_to_end(key)
                return self._entries[key][0]
        value = compute()
        size = size_of(value)
        with self._lock:
            if key not in self._entries:
                self._entries[key] = value, _ENTRY_SIZE + size
                self._size += _ENTRY_SIZE + size
            while self._size > self.max_size and len(self._entries) > _MIN_ENTRIES:
                _, (_, evicted_size) = self._entries.popitem(last=False)
                self._size -= evicted_size
        return value


_RULES: Final = DocumentCache[Rules | None](6 << 20)
_NO_RULES: Final = Rules()


def parse_rules(document: bytes | None) -> Rules | None:
    """Return the rules in a document, or None if this gateway cannot read them.

    Args:
        document: The result of `get_rules` or `effective_rules`, or the content of a policy.
            Secrets are not resolved, so the result cannot serve requests.
    """
    if document is None:
        return _NO_RULES
    size = _PARSED_SIZE_FACTOR * len(document) + _REGEX_SIZE * document.count(b'"regex"')
    return _RULES.get([document], lambda: _parse(document), lambda _: _PARSED_BASE_SIZE + size)


def readable_rules(document: bytes | None) -> Rules:
    """Like `parse_rules`, but unreadable rules count as empty, because they serve no request."""
    return parse_rules(document) or _NO_RULES


def _parse(document: bytes) -> Rules | None:
    try:
        return read(parse_object(document), strict=False)
    except ValueError:
        return None
