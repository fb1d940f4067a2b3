"""The body of the API's error responses (contract 10.3)."""

from pydantic import ConfigDict, Field

from smartgw.control.api.fields import DEFAULT_PAGE as DEFAULT_PAGE
from smartgw.control.api.fields import Id as Id
from smartgw.control.api.fields import Model as Model
from smartgw.control.api.fields import Page as Page
from smartgw.control.api.fields import PageSize as PageSize
from smartgw.control.api.fields import Time as Time
from smartgw.control.api.fields import unix_of as unix_of

MAX_FAULTS = 20
"""Maximum number of reported faults of a body."""


class ErrorDetail(Model):
    """One fault of a request body."""

    pointer: str = Field(examples=["/origins/0"])
    message: str = Field(examples=["must be scheme://host or scheme://host:port"])


class ErrorBody(Model):
    """An error. `reason` comes from a fixed set, `message` is for people."""

    model_config = ConfigDict(frozen=True, extra="allow")

    status: int = Field(ge=400, le=599, examples=[404])
    reason: str = Field(examples=["unknown_app"])
    message: str = Field(examples=["no app shop is registered"])
    request_id: str | None = Field(
        default=None,
        examples=["5f0c1e2d3b4a59687786950a1b2c3d4e"],
        description="As in X-Request-Id; not in a 401.",
    )
    pointer: str | None = Field(
        default=None, description="JSON pointer to the member of the body that is wrong."
    )
    parameter: str | None = Field(
        default=None, description="The parameter or header field that is wrong."
    )
    faults: list[ErrorDetail] | None = Field(
        default=None,
        description="All that is wrong with the body, where it is more than one thing: the first "
        f"{MAX_FAULTS}.",
    )
    name: str | None = Field(default=None, description="The name that is taken.")
    holder: str | None = Field(default=None, description="The app that has it.")
    line: int | None = Field(
        default=None, description="The line of the master file, 0 for the file as a whole."
    )
    rule: str | None = Field(default=None, description="The rule of zones that would be broken.")


class Error(Model):
    """The form of all error responses."""

    error: ErrorBody
