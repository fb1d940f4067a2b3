"""Markdown helpers for the reference generators."""

import json
import re
from collections.abc import Iterable, Sequence

_PAGE = re.compile(r"\bdocs/([\w/-]+\.md(?:#[\w-]+)?)")


def paragraphs(parts: Iterable[str]) -> str:
    """Join the non-empty parts with blank lines."""
    return "\n\n".join(part for part in parts if part)


def table(headers: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table, or an empty string if there are no rows."""
    body = [_row(row) for row in rows]
    return "\n".join([_row(headers), "|---" * len(headers) + "|", *body]) if body else ""


def _row(cells: Sequence[str]) -> str:
    return "| " + " | ".join(cell.replace("|", r"\|") for cell in cells) + " |"


def block(text: str, language: str) -> str:
    """Return a fenced code block."""
    return f"```{language}\n{text.strip()}\n```"


def literal(value: object) -> str:
    """Format a JSON value as inline code."""
    return f"`{json.dumps(value, ensure_ascii=False)}`"


def prose(text: str) -> str:
    """Convert a description from the code to one line of Markdown, where page names are links."""
    parts = " ".join(text.split()).split("`")
    parts[::2] = [
        _PAGE.sub(r"[\1](../\1)", part.replace("*", r"\*").replace("<", "&lt;"))
        for part in parts[::2]
    ]
    return "`".join(parts)
