"""The settings of the directory of clusters (4.3, 4.4)."""

from typing import Annotated

from pydantic import AfterValidator, Field, ValidationInfo, field_validator

from smartgw.base.settings.values import (
    FilePath,
    FileRule,
    Seconds,
    Section,
    ValidatorUrl,
    refuse,
    unique,
)


class PeersConfig(Section):
    """The directory of clusters. Without one, this cluster is the only one."""

    file: Annotated[FilePath | None, FileRule(may_be_missing="file")] = Field(
        default=None,
        examples=["/etc/smartgw/clusters.json"],
        description="File with the list of clusters. A change applies within a second. Use the "
        "same file at all gateways of all clusters. Set either this or `peers.validators`.",
    )
    validators: Annotated[tuple[ValidatorUrl, ...], AfterValidator(unique)] = Field(
        default=(),
        max_length=16,
        examples=[["https://api.smart-app.example"]],
        description="URLs of the list of clusters: gateways that have the file, or any web server."
        " The first valid list applies. Use the same order at all gateways. Whoever controls these"
        " servers decides which cluster owns an app.",
    )
    interval: Seconds = Field(
        default=5.0,
        description="Seconds between two requests to the validators. A lower value spreads a "
        "change sooner, but causes more requests.",
    )
    grace: Seconds = Field(
        default=30.0,
        validate_default=True,
        description="Seconds for which the last valid list applies when no source responds. After "
        "that, owners are unknown and each cluster serves all requests itself. A higher value "
        "bridges a longer outage, but a removed cluster also stays longer.",
    )
    tls_ca: FilePath | None = Field(
        default=None,
        examples=["/etc/smartgw/validators-ca.pem"],
        description="PEM file with the trusted authorities for `https` validators. By default the "
        "system's.",
    )

    @field_validator("validators")
    @classmethod
    def _one_source(cls, value: tuple[str, ...], info: ValidationInfo) -> tuple[str, ...]:
        if value and info.data.get("file") is not None:
            refuse("stands beside peers.file", "keep one of the two: lists are never merged")
        return value

    @field_validator("grace")
    @classmethod
    def _longer_than_a_pause(cls, value: float, info: ValidationInfo) -> float:
        interval = info.data.get("interval", 0.0)
        if value <= interval:
            refuse(
                f"{value:g} is not above peers.interval, {interval:g}",
                "write several times the interval, such as 30",
            )
        return value
