"""Suggests the closest match for a mistyped name."""

import difflib
from collections.abc import Container, Iterable

_SYNONYMS = (
    ("create", "add", "make", "new"),
    ("delete", "revoke", "remove", "rm"),
    ("list", "ls"),
    ("show", "get", "describe", "inspect"),
    ("set", "update", "edit"),
    ("check", "verify", "validate"),
    ("api-keys", "keys"),
    ("certs", "certificates"),
)
"""Words with the same meaning. Spelling alone would mislead, such as `resume` for `remove`."""


def nearest(
    text: str, names: Iterable[str], *, cutoff: float = 0.65, risky: Container[str] = ()
) -> str | None:
    """Return the most similar name, ignoring case, or None if none is similar.

    Args:
        text: What the user typed.
        names: The valid names.
        cutoff: The minimum similarity, from 0 to 1.
        risky: Names that match only a synonym, or the same letters in another order.
    """
    folded = {name.casefold(): name for name in names}
    for synonym in (word for group in _SYNONYMS if text in group for word in group):
        if synonym in folded:
            return folded[synonym]
    if text.startswith("--"):
        cutoff = max(cutoff, 0.75)  # the dashes alone make any two options look alike
    matches = difflib.get_close_matches(text.casefold(), folded, cutoff=cutoff)
    matches = [name for name in matches if name not in risky or sorted(name) == sorted(text)]
    # Prefer transposed letters, the most likely typo. difflib rates `esat` as equally close to
    # `west` and `east`.
    matches.sort(key=lambda name: sorted(name) != sorted(text.casefold()))
    return folded[matches[0]] if matches else None


def did_you_mean(text: str, names: Iterable[str]) -> str:
    """Return an error suffix such as "; did you mean shop?", or "" if no name is similar."""
    match = nearest(text, names)
    return "" if match is None else f"; did you mean {match}?"
