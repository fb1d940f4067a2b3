"""Checksums for a machine's JSON files, in which a changed bit would pass for another value."""

import json
import zlib
from collections.abc import Mapping
from typing import Any, Final

FIELD: Final = "checksum"


def with_checksum(document: Mapping[str, Any]) -> dict[str, Any]:
    """Return the document with a field that covers all of its other fields."""
    return {**document, FIELD: _checksum(document)}


def verified(document: object) -> dict[str, Any]:
    """The inverse of `with_checksum`. Raises ValueError if the document has changed."""
    if isinstance(document, dict):
        content = {name: value for name, value in document.items() if name != FIELD}
        if document.get(FIELD) == _checksum(content):
            return content
    raise ValueError("the checksum does not match")


def _checksum(content: Mapping[str, Any]) -> int:
    return zlib.crc32(json.dumps(content, sort_keys=True).encode())
