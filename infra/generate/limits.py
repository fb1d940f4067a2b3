"""Generates docs/reference/limits.md from the constants in the code.

Each file in `limit_tables/` is one chapter, with a table for each subject. A key names a limit, and
its value is text in which `{module.CONSTANT}` stands for a number. `:bytes`, `:seconds` and
`:percent` give the number a unit.
"""

import pkgutil
import re
import tomllib
from pathlib import Path
from typing import Final

FOLDER: Final = Path(__file__).with_name("limit_tables")
_CONSTANT: Final = re.compile(r"\{(smartgw[\w.]+)(?::(\w+))?\}")
_BYTES: Final = ((1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"), (1, "bytes"))
_SECONDS: Final = ((86_400, "day"), (3_600, "hour"), (60, "minute"), (1, "second"))


def render() -> str:
    """Render a section for each subject, in the order of the files' names."""
    sections = []
    for path in sorted(FOLDER.glob("*.toml")):
        for subject, limits in tomllib.loads(path.read_text()).items():
            rows = [f"| {name} | {_CONSTANT.sub(_value, text)} |" for name, text in limits.items()]
            sections.append(
                "\n".join([f"## {subject}", "", "| Limit | Value |", "|---|---|", *rows])
            )
    return "\n\n".join(sections)


def _value(match: re.Match[str]) -> str:
    number = pkgutil.resolve_name(match[1])
    match match[2]:
        case None:
            return _number(number)
        case "percent":
            return f"{_number(number * 100)}%"
        case "bytes":
            return " ".join(_in_largest_unit(number, _BYTES))
        case "seconds":
            count, unit = _in_largest_unit(number, _SECONDS)
            return f"{count} {unit}" if count == "1" else f"{count} {unit}s"
    raise ValueError(f"{match[0]}: the unit must be bytes, seconds or percent")


def _in_largest_unit(number: float, units: tuple[tuple[int, str], ...]) -> tuple[str, str]:
    """Return the count and name of the largest unit that expresses the number exactly."""
    size, name = next((unit for unit in units if number and number % unit[0] == 0), units[-1])
    return _number(number / size), name


def _number(number: float) -> str:
    return f"{number:,.12g}"
