"""The OpenAPI document is fit for client generators, and agrees with the rules parser."""

import importlib
import json
import re
import tomllib
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import jsonschema_rs
from aiohttp import ClientSession

from infra.generate import api_types, rules_schema
from infra.generate.api import openapi
from smartgw.client.resource import Resource
from smartgw.control.api.operations import Access
from smartgw.features.apps.api.rules import AppRules
from smartgw.features.apps.rules_toml import format_rules
from smartgw.proxy import app_rules
from smartgw.routing.rules.document import RulesRefused
from tests.support.api.fakes import FakeGateway, make_fake_api
from tests.support.api.server import serving

ROOT = Path(__file__).parents[4]
WRONG_SHAPE = re.compile(
    "is unknown; the valid|is not a (list|string)|is not an object|is missing; expected"
    "|is invalid; expected (a number from|a string of|true or false)"
)
"""The parser's errors that a schema can express."""


def objects(value: Any) -> Iterator[dict[str, Any]]:
    """Yield all objects in a JSON value."""
    if isinstance(value, dict):
        yield value
        value = [*value.values()]
    if isinstance(value, list):
        for item in value:
            yield from objects(item)


async def test_calls_between_machines_are_served_but_not_documented() -> None:
    api, _ = make_fake_api(FakeGateway())
    async with serving(api.internal("localhost")) as address, ClientSession() as session:
        response = await session.get(f"http://{address}/api/v3/openapi.json")
        paths = (await response.json())["paths"]
        assert (await session.get(f"http://{address}/api/v3/membership")).status == 401
    private = {operation.path for operation, _ in api.routes if operation.access is Access.GATEWAY}
    assert "/api/v3/gateways" in paths
    assert not paths.keys() & {*private, "/api/v3/join", "/api/v3/membership"}


def test_schemas_avoid_what_client_generators_misread() -> None:
    schemas = openapi()["components"]["schemas"]
    for schema in objects(openapi()):
        if schema.get("type") == "object":  # it would allow no fields
            assert schema.keys() & {"properties", "additionalProperties"}, schema
        if "$ref" in schema:
            assert schema["$ref"].rpartition("/")[2] in schemas
        for name, field in schema.get("properties", {}).items():
            # A default makes the field required, and titles become colliding class names.
            assert not field.keys() & {"default", "title"}, (name, field)
            # The generated Python would use one variable for both the model and the field.
            is_namesake = name.replace("_", "") == schema.get("title", "").lower()
            assert not is_namesake or field.get("type") in ("string", "boolean"), (
                f"rename {schema['title']}"
            )
    assert all(map(str.isalnum, schemas)), "two models have the same name"
    # An inline enum becomes a class that is named after its model and its field.
    enums = {
        model + name.title().replace("_", "")
        for model, schema in schemas.items()
        for name, field in schema.get("properties", {}).items()
        if any("enum" in option for option in field.get("anyOf", [field]))
    }
    assert not enums & schemas.keys()


def test_a_write_has_one_response_type() -> None:
    put = openapi()["paths"]["/api/v3/apps/{app_id}/domains/{domain}"]["put"]
    schema = put["responses"]["200"]["content"]["application/json"]["schema"]
    assert schema == {"$ref": "#/components/schemas/Domain"}
    assert {"acked", "warnings"} < {*openapi()["components"]["schemas"]["Domain"]["properties"]}


def test_the_rules_schema_is_up_to_date() -> None:
    assert AppRules.schema_file.read_text() == rules_schema.render(), "run infra.generate"


def test_the_types_of_responses_are_up_to_date() -> None:
    assert api_types.STUB.read_text() == api_types.render(), "run infra.generate"


def test_the_columns_of_commands_name_fields_of_the_api() -> None:
    """mypy checks only the columns that are functions. A wrong name would leave a column blank."""
    schemas = openapi()["components"]["schemas"]

    def fields(schema: Any) -> Any:
        return schemas[schema["$ref"].rpartition("/")[2]]["properties"]

    modules = (
        importlib.import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))
        for path in (ROOT / "smartgw").rglob("*.py")
        if b"smartgw.client.resource import" in path.read_bytes()
    )
    values = (value for module in modules for value in vars(module).values())
    resources = [value for value in values if isinstance(value, Resource)]
    assert len(resources) > 10
    for resource in resources:
        response = openapi()["paths"][resource.path]["get"]["responses"]["200"]
        page = fields(response["content"]["application/json"]["schema"])
        names = {column for column in resource.columns.values() if isinstance(column, str)}
        assert names <= fields(page[resource.key]["items"]).keys(), resource.noun


@cache
def rules_validator() -> Any:
    put = openapi()["paths"]["/api/v3/apps/{app_id}/rules"]["put"]
    schema = put["requestBody"]["content"]["application/json"]["schema"]
    return jsonschema_rs.validator_for(schema | {"components": openapi()["components"]})


def check_agreement(document: Any) -> bool:
    """Assert that the schema and the parser agree, and return whether the rules are valid."""
    try:
        app_rules.read(document)
    except RulesRefused as error:
        if any(WRONG_SHAPE.search(fault.message) for fault in error.faults):
            assert not rules_validator().is_valid(document), document
        return False
    rules_validator().validate(document)
    return True


def rules_in(value: Any) -> Iterator[dict[str, Any]]:
    fields = rules_schema.schemas()["AppRules"]["properties"]
    for item in objects(value):
        if item.keys() & {"routes", "plugins", "upstreams"}:
            yield {name: item[name] for name in fields if name in item}


def rules_in_page(page: Path) -> Iterator[dict[str, Any]]:
    for language, text in re.findall(r"```(toml|json)[^\n]*\n(.*?)```", page.read_text(), re.S):
        with suppress(ValueError):  # a fragment
            yield from rules_in(tomllib.loads(text) if language == "toml" else json.loads(text))


def test_the_schema_agrees_on_the_rules_in_docs_and_test_data() -> None:
    documents = [item for page in (ROOT / "docs").rglob("*.md") for item in rules_in_page(page)]
    assert sum(map(check_agreement, documents)) > 50
    data = ROOT / "tests/data/routes"
    texts = [(data / "tables.json").read_text(), *(data / "writes.jsonl").read_text().splitlines()]
    assert sum(map(check_agreement, rules_in([*map(json.loads, texts)]))) > 20


def mutations(value: Any) -> Iterator[Any]:
    """Yield copies of a JSON value in which one part is replaced, added or removed."""
    yield from (None, True, False, -1, 404, 10**15, "text", [], {}, {"exact": "a"})
    if isinstance(value, dict):
        yield value | {"unknown": 1}
        for name, item in value.items():
            yield {key: value[key] for key in value if key != name}
            yield from (value | {name: other} for other in mutations(item))
    elif isinstance(value, list) and value:
        yield from ([other, *value[1:]] for other in mutations(value[0]))


def test_rules_keep_their_meaning_when_formatted_as_toml() -> None:
    documents = [item for page in (ROOT / "docs").rglob("*.md") for item in rules_in_page(page)]
    for example in rules_in_page(ROOT / "docs/reference/rules.md"):
        documents += mutations(example)
    compared = 0
    for document in documents:
        try:
            expected = app_rules.read(document)
        except ValueError:
            continue
        text = format_rules(document)
        if "null" not in json.dumps(document):
            assert tomllib.loads(text) == document
        elif "python" not in text:
            assert app_rules.read(tomllib.loads(text)) == expected
            compared += 1
    assert compared


def test_the_schema_agrees_on_mutations_of_each_example() -> None:
    examples = rules_in_page(ROOT / "docs/reference/rules.md")
    results = [check_agreement(mutated) for example in examples for mutated in mutations(example)]
    assert 100 < sum(results) < len(results) - 1_000
