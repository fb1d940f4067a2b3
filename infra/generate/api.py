"""Generates docs/reference/api.md from the internal listener's OpenAPI document."""

import asyncio
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

from infra.generate import rules_schema
from infra.generate.formatting import block, literal, paragraphs, prose, table
from smartgw.app import create_features
from smartgw.control.api.openapi import document
from smartgw.control.core import Core
from smartgw.control.handover import open_listeners
from smartgw.control.workers.launcher import ProcessLauncher
from smartgw.features.kinds import load_kinds
from smartgw.settings.model import settings_model

Json = Mapping[str, Any]

_TITLES = {
    "gateway": "Status",
    "dns": "DNS queries",
    "keys": "API keys",
    "tokens": "API tokens",
    "zones": "DNS zones",
}
_RESOURCES = {
    "changes": "Atomic changes and their history.",
    "probes": "Checks that a hostname reaches your gateways.",
    "rollouts": "Changes that are applied to the gateways in waves.",
    "traffic": "Requests, errors and latency across all gateways.",
    "usage": "Reports on requests, model tokens and cost.",
}
"""Resources that get their own section regardless of their tag, by first path segment."""
_COMMON_AFTER = 10
"""An error response that this many operations share is listed only once."""
_SETTINGS = {
    "cluster": "east",
    "base_domains": ["apps.example.com"],
    "host_networks": ["10.0.0.0/8"],
    "listen": {"http": ["127.0.0.1:0"], "internal": "127.0.0.1:0"},
    "log": {"access": "off", "audit": "off"},
}


@cache
def openapi(*, undocumented: bool = False) -> Json:
    """Return the OpenAPI document of a gateway that is created but never started.

    Args:
        undocumented: Include the calls between our own programs, for security tests.
    """

    async def build() -> Json:
        load_kinds()
        settings = settings_model().model_validate(_SETTINGS)
        listeners, _ = await open_listeners(settings, (), ())
        try:
            core = Core(settings, listeners, create_features, ProcessLauncher(as_json=False))
            core.api.collect_routes()
            served = [
                operation
                for operation, _ in core.api.operations(internal=True)
                if undocumented or operation.documented
            ]
            return document(served, core.features, internal=True)
        finally:
            listeners.close()

    return asyncio.run(build())


def _operations() -> Iterator[tuple[str, Json]]:
    for path, methods in openapi()["paths"].items():
        for method, operation in methods.items():
            yield f"{method.upper()} {path}", operation


@cache
def _common_responses() -> list[tuple[str, str]]:
    counts = Counter(
        (status, response["description"])
        for _, operation in _operations()
        for status, response in operation["responses"].items()
        if status >= "300"
    )
    return sorted(response for response, count in counts.items() if count >= _COMMON_AFTER)


def common_responses() -> str:
    """Render the responses that the individual operations leave out."""
    descriptions: dict[str, str] = {}
    for status, text in _common_responses():
        descriptions[status] = f"{descriptions.get(status, '')}<br>{prose(text)}".removeprefix(
            "<br>"
        )
    return table(("Status", "Causes"), descriptions.items())


def path_parameters() -> str:
    """Render the path parameters, which mean the same in every operation."""
    rows = {
        (f"`{{{item['name']}}}`", prose(item["description"]), f"`{item['example']}`")
        for _, operation in _operations()
        for item in operation.get("parameters", ())
        if item["in"] == "path"
    }
    return table(("Parameter", "Description", "Example"), sorted(rows))


def operations() -> str:
    """Render every operation, grouped by resource."""
    descriptions = {tag["name"]: tag["description"] for tag in openapi()["tags"]} | _RESOURCES
    sections: dict[str, list[str]] = {}
    for request, operation in _operations():
        resource = request.partition("/api/v3/")[2].partition("/")[0]
        tag = resource if resource in _RESOURCES else operation["tags"][0]
        title = _TITLES.get(tag, tag.capitalize())
        if tag not in descriptions:
            raise LookupError(f"add the tag {tag!r} to Feature.api_tags")
        section = sections.setdefault(title, [f"## {title}", prose(descriptions[tag])])
        section += _operation(request, operation)
    return paragraphs(part for title in sorted(sections, key=str.lower) for part in sections[title])


def _operation(request: str, operation: Json) -> Iterator[str]:
    parameters = operation.get("parameters", ())
    # Unlike the other parameters, `wait` and the conditional headers omit "required".
    shared = [f"`{item['name']}`" for item in parameters if "required" not in item]
    facts = [f"Access: {_access(operation)}"]
    if "requestBody" in operation:
        facts.append(f"Body: {_content(operation['requestBody'])}")
    if shared:
        facts.append(f"Supports: {', '.join(shared)}")
    for status, response in operation["responses"].items():
        if (status, response["description"]) not in _common_responses():
            content = _content(response)
            suffix = f" ({content})" if content and content != _link("Error") else ""
            facts.append(f"**{status}**{suffix}: {prose(response['description'])}")
    rows = [
        _field(item["name"], item["schema"] | item, required=item["required"])
        for item in parameters
        if item["in"] == "query" and "required" in item
    ]
    yield f"### {operation['summary']}"
    yield block(request, "text")
    yield prose(operation["description"])
    yield table(("Query parameter", "Type", "Description"), rows)
    yield "\n".join(f"- {fact}" for fact in facts)


def _access(operation: Json) -> str:
    schemes = [name for requirement in operation["security"] for name in requirement]
    if "x-permission" not in operation:
        return "service or session token" if schemes else "no API token required"
    scopes = {"platform": ", platform only", "controller": ", platform or controller only"}
    scope = scopes.get(operation["x-scope"], "")
    session = ", or a session token" if "session" in schemes else ""
    return f"`{operation['x-permission']}` permission{scope}{session}"


def _content(message: Json) -> str:
    names = []
    for media_type, content in message.get("content", {}).items():
        # The second alternative of a write's response applies only to a dry run.
        schema = content["schema"].get("anyOf", [content["schema"]])[0]
        names.append(_type(schema) if "$ref" in schema else f"`{media_type}`")
    return " or ".join(dict.fromkeys(names))


def _references(value: object) -> Iterator[str]:
    """Yield the names of the schemas that a part of the document refers to."""
    if isinstance(value, Mapping):
        if "$ref" in value:
            yield value["$ref"].rpartition("/")[2]
        value = list(value.values())
    if isinstance(value, list):
        for item in value:
            yield from _references(item)


@cache
def _listed_schemas() -> frozenset[str]:
    """Return the schemas that a caller has to write, and those that all responses share."""
    components = openapi()["components"]["schemas"]
    bodies = [operation.get("requestBody") for _, operation in _operations()]
    listed: set[str] = set()
    found = {"Error", "WriteOutcome", *_references(bodies)}
    while found:
        listed |= found
        found = set(_references([components[name] for name in found])) - listed
    return frozenset(listed - rules_schema.schemas().keys())


def schemas() -> str:
    """Render the listed schemas with their fields."""
    parts = []
    components = openapi()["components"]["schemas"]
    outcome = components["WriteOutcome"]["properties"]
    for name in sorted(_listed_schemas()):
        schema = components[name]
        rows = [
            _field(key, field, required=key in schema.get("required", ()))
            for key, field in schema.get("properties", {}).items()
            if name == "WriteOutcome" or field is not outcome.get(key)
        ]
        parts += [f"#### {name} schema", prose(schema.get("description", ""))]
        parts.append(table(("Field", "Type", "Description"), rows) or f"Type: {_type(schema)}")
    return paragraphs(parts)


def _field(name: str, schema: Json, *, required: bool) -> tuple[str, str, str]:
    notes = [prose(schema.get("description", ""))]
    default = schema.get("default", schema.get("x-default"))
    if default not in (None, "", [], {}) and "$ref" not in schema:
        notes.append(f"Default: {literal(default)}.")
    elif example := schema.get("examples", [schema.get("example")])[0]:
        notes.append(f"Example: {literal(example)}.")
    return f"`{name}`" + (r" \*" if required else ""), _type(schema), " ".join(notes).strip()


def _link(name: str) -> str:
    if name in rules_schema.schemas():
        return f"[{name}](rules.md)"
    return f"[{name}](#{name.lower()}-schema)" if name in _listed_schemas() else f"`{name}`"


def _type(schema: Json) -> str:
    if "$ref" in schema:
        return _link(schema["$ref"].rpartition("/")[2])
    if "anyOf" in schema:
        return " or ".join(map(_type, schema["anyOf"]))
    if "const" in schema:
        return literal(schema["const"])
    if "enum" in schema:
        return ", ".join(map(literal, schema["enum"]))
    if schema.get("items"):
        return f"array of {_type(schema['items'])}"
    if isinstance(schema.get("additionalProperties"), dict):
        return f"map of {_type(schema['additionalProperties'])}"
    name: str = schema.get("type", "any")
    if "minimum" in schema and "maximum" in schema:
        return f"{name} ({schema['minimum']:,} to {schema['maximum']:,})"
    return name
