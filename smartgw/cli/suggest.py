"""Suggests the nearest name for a mistyped one (12.4)."""

import difflib
from collections.abc import Iterable

_SYNONYMS = {"remove": "delete", "rm": "delete", "delete": "remove"}
"""Words whose most similar name would mislead: `remove` is not `resume`."""


def nearest(text: str, names: Iterable[str]) -> str | None:
    """Return the most similar name, ignoring case, or None if none is similar."""
    folded = {name.casefold(): name for name in names}
    if (same := _SYNONYMS.get(text)) in folded:
        return same
    found = difflib.get_close_matches(text.casefold(), folded, cutoff=0.65)
    # Swapped letters are the likeliest slip: `esat` is as similar to `west` as to `east`.
    found.sort(key=lambda name: sorted(name) != sorted(text.casefold()))
    return folded[found[0]] if found else None


def did_you_mean(text: str, names: Iterable[str]) -> str:
    """Return the end of an error about `text`: "; did you mean shop?", or ""."""
    found = nearest(text, names)
    return "" if found is None else f"; did you mean {found}?"
