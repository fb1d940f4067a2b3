"""Formats rules and other records as TOML, in the layout that the documentation uses."""

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from pydantic import Field

from smartgw.control.api.models import Model
from smartgw.proxy.plugins.scrypt import MASK_PREFIX, mask_hashes

_BARE_KEY: Final = re.compile("[A-Za-z0-9_-]+")
_MASKED_HASH: Final = re.compile(rf'("{MASK_PREFIX}\w+",) ')
"""Ends a line in a diff, so that the diff shows whose password has changed."""
_MAX_LINE: Final = 100
_MAX_DEPTH: Final = 100
"""Bounds the recursion. Deeper values, which only a Python plugin can have, stay JSON."""
type _Path = tuple[str, ...]
"""The keys that lead to a value, with "*" for an item of an inline list."""


def format_rules(rules: Mapping[str, Any]) -> str:
    """Return valid rules as TOML, with a section for each plugin, route and upstream."""
    sections = {name: rules.get(name) or {} for name in ("plugins", "routes", "upstreams")}
    top_level = {name: value for name, value in rules.items() if not sections.get(name)}
    blocks = [[*_pairs(top_level, ())]]
    for name in ("plugins", "routes"):
        blocks += ([f"[[{name}]]", *_pairs(entry, (name,))] for entry in sections[name])
    for name, upstream in sections["upstreams"].items():
        blocks.append([f"[upstreams.{_key(name)}]", *_pairs(upstream, ("upstreams", name))])
    return "\n".join("\n".join(lines) + "\n" for lines in blocks if lines)


def _pairs(table: Mapping[str, Any], path: _Path) -> Iterator[str]:
    """Yield `key = value` for each field of a table.

    TOML has no null. In a match condition `false` means the same, and elsewhere a missing field
    does. The settings of a Python plugin have no equivalent, so their `null` stays: the parser
    then points to it, which is better than silently changing the settings.
    """
    is_condition = path[:2] == ("routes", "match") and len(path) == 4
    for name, value in table.items():
        if value is None and is_condition:
            yield f"{_key(name)} = false"
        elif value is not None or {"python", "settings"} <= {*path}:
            yield f"{_key(name)} = {_value(value, (*path, name))}"


def _value(value: object, path: _Path) -> str:
    if isinstance(value, dict) and len(path) < _MAX_DEPTH:
        pairs = ", ".join(_pairs(value, path))
        return f"{{ {pairs} }}" if pairs else "{}"
    if isinstance(value, list) and len(path) < _MAX_DEPTH:
        items = [_value(item, (*path, "*")) for item in value]
        line = f"[{', '.join(items)}]"
        if len(line) <= _MAX_LINE:
            return line
        return "[\n" + "".join(f"  {item},\n" for item in items) + "]"
    # JSON's strings, numbers and booleans are valid TOML, except for an unescaped DEL.
    return json.dumps(value, ensure_ascii=False).replace("\x7f", r"\u007f")


def _key(name: str) -> str:
    return name if _BARE_KEY.fullmatch(name) else _value(name, ())


class RecordText(Model):
    """Two versions of a record as TOML, with a placeholder for each password hash."""

    before: str = Field(examples=["limit = 600\n"], description="Empty if the record is new.")
    after: str = Field(examples=["limit = 60\n"], description="Empty if the record is deleted.")


def with_text(records: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Add `text`, a `RecordText`, to each record's JSON values `record`, `before` and `after`."""
    sides = ("before", "after")
    return [
        {**item, "text": {side: _format_record(item["record"], item[side]) for side in sides}}
        for item in records
    ]


def _format_record(path: str, value: object) -> str:
    if not isinstance(value, dict):
        text = "" if value is None else _value(value, ())
    elif path.partition("/")[0] in ("rules", "plugins", "policies"):
        text = format_rules(value)
    else:
        text = "".join(f"{line}\n" for line in _pairs(value, ()))
    masked = mask_hashes(text.encode(errors="replace")).decode()
    return _MASKED_HASH.sub(r"\1\n  ", masked)
