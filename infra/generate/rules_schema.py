"""Generates the OpenAPI schemas of rules from rules.toml."""

import json
import re
from collections.abc import Mapping
from functools import cache
from typing import Any

from infra.generate.rules import load_source
from smartgw.routing.rules.reader import MAX_WEIGHT

Schema = dict[str, Any]


def _ref(name: str) -> Schema:
    return {"$ref": f"#/components/schemas/{name}"}


def _map(values: Schema | bool) -> Schema:
    return {"type": "object", "additionalProperties": values}


def _object(**properties: Schema) -> Schema:
    return _map(False) | {"properties": properties}


_STRING = {"type": "string"}
_UPSTREAMS = {f"{kind.title()}Upstream": kind for kind in ("hosts", "app", "urls", "status")}
_ABSENT = [{"type": "boolean", "enum": [False]}, {"type": "null"}]
_CRITERIA = _map({"anyOf": [_STRING, _ref("ExactValue"), _ref("RegexValue"), *_ABSENT]})
_REPLACEMENT = _object(**{"from": _STRING, "to": _STRING}) | {"required": ["from", "to"]}
_BY_HAND: Mapping[str, Schema] = {
    "AppRules.routes": {"items": _ref("Route")},
    "AppRules.upstreams": _map({"anyOf": [*map(_ref, _UPSTREAMS)]}),
    "AppRules.plugins": {"items": _ref("Plugin")},
    "Route.name": _STRING,
    "Route.match": {"items": _ref("RouteMatch")},
    "Route.to": {
        "anyOf": [_STRING, _map({"type": "integer", "minimum": 0, "maximum": MAX_WEIGHT})]
    },
    "Route.split": _STRING | {"enum": ["callers", "requests"]},
    "Route.plugins": {"items": _ref("Plugin")},
    **{f"RouteMatch.{name}": _CRITERIA for name in ("headers", "cookies", "query")},
    "ForwardAuthPlugin.headers": _map(True),
    "BasicAuthPlugin.users": _map(_STRING),
    "SignInPlugin.users": _map(_STRING),
    **{
        f"HeadersPlugin.{message}.{action}": _map(_STRING)
        for message in ("request", "response")
        for action in ("set", "add", "default")
    },
    "HeadersPlugin.request.replace": _map(_REPLACEMENT),
    "HeadersPlugin.response.replace": _map(_REPLACEMENT),
    "HeadersPlugin.response.status": {"items": {"anyOf": [_STRING, {"type": "integer"}]}},
    "PythonPlugin.settings": {"anyOf": [_map(True), {"type": "null"}]},
}
"""The contents of the fields that the parser takes apart itself. A missing entry is an error."""


def render() -> str:
    """Return the text of the schema file."""
    return json.dumps(schemas(), indent=2) + "\n"


@cache
def schemas() -> dict[str, Schema]:
    """Return the schemas by name."""
    source = load_source()
    plugins = {name: f"{name.title().replace('_', '')}Plugin" for name in source["plugin"]}
    sections = {section["schema"]: section for section in source["section"] if "schema" in section}
    sections |= {plugins[name]: section for name, section in source["plugin"].items()}
    found = {name: _section(name, section) for name, section in sections.items()}
    for name, kind in _UPSTREAMS.items():
        found[name]["required"] = [kind]
    (page,) = found["ErrorPlugin"].pop("properties").values()  # the example has one status
    found["ErrorPlugin"]["additionalProperties"] = page
    entry = _object(**{name: _ref(schema) for name, schema in plugins.items()})
    entry["properties"]["policy"] = _STRING | {
        "description": "The name of a policy, whose plugins run here. Only in an app's rules."
    }
    return found | {
        "Plugin": entry | {"minProperties": 1, "maxProperties": 1},
        "ExactValue": _object(exact=_STRING) | {"required": ["exact"]},
        "RegexValue": _object(regex=_STRING) | {"required": ["regex"]},
        "GlobalPlugins": _object(
            plugins=found["AppRules"]["properties"]["plugins"]
            | {"description": "Plugins for all apps."}
        ),
    }


def _section(name: str, section: Mapping[str, Any]) -> Schema:
    schema = {"description": _plain(section["text"]), **_object()}
    for path, description in section.get("fields", {}).items():
        parent, _, key = path.rpartition(".")
        owner = schema["properties"].setdefault(parent, _object()) if parent else schema
        spec = section["types"][path]
        field = {"description": _plain(description), **_field(f"{name}.{path}", spec)}
        default = None if spec.get("required") else spec.get("default", "")
        if override := section.get("overrides", {}).get(path):
            default = None if override[1] == "required" else ""
        if default is None:
            owner.setdefault("required", []).append(key)
        elif default != "":
            field["x-default"] = default
        owner["properties"][key] = field
    return schema


def _field(path: str, spec: Mapping[str, Any]) -> Schema:
    minimum, maximum = spec.get("minimum", 1), spec.get("maximum")
    array = {"type": "array", "minItems": minimum, "maxItems": maximum}
    match spec["type"]:
        case "boolean":
            return {"type": "boolean"}
        case "integer":
            return {"type": "integer", "minimum": minimum, "maximum": maximum}
        case "string":
            return {"type": "string", "maxLength": maximum}
        case "strings":
            return array | {"items": _STRING}
        case "list":
            return array | _BY_HAND[path]
    return _BY_HAND[path]


def _plain(markdown: str) -> str:
    """Remove the links, which are relative to the reference page."""
    return " ".join(re.sub(r"\[([^]]+)\]\([^)]+\)", r"\1", markdown).split())
