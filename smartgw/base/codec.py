"""Converts records to and from their stored JSON, with pydantic.

A record is a frozen dataclass whose annotations carry its validation rules. Dataclasses are used
instead of `BaseModel` because a gateway keeps hundreds of thousands of records in memory.
"""

import base64
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields
from functools import cached_property, partial
from typing import Annotated, Any, Final

from pydantic import Field, GetCoreSchemaHandler, GetPydanticSchema, TypeAdapter, ValidationError
from pydantic_core import CoreSchema, ErrorDetails, PydanticSerializationError, core_schema, to_json

from smartgw_hosts.protocol.ids import ID_PATTERN, ID_RULE

_PATTERN_RULES: Final = {
    f"^{ID_PATTERN}$": ID_RULE,
    f"^({ID_PATTERN})?$": ID_RULE,
    "^(https?)?$": "must be http or https",
    "^([1-5](xx|[0-9]{2}))?$": "must be a status such as 404, or a class such as 5xx",
    "^/[!-~]{0,2000}$": "must start with /, and have spaces and non-ASCII text percent-encoded",
}
"""The patterns of values that people type. Programs copy the others from a response."""

OPTIONAL: Final = sentinel("OPTIONAL")
"""Marks a field that is omitted while it has its default value.

Mark every field that you add to an existing kind, so that stored records remain readable and
older gateways can still read the records that do not use the field. See `Kind.version_of`.
"""


class NewerVersion(ValueError):
    """A record has an unknown field or format version, so it must not be overwritten."""


@dataclass(frozen=True, slots=True)
class Alias:
    """Marks a field that is stored under another name."""

    name: str


def stored_as(
    json_type: Any, load: Callable[[Any], object], dump: Callable[[Any], object]
) -> GetPydanticSchema:
    """Return the annotation for a field whose JSON type differs from its type in memory.

    Args:
        json_type: The type that validates the JSON value.
        load: Converts the validated JSON value. May raise ValueError.
        dump: The inverse of `load`.
    """

    def schema(_: object, handler: GetCoreSchemaHandler) -> CoreSchema:
        stored = handler.generate_schema(json_type)
        serializer = core_schema.plain_serializer_function_ser_schema(dump, return_schema=stored)
        return core_schema.no_info_after_validator_function(load, stored, serialization=serializer)

    return GetPydanticSchema(schema)


def as_tuple(json_type: Any) -> GetPydanticSchema:
    """Return the annotation for a tuple that is validated by a list type of the API."""
    return stored_as(json_type, load=tuple, dump=list)


def sorted_pairs(json_type: Any) -> GetPydanticSchema:
    """Return the annotation for a JSON object that is held in memory as a sorted tuple of items."""
    return stored_as(json_type, load=lambda items: tuple(sorted(items.items())), dump=dict)


Base64 = Annotated[
    bytes,
    stored_as(
        str,
        load=partial(base64.b64decode, validate=True),
        dump=lambda content: base64.b64encode(content).decode(),
    ),
]
UnixSeconds = Annotated[float, Field(allow_inf_nan=False)]


def validate[T](validate_json: Callable[..., T], value: object) -> T:
    """Validate parsed JSON without coercing types.

    Args:
        validate_json: The method of a pydantic model or adapter that validates JSON text. Only in
            that mode does strict validation accept an array for a tuple and a string for an enum.
        value: The result of `strict_json.parse_object`, or a part of it.

    Raises:
        NewerVersion: The value has an unknown field, at any depth.
        ValueError: The value is invalid. The message starts with the first invalid field.
    """
    try:
        return validate_json(to_json(value), strict=True)
    except PydanticSerializationError:
        raise ValueError("nested too deeply") from None
    except ValidationError as error:
        errors = error.errors(include_url=False, include_input=False)
        unknown = next(filter(_is_unknown_field, errors), None)
        first = unknown or errors[0]
        path = (ascii(str(part)[:40])[1:-1] for part in first["loc"])
        if unknown:
            raise NewerVersion(": ".join((*path, "unknown field"))) from None
        raise ValueError(": ".join((*path, error_text(first)))) from None


def error_text(error: ErrorDetails) -> str:
    """Return the message of a validation error, in words instead of a regular expression."""
    if error["type"] != "string_pattern_mismatch":
        return error["msg"].removeprefix("Value error, ")
    pattern = error["msg"].partition("'")[2].removesuffix("'")
    return _PATTERN_RULES.get(pattern, "has an invalid length or contains invalid characters")


def _is_unknown_field(error: ErrorDetails) -> bool:
    cause = error.get("ctx", {}).get("error")
    return error["type"] == "extra_forbidden" or isinstance(cause, NewerVersion)


class Codec[T]:
    """Converts a dataclass to and from its stored JSON.

    Unknown fields are rejected, and every field is required unless it is marked `OPTIONAL`, because
    a partly understood record would lose data on the next write. For a nested dataclass, use its
    codec as an annotation: `Annotated[Signing, Codec(Signing)]`.

    Args:
        record_type: The dataclass.
        exclude: Fields that the caller stores itself and passes to `load`.
        types: Replacements for the annotations of a dataclass that cannot import pydantic, because
            workers or the minimal install use it.
    """

    def __init__(
        self,
        record_type: type[T],
        *,
        exclude: Sequence[str] = (),
        types: Mapping[str, Any] | None = None,
    ) -> None:
        self._record_type = record_type
        declared = {field.name: field for field in fields(record_type)}  # type: ignore[arg-type]
        self._types = {
            name: (types or {}).get(name, declared[name].type)
            for name in declared
            if name not in exclude
        }
        self._optional = {
            name: declared[name].default for name in self._types if OPTIONAL in self._markers(name)
        }

    def load(self, stored: Mapping[str, object], **excluded: object) -> T:
        """Return the record for a stored object, ignoring its version `v`. Raises ValueError."""
        values = dict(stored)
        values.pop("v", None)
        return self._record_type(
            **validate(self._adapter.validator.validate_json, values), **excluded
        )

    def dump(
        self, record: T, *, include_defaults: bool = False, by_alias: bool = True
    ) -> dict[str, Any]:
        """Return a record as JSON values.

        Args:
            record: The record to convert.
            include_defaults: Whether to keep `OPTIONAL` fields that have their default value.
            by_alias: Whether to use the stored names. The API uses the attribute names.
        """
        values = self._values(record, include_defaults=include_defaults)
        dumped: dict[str, Any] = self._adapter.serializer.to_python(
            values, mode="json", by_alias=by_alias
        )
        return dumped

    def __get_pydantic_core_schema__(self, _: object, handler: GetCoreSchemaHandler) -> CoreSchema:
        nested = stored_as(
            self._json_type, load=lambda values: self._record_type(**values), dump=self._values
        )
        return handler.generate_schema(Annotated[Any, nested])

    def _values(self, record: T, *, include_defaults: bool = False) -> dict[str, Any]:
        values = {name: getattr(record, name) for name in self._types}
        for name, default in () if include_defaults else self._optional.items():
            if values[name] is default or values[name] == default:
                del values[name]
        return values

    def _markers(self, name: str) -> tuple[object, ...]:
        return getattr(self._types[name], "__metadata__", ())

    @cached_property
    def _adapter(self) -> TypeAdapter[dict[str, Any]]:
        # Built on first use, so that unused record kinds add no startup cost.
        return TypeAdapter(self._json_type)

    @property
    def _json_type(self) -> Any:
        return Annotated[Any, GetPydanticSchema(self._object_schema)]

    def _object_schema(self, _: object, handler: GetCoreSchemaHandler) -> CoreSchema:
        schemas = {}
        for name, annotation in self._types.items():
            alias = next(
                (marker.name for marker in self._markers(name) if isinstance(marker, Alias)), None
            )
            schemas[name] = core_schema.typed_dict_field(
                handler.generate_schema(annotation),
                required=name not in self._optional,
                validation_alias=alias,
                serialization_alias=alias,
            )
        return core_schema.typed_dict_schema(schemas, extra_behavior="forbid")
