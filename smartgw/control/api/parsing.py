"""Parses the path, the query and the body of an API request.

A body is a single JSON object of at most 64 KiB. Unknown parameters are rejected.
"""

import asyncio
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Final
from urllib.parse import unquote_to_bytes

from aiohttp import web
from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from smartgw.base.codec import error_text
from smartgw.base.documents import validation_memory
from smartgw.control.api.operations import MAX_BODY, Operation
from smartgw.control.api.responses import (
    ApiError,
    BadBody,
    bad_parameter,
    parameter,
)
from smartgw_hosts.protocol.ids import check_app_id
from smartgw_hosts.protocol.strict_json import parse_object

BODY_SECONDS: Final = 30.0
"""The base timeout for reading a request body. Large bodies get additional time."""
_MIN_BYTES_PER_SECOND: Final = 256 << 10
"""The minimum upload rate for a large body."""
_MAX_VALIDATION_BYTES: Final = 32 << 20
_SMALL_BODY_BYTES: Final = 1 << 10
"""The errors of such a body cannot reach `_MAX_VALIDATION_BYTES`, whatever its shape."""
_MAX_ERRORS: Final = 200
_ENCODED = re.compile("(?:[^%]|%[0-9A-Fa-f]{2})*")
type OnBytes = Callable[[int, int], None]
"""Called with the size of each request body chunk and the running total. May raise ApiError."""


def arguments(
    operation: Operation, path: str, query: str
) -> tuple[Mapping[str, str], BaseModel | None]:
    """Parse the path and query parameters of a request. Raises ApiError."""
    parsed_query = parse_query(operation, query)
    values = _path(operation, path)
    if "app_id" in values:
        parameter(check_app_id, values["app_id"], "app_id")
    return values, parsed_query


def parse_query(operation: Operation, query: str) -> BaseModel | None:
    """Parse the query parameters of a request. Raises ApiError."""
    if operation.writes:
        common = ("wait=", "dry_run=", "force=") if operation.previews else ("wait=",)
        query = "&".join(part for part in query.split("&") if not part.startswith(common))
    if operation.query is not None:
        return _query(operation.query, query)
    for name, _ in _parameters(query):
        raise _unknown_parameter(name)
    return None


def app_in_path(request: web.Request, operation: Operation) -> str:
    """Return the decoded path parameter `app_id`. Raises ApiError."""
    return _path(operation, request.rel_url.raw_path)["app_id"]


def _path(operation: Operation, path: str) -> dict[str, str]:
    """Return the path's parameters, decoded exactly once."""
    values: dict[str, str] = {}
    for pattern, segment in zip(operation.path.split("/"), path.split("/"), strict=True):
        if pattern.startswith("{"):
            values[pattern[1:-1]] = _percent_decode(segment, pattern[1:-1])
    return values


def _percent_decode(text: str, name: str) -> str:
    """Decode percent-encoded text (RFC 3986 2.1). Raises ApiError naming the parameter.

    Malformed encodings are rejected, but unnecessarily encoded characters are accepted.
    """
    if "%" not in text and text.isascii():
        return text
    try:
        if not _ENCODED.fullmatch(text):
            raise ValueError("invalid percent-encoding")
        return unquote_to_bytes(text).decode("utf-8")
    except ValueError:
        safe_name = ascii(name[:60])[1:-1]
        raise bad_parameter(
            safe_name, f"{safe_name} is not valid percent-encoded UTF-8; encode a literal % as %25"
        ) from None


def _parameters(query: str) -> Iterator[tuple[str, str]]:
    """Yield name and value of each query parameter (application/x-www-form-urlencoded)."""
    for part in query.split("&"):
        if part:
            name, _, value = part.replace("+", " ").partition("=")
            yield _percent_decode(name, name), _percent_decode(value, name)


def _query(model: type[BaseModel], query: str) -> BaseModel:
    values: dict[str, str] = {}
    fields = model.model_fields
    for name, value in _parameters(query):
        if name not in fields:
            raise _unknown_parameter(name)
        if name in values:
            raise bad_parameter(name, f"parameter {name} is given more than once")
        values[name] = value
    try:
        return model.model_validate(values)
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        name = str(first["loc"][0]) if first["loc"] else ""
        raise bad_parameter(name, f"{name}: {_error_message(first)}") from None


def _unknown_parameter(name: str) -> ApiError:
    safe_name = ascii(name if len(name) <= 60 else f"{name[:56]}...")
    return bad_parameter(name[:60], f"unknown parameter {safe_name}")


async def read_json_body(
    model: type[BaseModel], read_only: frozenset[str], request: web.Request, on_bytes: OnBytes
) -> tuple[BaseModel, dict[str, object]]:
    """Return the body, and the read-only fields that it repeats from a GET."""
    if request.content_type != "application/json" or request.charset not in (None, "utf-8"):
        # Prevents CSRF: any web page can send other content types without a CORS preflight.
        raise ApiError(415, "bad_content_type", "send Content-Type: application/json")
    if "Content-Encoding" in request.headers:
        raise ApiError(415, "bad_content_type", "send the body without Content-Encoding")
    data = await read_limited(request, MAX_BODY, on_bytes)
    fields = json_object(data)
    # In a handwritten body, a read-only field such as `internal` is a mistake that must not pass.
    if not fields.keys() & read_only & {"etag", "created_at", "updated_at"}:
        return validated(model, data), {}
    data = json.dumps({name: fields[name] for name in fields if name not in read_only}).encode()
    return validated(model, data), {name: fields[name] for name in fields.keys() & read_only}


async def refuse_body(request: web.Request, on_bytes: OnBytes) -> None:
    """Raise ApiError if a request has fields, such as `dry_run`, that would be ignored."""
    data = await read_limited(request, MAX_BODY, on_bytes)
    if b"".join(data.split()) not in (b"", b"{}", b"null"):
        raise BadBody(("", "this operation takes no body; send its options in the query string"))


def json_object(data: bytes) -> Mapping[str, Any]:
    """Parse a request body. Raises ApiError unless it is a JSON object."""
    try:
        return parse_object(data)
    except ValueError as error:
        raise ApiError(
            400, "bad_body", f"the body is not a valid JSON object: {error}", pointer=""
        ) from None


def validated[M: BaseModel](model: type[M], data: bytes) -> M:
    """Parse JSON into a model. Raises BadBody with the first validation errors."""
    is_small = len(data) <= _SMALL_BODY_BYTES
    if not is_small and validation_memory(json.loads(data)) > _MAX_VALIDATION_BYTES:
        raise BadBody(("", "has too many values; use shorter lists and names"))
    try:
        return model.model_validate_json(data, strict=True)
    except ValidationError as error:
        errors = islice(_each_error(error), _MAX_ERRORS)
        raise BadBody(
            *((json_pointer(item["loc"]), _error_message(item)) for item in errors)
        ) from None


def _each_error(error: ValidationError) -> Iterator[ErrorDetails]:
    """Yield the errors one at a time. `errors()` would build a kilobyte of objects for each."""
    text = error.json(include_url=False, include_context=False, include_input=False)
    decoder, position = json.JSONDecoder(), 0
    while text[position] != "]":
        details, position = decoder.raw_decode(text, position + 1)
        yield details


async def read_raw_body(
    media_types: Sequence[str], max_bytes: int, request: web.Request, on_bytes: OnBytes
) -> bytes:
    if request.content_type not in media_types:
        raise ApiError(415, "bad_content_type", f"send Content-Type: {' or '.join(media_types)}")
    if "Content-Encoding" in request.headers:
        raise ApiError(415, "bad_content_type", "send the body without Content-Encoding")
    return await read_limited(request, max_bytes, on_bytes)


async def read_limited(request: web.Request, max_bytes: int, on_bytes: OnBytes) -> bytes:
    """Return the whole body. Raises ApiError if it is too large or incomplete."""
    data = bytearray()
    seconds = BODY_SECONDS + max_bytes // _MIN_BYTES_PER_SECOND
    try:
        async with asyncio.timeout(seconds):
            async for chunk in request.content.iter_any():
                data += chunk
                if len(data) > max_bytes:
                    raise ApiError(
                        413,
                        "body_too_large",
                        f"the request body exceeds the limit of {max_bytes} bytes",
                    )
                on_bytes(len(chunk), len(data))
    except ConnectionError, TimeoutError, web.RequestPayloadError:
        message = f"the request body was not fully received within {seconds:g} s"
        raise ApiError(400, "bad_body", message, pointer="") from None
    return bytes(data)


def json_pointer(location: Sequence[int | str]) -> str:
    """Return a JSON pointer (RFC 6901)."""
    if len(location) > 2 and location[-1] == "[key]":
        # The key itself is invalid, so point to its field.
        location = location[:-1]
    parts = (str(part).replace("~", "~0").replace("/", "~1") for part in location)
    return "".join(f"/{part[:80]}" for part in parts)


def _error_message(error: ErrorDetails) -> str:
    text = error_text(error)
    return f"{text[:1].lower()}{text[1:]}"
