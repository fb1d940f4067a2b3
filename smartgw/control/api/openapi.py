"""Generates the OpenAPI 3.1 document from the operations and their models."""

import json
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from importlib.metadata import version
from typing import Any, Final

from pydantic import BaseModel
from pydantic.json_schema import GenerateJsonSchema, models_json_schema

from smartgw.control.api import idempotency
from smartgw.control.api.models import (
    MAX_WAIT_SECONDS,
    WARNINGS_HEADER,
    Error,
    ExternalModel,
    WriteOutcome,
)
from smartgw.control.api.operations import MAX_BODY, Access, Operation, OperationScope, ResponseSpec
from smartgw.control.api.services import ApiHooks, PathParameter, Tag

_JSON: Final = "application/json"
_REF: Final = "#/components/schemas/{model}"
_TAGS: Final = (
    Tag("health", "Liveness and readiness checks."),
    Tag("gateway", "Status and control of this gateway."),
)
_API_DESCRIPTION: Final = (
    "Public endpoints need no credentials. Control endpoints require a service token: an API "
    "token or a JWT from a configured issuer, sent in `Authorization: Bearer`. Any other "
    "credential gets "
    'the same 401 response.\n\nErrors have the form `{"error": {"status", "reason", "message", '
    "...}}`. Lists are paginated. Replaceable resources have an `ETag`; send it in `If-Match` to "
    "get a 412 instead of overwriting a concurrent change."
)
_SECURITY: Final[Mapping[Access, list[dict[str, list[str]]]]] = {
    Access.OPEN: [],
    Access.SIGNED_IN: [{"session": []}, {"service": []}],
    Access.SERVICE: [{"service": []}],
    Access.GATEWAY: [{"gateway": []}],
}
_SCHEMES: Final = {
    "service": "An API token, or a JWT from a configured issuer with the role `service`.",
    "session": "A token from a configured issuer with the role `session`.",
    "gateway": "A remote gateway's token.",
}
_WAIT: Final = {
    "name": "wait",
    "in": "query",
    "description": (
        "Seconds to wait for all gateways to acknowledge the change. The response lists their "
        "results."
    ),
    "schema": {"type": "integer", "minimum": 0, "maximum": MAX_WAIT_SECONDS},
}
_IDEMPOTENCY_KEY: Final = {
    "name": idempotency.HEADER,
    "in": "header",
    "description": "For 24 hours, a repeat with the same key gets the first request's response.",
    "schema": {"type": "string", "minLength": 1, "maxLength": idempotency.MAX_KEY_LENGTH},
}
_PREVIEW: Final = [
    {"name": name, "in": "query", "description": text, "schema": {"type": "boolean"}}
    for name, text in (
        ("dry_run", "Run all checks and return only the warnings, without storing anything."),
        ("force", "Confirm a change that otherwise fails with 409 `needs_force`."),
    )
]
_WARNINGS: Final = {"description": "Any warnings, as a JSON array.", "schema": {"type": "string"}}
_ETAG: Final = {"description": "The version of the resource.", "schema": {"type": "string"}}


def document(
    operations: Iterable[Operation], features: Sequence[ApiHooks], *, internal: bool
) -> dict[str, Any]:
    """Return the OpenAPI document for the operations of the internal or the public listener.

    Raises:
        LookupError: No feature describes one of an operation's path parameters.
    """
    operations = tuple(operations)
    tags = (*_TAGS, *(tag for feature in features for tag in feature.api_tags))
    parameters = {
        parameter.name: parameter for feature in features for parameter in feature.path_parameters
    }
    paths: dict[str, dict[str, Any]] = {}
    for operation in operations:
        if missing := [name for name in operation.parameters if name not in parameters]:
            raise LookupError(f"{operation.name}: add {missing[0]!r} to Feature.path_parameters")
        entry = _operation(operation, parameters, internal)
        paths.setdefault(operation.path, {})[operation.method.lower()] = entry
    used = {operation.tag for operation in operations}
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Smart Gateway",
            "version": version("smart-gateway"),
            "description": _API_DESCRIPTION,
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "tags": [tag._asdict() for tag in tags if tag.name in used],
        "paths": paths,
        "components": {
            "schemas": _schemas(operations),
            "securitySchemes": {
                name: {"type": "http", "scheme": "bearer", "description": text}
                for name, text in _SCHEMES.items()
                if any({name: []} in _SECURITY[item.current_access] for item in operations)
            },
        },
    }


def _operation(
    operation: Operation, parameters: Mapping[str, PathParameter], internal: bool
) -> dict[str, Any]:
    entry: dict[str, Any] = {
        "operationId": operation.name,
        "tags": [operation.tag],
        "summary": operation.summary,
        "description": operation.text,
        "security": _SECURITY[operation.current_access],
        "parameters": [
            *(_path_parameter(parameters[name]) for name in operation.parameters),
            *_query_parameters(operation),
        ],
        "responses": {},
    }
    if operation.effective_scope is not None:
        entry |= {
            "x-permission": operation.required_permission.value,
            "x-scope": operation.effective_scope.value,
        }
    if operation.versioned:
        entry["parameters"] += _conditional_headers(operation.method)
    if operation.writes:
        entry["parameters"] += (_WAIT, _IDEMPOTENCY_KEY)
    if operation.previews:
        entry["parameters"] += _PREVIEW
    if not entry["parameters"]:
        del entry["parameters"]
    if operation.body is not None or operation.takes:
        model = operation.body or operation.takes_model
        content = {kind: _content(kind, model) for kind in operation.takes or (_JSON,)}
        entry["requestBody"] = {"required": True, "content": content}
    first = operation.outcomes[0].status
    outcomes = (*operation.outcomes, *_implied_responses(operation, internal))
    for outcome in sorted(outcomes, key=lambda spec: spec.status):
        responses = entry["responses"]
        responses.setdefault(str(outcome.status), _response(operation, outcome, first))
    return entry


def _implied_responses(operation: Operation, internal: bool) -> Iterable[ResponseSpec]:
    """Yield the error responses implied by an operation's properties."""
    yield ResponseSpec(400, "A parameter or the request body is invalid.")
    if operation.path.startswith("/api/"):
        yield ResponseSpec(503, "The shared state is unavailable, or the gateway is starting.")
    if operation.access is not Access.OPEN:
        yield ResponseSpec(401, "The credential is missing or invalid.")
        yield ResponseSpec(429, "Too many requests; see Retry-After.")
    if operation.effective_scope is not None:
        yield ResponseSpec(403, "The token or its tenant lacks the required permission.")
    if internal:
        yield ResponseSpec(403, "The request is cross-origin, or its Host header is not allowed.")
    if operation.method != "GET":
        yield ResponseSpec(409, "The change conflicts with the current state or another change.")
        if operation.writes and operation.outcomes[0].status == 204:
            yield ResponseSpec(200, "The outcome of `wait` or of a dry run.", WriteOutcome)
    if operation.writes:
        yield ResponseSpec(422, "The Idempotency-Key was used for a different request.")
    if operation.parameters or operation.effective_scope is OperationScope.TENANTS:
        yield ResponseSpec(404, "The resource does not exist.")
    if operation.versioned:
        if operation.method == "GET":
            yield ResponseSpec(304, "The resource has not been modified.")
            yield ResponseSpec(409, "A newer gateway version wrote the resource.")
        else:
            yield ResponseSpec(412, "The If-Match or If-None-Match precondition failed.")
    if operation.body is not None or operation.takes:
        max_bytes = operation.most if operation.takes else MAX_BODY
        yield ResponseSpec(413, f"The body is larger than {max_bytes} bytes.")
        yield ResponseSpec(415, f"The body is not {' or '.join(operation.takes or (_JSON,))}.")


def _response(operation: Operation, outcome: ResponseSpec, first: int) -> dict[str, Any]:
    entry: dict[str, Any] = {"description": outcome.text}
    if outcome.status >= 400:
        entry["content"] = {_JSON: _content(_JSON, outcome.model or Error)}
    elif outcome.model is not None:
        kinds = filter(None, (_JSON, outcome.other_media_type))
        entry["content"] = {kind: _content(kind, outcome.model) for kind in kinds}
        if operation.previews and outcome.status == 200 and outcome.model is not WriteOutcome:
            entry["content"][_JSON]["schema"] = {"anyOf": [_ref(outcome.model), _ref(WriteOutcome)]}
    elif outcome.status == first != 204:
        entry["content"] = {operation.media_type: _content(operation.media_type, None)}
    if operation.versioned and outcome.status in (200, 201, 304):
        entry["headers"] = {"ETag": _ETAG}
    if operation.writes and outcome.status == 204:
        entry["headers"] = {WARNINGS_HEADER: _WARNINGS}
    return entry


def _content(media_type: str, model: type[BaseModel] | None) -> dict[str, Any]:
    if not media_type.endswith(("/json", "+json")):
        return {"schema": {"type": "string"}}
    if model is None:
        # Client generators take an object without this keyword to be empty.
        return {"schema": {"type": "object", "additionalProperties": True}}
    example = model is not Error and _example(model)
    return {"schema": _ref(model)} | ({"example": example} if example else {})


def _ref(model: type[BaseModel]) -> dict[str, str]:
    return {"$ref": _REF.format(model=model.__name__)}


def _path_parameter(parameter: PathParameter) -> dict[str, Any]:
    if parameter.max_length is None:
        limits: dict[str, Any] = {"pattern": parameter.pattern}
    else:
        limits = {"minLength": 1, "maxLength": parameter.max_length}
    return {
        "name": parameter.name,
        "in": "path",
        "required": True,
        "description": parameter.description,
        "schema": {"type": "string", **limits},
        "example": parameter.example,
    }


def _query_parameters(operation: Operation) -> list[dict[str, Any]]:
    if operation.query is None:
        return []
    schema = operation.query.model_json_schema(ref_template=_REF)
    parameters = []
    for name, field in schema["properties"].items():
        field = {key: value for key, value in field.items() if key != "title"}
        text = field.pop("description", name)
        examples = field.pop("examples", None)
        entry = {
            "name": name,
            "in": "query",
            "required": name in schema.get("required", ()),
            "description": text,
            "schema": field,
        }
        if examples:
            entry["example"] = examples[0]
        parameters.append(entry)
    return parameters


def _conditional_headers(method: str) -> list[dict[str, Any]]:
    none_match = {
        "name": "If-None-Match",
        "in": "header",
        "description": "A cached ETag. The response is 304 if the resource has not changed."
        if method == "GET"
        else "Use `*` to create the resource only if it does not exist.",
        "schema": {"type": "string"},
    }
    if method == "GET":
        return [none_match]
    match = {
        "name": "If-Match",
        "in": "header",
        "description": "The expected ETag of the resource, or `*` to match any existing version.",
        "schema": {"type": "string"},
    }
    return [match, none_match] if method == "PUT" else [match]


@cache
def _example(model: type[BaseModel]) -> Any:
    """Build an example for a model from the examples and defaults of its fields."""
    schema = model.model_json_schema(ref_template=_REF)
    return _example_from_schema(schema, schema.get("$defs", {}))


def _example_from_schema(schema: Mapping[str, Any], definitions: Mapping[str, Any]) -> Any:
    if "examples" in schema:
        return schema["examples"][0]
    if "$ref" in schema:
        return _example_from_schema(definitions[schema["$ref"].rpartition("/")[2]], definitions)
    if "const" in schema:
        return schema["const"]
    if "default" in schema:
        return schema["default"]
    if "anyOf" in schema:
        return _example_from_schema(schema["anyOf"][0], definitions)
    kind = schema.get("type")
    if kind == "object" and "properties" in schema:
        return {
            name: _example_from_schema(field, definitions)
            for name, field in schema["properties"].items()
        }
    if kind == "array":
        return [_example_from_schema(schema["items"], definitions)]
    placeholders: dict[Any, Any] = {"boolean": True, "integer": 1, "number": 1.0, "string": ""}
    return placeholders.get(kind, {})


class _WithoutFieldTitles(GenerateJsonSchema):
    """Client generators name classes after titles, which would collide."""

    def field_title_should_be_set(self, schema: object) -> bool:
        return False


def _schemas(operations: Sequence[Operation]) -> dict[str, Any]:
    used = {Error, WriteOutcome, *(item.body or item.takes_model for item in operations)}
    used.update(outcome.model for item in operations for outcome in item.outcomes)
    models = sorted(filter(None, used), key=lambda model: model.__name__)
    inputs: list[Any] = [(model, "validation") for model in models]
    _, root = models_json_schema(inputs, ref_template=_REF, schema_generator=_WithoutFieldTitles)
    schemas: dict[str, Any] = root["$defs"]
    for file in {model.schema_file for model in models if issubclass(model, ExternalModel)}:
        schemas |= json.loads(file.read_bytes())
    for field in (
        item for each in schemas.values() for item in each.get("properties", {}).values()
    ):
        # Generated clients require a field that has a `default`, or send the default themselves,
        # although omitting a field can mean something else.
        if "default" in field:
            field["x-default"] = field.pop("default")
    for outcome in (outcome for item in operations if item.writes for outcome in item.outcomes):
        if outcome.model is not None and outcome.status < 300:
            for name, field in schemas[WriteOutcome.__name__]["properties"].items():
                schemas[outcome.model.__name__]["properties"].setdefault(name, field)
    return schemas
