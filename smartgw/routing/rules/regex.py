"""Regular expressions for matches. RE2 takes linear time, whatever the expression and input."""

import re
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from typing import Any, Final

lazy import re2

from smartgw_hosts.cache import MIB, Memo

MAX_REGEXES: Final = 200
"""Maximum number of different expressions per app."""
MAX_LENGTH: Final = 1_024
_MAX_INSTRUCTIONS: Final = 1_000
_MAX_GROUPS: Final = 16
_MAX_MEMORY: Final = 64 << 10
_RANGE_BYTES: Final = 64
_CALL_COST: Final = 60
_STEPS_PER_WORK_UNIT: Final = 32
_TOO_COMPLEX: Final = "is too complex; use smaller repetition counts, or split it"
_CLEARS_FLAG: Final = re.compile(r"\(\?[a-zA-Z]*-")


@dataclass(unsafe_hash=True)
class Regex:
    """An expression that must match a whole value. Raises ValueError if it is not supported.

    It compares bytes, and `.` matches every byte, so that neither a line break nor invalid UTF-8
    can keep a guarded route from matching.

    Attributes:
        groups: the number of each capture group, by its number as text and by its name.
    """

    text: str

    def __post_init__(self) -> None:
        self._compiled = _COMPILED[self.text]
        self._size: int = self._compiled.programsize
        self._ignores_case = self.text.startswith("(?i)") and not _CLEARS_FLAG.search(self.text)
        self._range = _match_range(self._compiled)
        self.groups = {str(number): number for number in range(1, self._compiled.groups + 1)}
        for name, number in self._compiled.groupindex.items():
            self.groups[name.decode("latin-1")] = number
        folded = "".join(each if each.isascii() else each.upper().casefold() for each in self.text)
        folded = "(?i)" + folded.removeprefix("(?i)")
        self._caseless = None if folded == self.text else Regex(folded)

    @property
    def caseless(self) -> Regex:
        """The equivalent for case-folded values."""
        return self._caseless or self

    def may_match(self, value: bytes) -> bool:
        """Rule out most values by their first bytes, which is much cheaper than `matches`."""
        if self._range is None:
            return True
        lowest, highest = self._range
        start = value[:_RANGE_BYTES]
        if self._ignores_case:
            return lowest <= start.upper() and start.lower() <= highest
        return lowest <= start <= highest

    def may_be_path(self) -> bool:
        """Return False if no matching value starts with a slash."""
        return self._range is None or self._range[0][:1] <= b"/" <= self._range[1]

    def lowest_value(self) -> bytes:
        """Return a lower bound of the matching values, which is often the shortest of them."""
        return b"" if self._range is None else self._range[0]

    def common_prefix(self) -> bytes:
        """Return bytes with which every matching value starts."""
        lowest, highest = self._range or (b"", b"")
        if highest[-1:] > b"\0" and not self.matches(highest):
            # The values of `/a/.*` end just below the bound `/a0`, so they all start with `/a/`.
            highest = highest[:-1] + bytes([highest[-1] - 1])
        pairs = zip(lowest, highest, strict=False)
        return bytes(low for low, _ in takewhile(lambda pair: pair[0] == pair[1], pairs))

    def cost(self, value: bytes) -> int:
        """Return the work units (see index.py) if every instruction has to read every byte."""
        return _CALL_COST + self._size * len(value) // _STEPS_PER_WORK_UNIT

    def matches(self, value: bytes) -> bool:
        return self._compiled.fullmatch(value) is not None

    def captures(self, value: bytes) -> dict[str, bytes]:
        """Return the text of each group in a value that matches. Unused groups are empty."""
        found = self._compiled.fullmatch(value)
        return {name: found[number] or b"" for name, number in self.groups.items()}


def _compile(text: str) -> Any:
    if len(text.removeprefix("(?i)").encode()) > MAX_LENGTH:
        raise ValueError(f"is longer than {MAX_LENGTH} bytes; split it")
    # These classes make no sense for bytes, and each can take 10 ms to compile.
    if re.search(r"\\[pP]", text):
        raise ValueError(r"has a Unicode class (\p); use [^/] or list the characters")
    # RE2 expands repetitions before it checks its memory limit.
    if sum(map(int, re.findall(r"[{,]([0-9]+),?\}", text))) > _MAX_INSTRUCTIONS:
        raise ValueError(_TOO_COMPLEX)
    options = re2.Options()
    options.encoding = re2.Options.Encoding.LATIN1
    options.dot_nl = True
    options.log_errors = False
    options.max_mem = _MAX_MEMORY
    try:
        compiled = re2.compile(text.encode(), options)
    except re2.error as error:
        reason = error.args[0].decode(errors="replace").partition(":")[0]
        fix = "use RE2 syntax, which has no lookarounds or backreferences"
        raise ValueError(f"is not a valid regular expression ({reason}); {fix}") from None
    re2.purge()  # RE2's own cache would keep 128 expressions, including those refused below
    if compiled.programsize > _MAX_INSTRUCTIONS:
        raise ValueError(_TOO_COMPLEX)
    if compiled.groups > _MAX_GROUPS:
        raise ValueError(f"has more than {_MAX_GROUPS} capture groups; write some as (?:...)")
    return compiled


_COMPILED: Final[Memo[str, Any]] = Memo(_compile, 4 * MIB, lambda text: _MAX_MEMORY + len(text))


def _match_range(compiled: Any) -> tuple[bytes, bytes] | None:
    """Return bounds between which all matching values sort, if there are any."""
    # RE2 computes wrong bounds for a word boundary after a literal prefix, as in `^/a\b.*`.
    if rb"\b" in compiled.pattern.lower():
        return None
    with suppress(re2.error):
        lowest, highest = compiled.possiblematchrange(_RANGE_BYTES)
        return (lowest[:_RANGE_BYTES], highest) if highest else None
    return None
