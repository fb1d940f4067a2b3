"""Generates docs/reference/rules.md from rules.toml."""

import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from infra.generate.formatting import block, literal, paragraphs, table
from smartgw.proxy.plugins.registry import PLUGINS

_TYPES = {
    "custom": "",
    "boolean": "boolean",
    "integer": "integer, {minimum:,} to {maximum:,}",
    "string": "string, up to {maximum:,} bytes",
    "list": "list, up to {maximum:,} entries",
    "strings": "list, up to {maximum:,} strings",
    "table": "table",
}
"""How the page shows each type of rules.toml."""


def load_source() -> dict[str, Any]:
    """Return rules.toml, with a complete example and a pointer for each plugin."""
    source = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())
    for name, section in source["plugin"].items():
        section.update(example=f"[[plugins]]\n{section['example']}", pointer=f"/plugins/0/{name}")
    return source


def render() -> str:
    """Render the sections for the document, routes, upstreams and plugins."""
    source = load_source()
    assert set(source["plugin"]) == set(PLUGINS), "rules.toml must describe every plugin"
    parts = []
    for section in source["section"]:
        parts += [section["heading"], section["text"].strip(), *_fields(section)]
    for name, section in sorted(source["plugin"].items()):
        guard = " This plugin is a [guard](#plugins)." if PLUGINS[name].guard else ""
        parts += [f"### `{name}`", section["text"].strip() + guard]
        parts += _fields(section)
    return paragraphs(parts)


def _fields(section: Mapping[str, Any]) -> Iterator[str]:
    if "example" not in section:
        return
    rows = []
    for name, description in section.get("fields", {}).items():
        spec = section["types"][name]
        declared = _TYPES[spec["type"]].format(**spec), _default(spec)
        kind, default = section.get("overrides", {}).get(name, declared)
        assert kind, f"rules.toml needs an override with the type of {name}"
        rows.append((f"`{name}`", kind, default, description))
    yield block(section["example"], "toml")
    yield table(("Field", "Type", "Default", "Description"), rows)


def _default(spec: Mapping[str, Any]) -> str:
    if spec.get("required"):
        return "required"
    return "" if spec.get("default", "") == "" else literal(spec["default"])
