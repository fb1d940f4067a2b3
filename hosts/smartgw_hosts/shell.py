"""Formats the commands that messages tell people to run."""

import shlex
from string.templatelib import Template


def shell(text: Template) -> str:
    """Return text with a command in it, in which each value is quoted as one word.

    A list becomes one word for each item, and a nested template is inserted as more of the command.
    """
    return "".join(part if isinstance(part, str) else _words(part.value) for part in text)


def _words(value: object) -> str:
    match value:
        case Template():
            return shell(value)
        case list() | tuple():
            return shlex.join(map(str, value))
        case _:
            return shlex.quote(str(value))
