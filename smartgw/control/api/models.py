"""The models that API operations share: pages, stored objects and errors."""

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import MISSING, fields
from datetime import UTC, datetime
from functools import cache, cached_property
from pathlib import Path
from types import GenericAlias
from typing import Annotated, Any, ClassVar, Final

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, create_model

from smartgw.base.codec import UnixSeconds
from smartgw.base.pasted import MAX_PASTED, Search
from smartgw.state.effects import EffectCode
from smartgw_hosts.protocol.enrollment import check_patterns
from smartgw_hosts.protocol.ids import ID_PATTERN, check_app_id

MAX_PAGE = 1000
DEFAULT_PAGE = 100
_END_OF_YEAR_9999: Final = 253_402_300_799.0


class Model(BaseModel):
    """An immutable model that rejects unknown fields."""

    model_config = ConfigDict(frozen=True, extra="forbid", defer_build=True)


class ExternalModel(Model):
    """Stands for a document that has its own parser. The schema of this name is in the file."""

    schema_file: ClassVar[Path]


class Writable:
    """Marks a field of a record as one that API requests set. See `request_model`.

    Args:
        request_type: The field's type in requests, if it differs from the stored type.
        **schema: Arguments for `pydantic.Field`, such as `description` and `examples`.
    """

    def __init__(self, request_type: Any = None, **schema: Any) -> None:
        self.request_type = request_type
        self.schema = schema


def request_model(record_type: type, types: Mapping[str, Any] | None = None) -> Any:
    """Return a base class for a request body, with the `Writable` fields of a dataclass.

    Args:
        record_type: The dataclass.
        types: Replacements for its annotations, as for `Codec`.
    """
    definitions: dict[str, Any] = {}
    for field in fields(record_type):
        annotation = (types or {}).get(field.name, field.type)
        for marker in getattr(annotation, "__metadata__", ()):
            if isinstance(marker, Writable):
                schema = {} if field.default is MISSING else {"default": field.default}
                info = Field(**schema | marker.schema)
                definitions[field.name] = (marker.request_type or annotation, info)
    return create_model(f"{record_type.__name__}Fields", __base__=Model, **definitions)


def _page_size(value: object) -> object:
    # int() would also accept signs and non-ASCII digits.
    if isinstance(value, str) and not re.fullmatch(r"[0-9]{1,4}", value):
        raise ValueError(f"must be a number from 1 to {MAX_PAGE}")
    return value


def _flag(value: object) -> object:
    # Pydantic would also accept words such as "yes" and "off".
    if value not in ("0", "1", "true", "false"):
        raise ValueError("must be true or false")
    return value


def rfc3339(unix: float) -> str:
    """Return Unix seconds in the API's format: UTC with milliseconds."""
    # A record may hold a time that RFC 3339 cannot express.
    unix = min(max(unix, 0.0), _END_OF_YEAR_9999)
    text = datetime.fromtimestamp(unix, UTC).isoformat(timespec="milliseconds")
    return text.removesuffix("+00:00") + "Z"


def parse_unix_time(text: str) -> float:
    """Parse an RFC 3339 timestamp into Unix seconds. Raises ValueError."""
    try:
        moment = datetime.fromisoformat(text)
        if moment.tzinfo is None:
            raise ValueError("no offset")
        return moment.timestamp()
    except ValueError, OverflowError:
        raise ValueError(
            "must be a timestamp with a UTC offset, such as 2027-01-31T12:00:00Z"
        ) from None


def checked_by(
    check: Callable[[Any], object],
    validator_type: type[AfterValidator | BeforeValidator] = AfterValidator,
) -> AfterValidator | BeforeValidator:
    """Wrap `check` in a pydantic validator, so that all errors in a body are reported together.

    `check` raises ValueError for an invalid value.
    """

    def validate(value: Any) -> Any:
        check(value)
        return value

    return validator_type(validate)


PageSize = Annotated[
    int,
    BeforeValidator(_page_size),
    Field(
        ge=1,
        le=MAX_PAGE,
        description=f"The maximum number of items per page, 1 to {MAX_PAGE}.",
        examples=[2],
    ),
]
Flag = Annotated[bool, BeforeValidator(_flag)]
Id = Annotated[str, Field(pattern=f"^{ID_PATTERN}$")]
AppId = Annotated[str, Field(min_length=1, max_length=256), checked_by(check_app_id)]
Time = Annotated[
    str, Field(json_schema_extra={"format": "date-time"}, examples=["2027-01-31T12:00:00.000Z"])
]
RequestTime = Annotated[str, Field(max_length=40), checked_by(parse_unix_time)]
AppPatterns = Annotated[list[AppId], checked_by(lambda apps: check_patterns(tuple(apps)))]
OptionalExpiry = Annotated[
    UnixSeconds | None,
    Writable(
        RequestTime | None,
        examples=["2027-01-31T12:00:00Z"],
        json_schema_extra={"format": "date-time"},
        description="Expiration time with a UTC offset, or null for no expiration.",
    ),
]
Cursor = Annotated[
    str,
    Field(
        pattern="^[A-Za-z0-9_.-]{0,600}$",
        description="The `next_cursor` from the previous page.",
        examples=[""],
    ),
]
NextCursor = Annotated[
    str | None,
    Field(description="The cursor for the next page, or null on the last page.", examples=[None]),
]


class Page(Model):
    """Pagination parameters."""

    limit: PageSize = DEFAULT_PAGE
    cursor: Cursor = ""


class SearchedPage(Page):
    """Pagination parameters, and a search."""

    match: str = Field(
        default="",
        max_length=MAX_PASTED,
        description="Only items whose name, app, tenant or label has this text, or this URL's "
        "hostname.",
    )
    count: Flag = Field(
        default=False, description="Whether to return `found`, which takes longer in a long list."
    )

    @cached_property
    def search(self) -> Search:
        return Search.of(self.match)


class LabeledPage(Page):
    """Pagination parameters, and a filter by label."""

    label: str | None = Field(
        default=None,
        max_length=320,
        examples=["customer=42"],
        description="Return only items with this label, given as `KEY=VALUE` or `KEY`.",
    )

    def matches_labels(self, labels: Iterable[tuple[str, str]]) -> bool:
        return self.label is None or any(
            self.label in (key, f"{key}={value}") for key, value in labels
        )


class TableQuery(Model):
    """Selects a page of a list."""

    match: str = Field(
        default="",
        max_length=MAX_PASTED,
        description="Only rows that contain this text, or the hostname of this URL.",
    )
    limit: PageSize = DEFAULT_PAGE
    cursor: str = Field(
        default="",
        pattern="^[0-9]{0,8}$",
        description="The number of rows to skip, such as `next_cursor` from the previous page.",
    )

    @property
    def offset(self) -> int:
        """The number of rows to skip."""
        return int(self.cursor or 0)


class StoredPage(Model):
    """The fields common to all pages of stored objects."""

    next_cursor: NextCursor
    found: int | None = Field(
        default=None, description="The number of items on all pages. Present only with `count`."
    )
    age_seconds: float = Field(
        examples=[0.0],
        description="How stale the data may be, in seconds; 0 while the gateway is in sync.",
    )


@cache
def page_of(item: type[BaseModel], plural: str) -> type[StoredPage]:
    """Return the model of a page that lists its items in the field `plural`."""
    items: dict[str, Any] = {plural: (GenericAlias(list, item), ...)}
    name = f"{item.__name__.removesuffix('Resource')}List"
    return create_model(name, __base__=StoredPage, __doc__=f"A page of {plural}.", **items)


class CredentialFields(Model):
    """The fields that every stored credential has, besides its expiry."""

    created_by: str = Field(examples=["operator"], description="The caller that created it.")
    last_used: Time | None = Field(
        description="When it was last used, to within a few minutes. Null if no use is known."
    )


class StoredObject(Model):
    """The fields common to all stored objects."""

    etag: str = Field(
        examples=["5-18f0a1b2c3d"], description="The value of the ETag header, without quotes."
    )
    updated_at: Time


WARNINGS_HEADER: Final = "X-Smartgw-Warnings"


class WriteWarning(Model):
    """Something that a write destroys or exposes, or a reason why it will not work as expected."""

    code: EffectCode = Field(examples=["exposed"])
    record: str = Field(examples=["apps/shop"])
    message: str = Field(examples=["app shop no longer requires a credential"])
    needs_force: bool = Field(default=False, description="Whether the write requires `force`.")


MAX_BODY_ERRORS = 20
"""The maximum number of validation errors reported for a request body."""


class ErrorDetail(Model):
    """A validation error in a request body."""

    pointer: str = Field(examples=["/origins/0"])
    message: str = Field(examples=["must be scheme://host or scheme://host:port"])


class ErrorBody(Model):
    """An error. `reason` comes from a fixed set, and `message` is human-readable."""

    model_config = ConfigDict(frozen=True, extra="allow")

    status: int = Field(ge=400, le=599, examples=[404])
    reason: str = Field(examples=["unknown_app"])
    message: str = Field(examples=["no app shop is registered"])
    request_id: str | None = Field(
        default=None,
        examples=["5f0c1e2d3b4a59687786950a1b2c3d4e"],
        description="The value of X-Request-Id. Omitted in 401 responses.",
    )
    pointer: str | None = Field(
        default=None, description="A JSON pointer to the invalid field in the request body."
    )
    parameter: str | None = Field(
        default=None, description="The name of the invalid parameter or header."
    )
    errors: list[ErrorDetail] | None = Field(
        default=None,
        description=(
            f"The first {MAX_BODY_ERRORS} validation errors, if the body has more than one."
        ),
    )
    name: str | None = Field(default=None, description="The name that is already in use.")
    holder: str | None = Field(default=None, description="The app that uses the name.")
    line: int | None = Field(
        default=None, description="The line number in the zone file, or 0 for the file as a whole."
    )
    rule: str | None = Field(
        default=None, description="The zone rule that the change would violate."
    )


class Error(Model, title="ErrorResponse"):
    """The body of every error response."""

    error: ErrorBody


MAX_WAIT_SECONDS: Final = 60
"""The maximum number of seconds that a write can wait for the gateways."""


class RejectingGateway(Model):
    """A gateway that rejected a change."""

    gateway: str = Field(examples=["eu-1/gw-2"])
    reason: str = Field(examples=["missing_plugin"])
    detail: str = Field(examples=["rules of app shop: no such file in plugins.dir"])


class WriteOutcome(Model):
    """The fields that a write may add to its response. A dry run returns only these."""

    dry_run: bool = False
    warnings: list[WriteWarning] = Field([], description="What a write destroys or exposes.")
    generation: int = Field(0, description="With `wait`: the generation of the change.")
    acked: list[str] = Field([], description="With `wait`: the gateways that applied the change.")
    refused: list[RejectingGateway] = Field([], description="With `wait`: those that rejected it.")
    silent: list[str] = Field([], description="With `wait`: those that did not respond in time.")
