"""The creator of a stored credential. Workers import this module as part of an API key."""

from dataclasses import dataclass
from typing import Final

MAX_ANCESTORS: Final = 16
"""The length of the longest chain of API tokens that created each other."""


@dataclass(frozen=True, slots=True)
class Creator:
    """The caller that created a credential.

    Attributes:
        name: The caller's name in the audit log. Names can be reused, so it is only for display.
        tokens: The IDs of the caller's API token, of the token that created that one, and so on.
            The whole chain is stored, so that deleting a token in the middle does not break it.
    """

    name: str
    tokens: tuple[str, ...] = ()

    def after(self, previous: Creator) -> Creator:
        """Return the creator of a credential that this caller rotated. Both know a secret."""
        tokens = tuple(dict.fromkeys((*self.tokens, *previous.tokens)))
        return Creator(self.name, tokens[: 2 * MAX_ANCESTORS])


OPERATOR: Final = Creator("operator")
