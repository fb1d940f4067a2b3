"""Catalogs for the tests that are not about their callers."""

from collections.abc import Mapping
from typing import Any


def open_if_catalog(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return an app's fields. A catalog that names no callers admits calls without a key."""
    return {"callers": ["anyone"], **fields} if fields.get("catalog") else dict(fields)
