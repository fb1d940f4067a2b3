"""The `[state]` section of the settings."""

import re
from pathlib import Path
from typing import Annotated, Literal

from pydantic import (
    AfterValidator,
    Field,
    ValidationInfo,
    field_validator,
)

from smartgw.settings.values import (
    SECRET_FILE,
    FilePath,
    FileRule,
    Section,
    ValidatorUrl,
    refuse,
    unique,
)
from smartgw_hosts.protocol.identity import PublicKey


def _bucket_name(value: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}", value):
        refuse("is not a bucket name", 'use 1 to 64 letters, digits, - and _, such as "smartgw"')
    return value


Bucket = Annotated[str, AfterValidator(_bucket_name)]


def _public_key(value: str) -> str:
    try:
        return PublicKey.parse(value).text
    except ValueError:
        refuse(
            "is not a public key",
            "write it as `smartgw gateways create` prints it: ed25519:...",
        )


class StateConfig(Section):
    """Shared state, and the local files that persist across restarts."""

    dir: Annotated[FilePath | None, FileRule(may_be_missing="folder")] = Field(
        default=None,
        examples=["/var/lib/smartgw"],
        description=(
            "Directory for snapshots of the host table and shared state, which let the gateway "
            "start while NATS is unavailable (after verifying each host). If unset, the gateway "
            "returns 503 until it connects to NATS. Each gateway needs its own directory."
        ),
    )
    bucket: Bucket = Field(
        default="smartgw",
        description=(
            "JetStream key-value bucket that holds the shared state: apps, enrollments, domains "
            "and zones. It is created if missing, and can be shared across clusters."
        ),
    )
    replicas: Literal[1, 3, 5] = Field(
        default=1,
        description="Number of NATS servers that store the bucket, if this gateway creates it. Use"
        " 3 in a NATS cluster, to tolerate the loss of one server.",
    )
    sources: Annotated[tuple[ValidatorUrl, ...], AfterValidator(unique)] = Field(
        default=(),
        max_length=16,
        examples=[["https://api.smart-app.example"]],
        description=(
            "API URLs of gateways in this cluster. Setting this makes the gateway a remote "
            "gateway, which fetches signed bundles for its tenants from these URLs instead of "
            "using the bucket."
        ),
    )
    public_keys: tuple[Annotated[str, AfterValidator(_public_key)], ...] = Field(
        default=(),
        validate_default=True,
        max_length=2,
        examples=[["ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"]],
        description=(
            "Remote gateways only: the cluster's public key, used to verify bundles. List both "
            "keys during a key rotation."
        ),
    )
    token_file: Annotated[FilePath | None, SECRET_FILE] = Field(
        default=None,
        validate_default=True,
        examples=["/etc/smartgw/gateway.token"],
        description=(
            "Remote gateways only: file containing the token from `smartgw gateways "
            "create`, readable only by its owner. A new token takes effect without a restart."
        ),
    )
    cert_file: Annotated[FilePath | None, FileRule(mode=0o640)] = Field(
        default=None,
        examples=["/etc/smartgw/gateway.pem"],
        description=(
            "Remote gateways only: PEM file containing a client certificate and its private key."
        ),
    )
    tls_ca: FilePath | None = Field(
        default=None,
        examples=["/etc/smartgw/sources-ca.pem"],
        description=(
            "PEM file of CA certificates for verifying `state.sources`. Defaults to the system "
            "trust store."
        ),
    )

    @field_validator("public_keys", "token_file")
    @classmethod
    def _check_remote_credentials(cls, value: object, info: ValidationInfo) -> object:
        sources = info.data.get("sources")
        if sources and not value:
            fix = "write the settings that `smartgw gateways create` prints"
            refuse("is missing, and state.sources needs it", fix)
        if value and sources == ():
            refuse("applies only to a remote gateway", "set state.sources, or remove this setting")
        return value

    @field_validator("sources")
    @classmethod
    def _check_remote_dir(cls, value: object, info: ValidationInfo) -> object:
        if value and info.data.get("dir", "") is None:
            fix = "set state.dir to a directory that persists across restarts"
            refuse("needs state.dir, where a remote gateway keeps its own key", fix)
        return value

    def file(self, name: str) -> Path | None:
        """Return the path of a file in `dir`, or None if that is not set."""
        return None if self.dir is None else self.dir / name
