"""Reads the members of the JSON objects in rules, and collects all that is wrong with them."""

import json
from collections.abc import Iterator, Mapping
from typing import Final

from smartgw.routing.rules.document import RulesFault

_MOST_SHOWN: Final = 60


class RulesForm:
    """Reads the members of one object.

    A wrong member becomes a fault, and the caller gets a harmless value for it. Call `end` last: it
    refuses the members that were not read.
    """

    def __init__(self, value: object, pointer: str, faults: list[RulesFault]) -> None:
        """`pointer` is the JSON pointer of the object. Faults are added to `faults`."""
        self.pointer = pointer
        self.faults = faults
        self._known: list[str] = []
        self._members: Mapping[str, object] = {}
        if isinstance(value, Mapping):
            self._members = value
        else:
            self.refuse("", f"{shown(value)} is not an object; write {{...}}")

    def __iter__(self) -> Iterator[str]:
        return iter(self._members)

    def refuse(self, name: str, message: str) -> None:
        """Add a fault of a member, or of the object itself if `name` is empty."""
        self.fault(self.pointer_of(name) if name else self.pointer, message)

    def fault(self, pointer: str, message: str) -> None:
        """Add a fault of any place."""
        self.faults.append(RulesFault(pointer, message))

    def pointer_of(self, name: str) -> str:
        """Return the JSON pointer of a member (RFC 6901)."""
        return f"{self.pointer}/{name.replace('~', '~0').replace('/', '~1')}"

    def end(self) -> None:
        """Refuse the members that were not read."""
        known = dict.fromkeys(self._known)
        for name in self._members:
            if name not in known:
                self.refuse(name, f"is unknown; the members are {', '.join(known) or 'none'}")

    def value(self, name: str) -> object:
        """Return a member as it is, or None if it is missing."""
        self._known.append(name)
        return self._members.get(name)

    def number(self, name: str, least: int, most: int, default: int | None = None) -> int:
        """Return a whole number. Without a default it must be there."""
        value = self.value(name)
        if name not in self._members and default is not None:
            return default
        if isinstance(value, int) and not isinstance(value, bool) and least <= value <= most:
            return value
        self._misfit(name, f"a number from {least} to {most}")
        return least

    def flag(self, name: str, default: bool = False) -> bool:
        """Return true or false."""
        value = self.value(name)
        if name not in self._members or isinstance(value, bool):
            return default if value is None else value is True
        self._misfit(name, "true or false")
        return default

    def text(self, name: str, most: int, default: str | None = None) -> str:
        """Return a text of at most so many bytes. Without a default it must be there."""
        value = self.value(name)
        if name not in self._members and default is not None:
            return default
        if isinstance(value, str) and is_text(value, most):
            return value
        self._misfit(name, f"a text of at most {most} bytes")
        return ""

    def entries(self, name: str, most: int, least: int = 1) -> list[tuple[str, object]]:
        """Return the entries of a list, each with its pointer. A missing list is empty."""
        value = self.value(name)
        if name not in self._members:
            return []
        if not isinstance(value, list):
            self.refuse(name, f"is not a list; write [{shown(value)}]")
            return []
        if not least <= len(value) <= most:
            self.refuse(name, f"has {len(value):,} entries; write {least:,} to {most:,}")
            return []
        return [(f"{self.pointer_of(name)}/{number}", entry) for number, entry in enumerate(value)]

    def texts(self, name: str, most: int) -> list[tuple[str, str]]:
        """Return the texts of a list, each with its pointer. A missing list is empty."""
        found = []
        for pointer, text in self.entries(name, most):
            if isinstance(text, str) and is_text(text, 8_192):
                found.append((pointer, text))
            else:
                self.fault(pointer, f"{shown(text)} is not a text")
        return found

    def form(self, name: str) -> "RulesForm":
        """Return the reader of an object in this one. A missing object is empty."""
        value = self.value(name) if name in self._members else {}
        self._known.append(name)
        return RulesForm(value, self.pointer_of(name), self.faults)

    def _misfit(self, name: str, wanted: str) -> None:
        if name in self._members:
            self.refuse(name, f"{shown(self._members[name])} does not fit; write {wanted}")
        else:
            self.refuse(name, f"is missing; write {wanted}")


def shown(value: object) -> str:
    """Return a value as it stands in errors: as JSON, cut if it is long."""
    text = json.dumps(value, ensure_ascii=False, default=str)
    return text if len(text) <= _MOST_SHOWN else f"{text[: _MOST_SHOWN - 3]}..."


def is_text(text: str, most: int) -> bool:
    """Return whether a text has at most so many bytes. Half a surrogate pair is no text."""
    try:
        return len(text.encode()) <= most
    except UnicodeEncodeError:
        return False
