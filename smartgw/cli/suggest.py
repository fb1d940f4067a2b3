"""Suggests the closest match for a mistyped name (12.4)."""

import difflib
from collections.abc import Iterable

_SYNONYMS = {"remove": "delete", "rm": "delete", "add": "create", "make": "create"}
"""Overrides for words whose closest match would mislead, such as `resume` for `remove`."""


def nearest(text: str, names: Iterable[str]) -> str | None:
    """Return the most similar name, ignoring case, or None if none is similar."""
    folded = {name.casefold(): name for name in names}
    if (synonym := _SYNONYMS.get(text)) in folded:
        return synonym
    matches = difflib.get_close_matches(text.casefold(), folded, cutoff=0.65)
    # Prefer transposed letters, the most likely typo. difflib rates `esat` as equally close to
    # `west` and `east`.
    matches.sort(key=lambda name: sorted(name) != sorted(text.casefold()))
    return folded[matches[0]] if matches else None


def did_you_mean(text: str, names: Iterable[str]) -> str:
    """Return an error suffix such as "; did you mean shop?", or "" if no name is similar."""
    match = nearest(text, names)
    return "" if match is None else f"; did you mean {match}?"
