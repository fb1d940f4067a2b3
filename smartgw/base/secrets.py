"""Finds secret references in plugin settings.

A reference is the last word of a string, as in `secret:stripe` or `Bearer secret:stripe`.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

NAME_PATTERN: Final = "[A-Za-z0-9][A-Za-z0-9_-]{0,62}"
MAX_REVEALED_BYTES: Final = 1 << 20
"""Limit on the total size of the secrets in one rules document, counting every use."""
_IN_TEXT: Final = re.compile(rf"(?<![^ ])secret:({NAME_PATTERN})\Z")
_IN_JSON: Final = re.compile(rf'(?<!\\")(?<=[" ])secret:({NAME_PATTERN})"(?!:)'.encode())

type Reveal = Callable[[str], str]
"""Looks up a secret's value by name. Raises LookupError with the reason."""


_SEAL_BYTES: Final = 12 + 24 + 16
"""Encryption overhead before base64 encoding: the key id, the nonce and the tag."""


def check_secret_name(name: object) -> str:
    """Validate and return a secret name. Raises ValueError."""
    if not isinstance(name, str) or not re.fullmatch(NAME_PATTERN, name):
        raise ValueError("a secret name must be 1 to 63 letters, digits, - and _")
    return name


def split_secret_reference(text: str) -> tuple[str, str | None]:
    """Split a string into its prefix and the referenced secret's name (None if there is none)."""
    match = _IN_TEXT.search(text)
    return (text, None) if match is None else (text[: match.start()], match[1])


def find_secret_references(document: bytes | None) -> list[str]:
    """Return the secret names referenced in a compact JSON document, including duplicates."""
    if not document or b"secret:" not in document:
        return []
    return [name.decode() for name in _IN_JSON.findall(document)]


SECRETS: Final = "secrets"


@dataclass(frozen=True, slots=True)
class Secret:
    """An encrypted value. `tenant` is None for a secret that global plugins use."""

    tenant: str | None
    name: str
    sealed: str

    @property
    def key(self) -> str:
        return secret_key(self.tenant, self.name)

    @property
    def size(self) -> int:
        """The length of the value in bytes, which is known without decrypting it."""
        return max(0, len(self.sealed) * 3 // 4 - _SEAL_BYTES)


def secret_key(tenant: str | None, name: str) -> str:
    """Return a secret's storage key. `_` stands for no tenant, and is never a tenant id."""
    return f"{SECRETS}.{tenant or '_'}.{name}"
