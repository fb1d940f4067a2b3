"""Extracts code blocks from Markdown pages."""

import re
from pathlib import Path


def blocks(path: Path, language: str) -> list[str]:
    """Return a page's fenced code blocks in one language, with list indentation removed."""
    matches = re.findall(
        rf"^( *)```{language}\n(.*?)^ *```$", path.read_text(), re.MULTILINE | re.DOTALL
    )
    return [re.sub(f"^{indent}", "", text, flags=re.MULTILINE) for indent, text in matches]
