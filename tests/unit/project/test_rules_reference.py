"""The fields in infra/generate/rules.toml, the source of the schema of rules, match the parser."""

import re
import tomllib
from collections.abc import Mapping
from typing import Any

import pytest

from infra.generate.rules import load_source
from smartgw.proxy import app_rules
from smartgw.proxy.plugins.registry import PLUGINS
from smartgw.routing.rules.document import RulesRefused

Section = Mapping[str, Any]

SOURCE = load_source()
SECTIONS = {
    **{section["schema"]: section for section in SOURCE["section"] if "example" in section},
    **SOURCE["plugin"],
}
FIELDS = [
    pytest.param(section, path, spec, id=f"{name}.{path}")
    for name, section in SECTIONS.items()
    for path, spec in section.get("types", {}).items()
]
ABSENT = object()
WRONG_TYPE_ERRORS = {
    "boolean": "expected true or false",
    "integer": "expected a number from {minimum} to {maximum}",
    "string": "expected a string of at most {maximum} bytes",
    "table": "is not an object; use {{...}}",
}


def example_with(section: Section, path: str, value: object) -> dict[str, Any]:
    """Return a section's example with one field set, or removed if the value is `ABSENT`."""
    document = tomllib.loads(section["example"])
    *parents, name = f"{section['pointer']}/{path}".replace(".", "/").split("/")[1:]
    table: Any = document
    for key in parents:
        table = table[int(key)] if isinstance(table, list) else table.setdefault(key, {})
    if value is ABSENT:
        table.pop(name, None)
    else:
        table[name] = value
    return document


def errors(section: Section, path: str, value: object) -> str:
    """Return the parser's errors about a field that has this value, one per line."""
    pointer = f"{section['pointer']}/{path.replace('.', '/')}"
    try:
        app_rules.read(example_with(section, path, value))
    except RulesRefused as error:
        return "".join(f"{each.message}\n" for each in error.faults if each.pointer == pointer)
    return ""


def contents(value: Any, depth: int = 6) -> object:
    """Return what the parser built as plain data, without the source text that plugins keep."""
    if depth == 0:  # deeper objects hold no settings, and some refer to each other
        return None
    if isinstance(value, list | tuple):
        return [contents(item, depth - 1) for item in value]
    if isinstance(value, dict):
        return {key: contents(item, depth - 1) for key, item in value.items()}
    if not type(value).__module__.startswith("smartgw"):
        return value
    names = (name for name in dir(value) if name != "text" and not name.startswith("__"))
    attributes = {name: getattr(value, name, None) for name in names}
    return {
        name: contents(item, depth - 1) for name, item in attributes.items() if not callable(item)
    }


def test_every_plugin_is_described() -> None:
    assert set(SOURCE["plugin"]) == set(PLUGINS)


# The fields of the `error` plugin are status codes.
@pytest.mark.parametrize("name", sorted(SECTIONS.keys() - {"error"}))
def test_the_fields_are_those_that_the_parser_reads(name: str) -> None:
    section = SECTIONS[name]
    described = set(section.get("fields", ()))
    assert set(section.get("types", ())) == described
    parents = {"", *(path.rpartition(".")[0] for path in described)}
    read = set()
    for prefix in (f"{parent}." if parent else "" for parent in parents):
        found = re.search("the valid fields are (.*)", errors(section, f"{prefix}unknown", 1))
        assert found
        read |= {prefix + key for key in found[1].split(", ") if key != "none"}
    assert read - parents == described


@pytest.mark.parametrize(("section", "path", "spec"), FIELDS)
def test_the_type_and_the_limits_match(section: Section, path: str, spec: dict[str, Any]) -> None:
    if spec["type"] in ("list", "strings"):
        expected = f"expected {spec.get('minimum', 1):,} to {spec['maximum']:,}\n"
        assert expected in errors(section, path, [None] * (spec["maximum"] + 1))
    elif spec["type"] != "custom":
        assert WRONG_TYPE_ERRORS[spec["type"]].format(**spec) + "\n" in errors(section, path, 0.5)


@pytest.mark.parametrize(("section", "path", "spec"), FIELDS)
def test_the_default_matches(section: Section, path: str, spec: dict[str, Any]) -> None:
    if path in section.get("overrides", ()):
        return
    if spec.get("required"):
        with pytest.raises(RulesRefused):
            app_rules.read(example_with(section, path, ABSENT))
    else:
        assert "is missing" not in errors(section, path, ABSENT)
    if spec.get("default", "") != "":
        implicit = app_rules.read(example_with(section, path, ABSENT))
        explicit = app_rules.read(example_with(section, path, spec["default"]))
        assert contents(implicit) == contents(explicit)
