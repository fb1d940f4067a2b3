"""The `[peers]` section of the settings."""

from typing import Annotated

from pydantic import (
    AfterValidator,
    Field,
    ValidationInfo,
    field_validator,
)

from smartgw.settings.values import (
    FilePath,
    FileRule,
    PerMachine,
    Seconds,
    Section,
    ValidatorUrl,
    refuse,
    unique,
)


class PeersConfig(Section):
    """The cluster directory. Without a directory, the cluster runs standalone."""

    file: PerMachine[Annotated[FilePath | None, FileRule(may_be_missing="file")]] = Field(
        default=None,
        examples=["/etc/smartgw/clusters.json"],
        description=(
            "File that lists the clusters. Changes take effect within a second. Use the same "
            "file on every gateway in every cluster. Set either this or `peers.validators`."
        ),
    )
    validators: PerMachine[Annotated[tuple[ValidatorUrl, ...], AfterValidator(unique)]] = Field(
        default=(),
        max_length=16,
        examples=[["https://api.smart-app.example"]],
        description=(
            "URLs that serve the cluster list: gateways that have the file, or any web server. "
            "The first valid list is used, so use the same order on all gateways. These servers "
            "determine which cluster owns each app and must be trusted."
        ),
    )
    poll_interval: Seconds = Field(
        default=5.0,
        description=(
            "Seconds between requests to the validators. A lower value propagates changes sooner "
            "but sends more requests."
        ),
    )
    grace_period: Seconds = Field(
        default=30.0,
        validate_default=True,
        description=(
            "Seconds to keep using the last valid list when no source responds. After that, "
            "each cluster serves reads itself, and rejects writes to the apps that the last list "
            "gave to another cluster. A higher value "
            "survives longer outages but also keeps a removed cluster listed longer."
        ),
    )
    tls_ca: PerMachine[FilePath | None] = Field(
        default=None,
        examples=["/etc/smartgw/validators-ca.pem"],
        description=(
            "PEM file of CA certificates for verifying `https` validators. Defaults to the "
            "system trust store."
        ),
    )

    @field_validator("validators")
    @classmethod
    def _check_single_source(cls, value: tuple[str, ...], info: ValidationInfo) -> tuple[str, ...]:
        if value and info.data.get("file") is not None:
            refuse("cannot be combined with peers.file", "set only one of them")
        return value

    @field_validator("grace_period")
    @classmethod
    def _check_exceeds_poll_interval(cls, value: float, info: ValidationInfo) -> float:
        interval = info.data.get("poll_interval", 0.0)
        if value <= interval:
            refuse(
                f"{value:g} is not greater than peers.poll_interval, {interval:g}",
                "write several times the interval, such as 30",
            )
        return value
