"""The body of the API's error responses (contract 10.3)."""

from typing import Final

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


MAX_WAIT: Final = 60
"""Seconds for which a write may wait for the gateways."""


class RefusingGateway(Model):
    """A gateway that does not acknowledge a change."""

    gateway: str = Field(examples=["eu-1/gw-2"])
    reason: str = Field(examples=["missing_plugin"])
    detail: str = Field(examples=["rules of app shop: no such file in plugins.dir"])


class AwaitedWrite(Model):
    """The answer to a write with `wait`: its usual members, and these."""

    model_config = ConfigDict(frozen=True, extra="allow")

    generation: int = Field(examples=[42])
    acked: list[str] = Field(examples=[["eu-1/gw-1"]], description="It is on disk and in force.")
    refused: list[RefusingGateway]
    silent: list[str] = Field(examples=[[]], description="They have not answered in time.")
