"""The `[nats]` section of the settings."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

from pydantic import (
    AfterValidator,
    Field,
)

from smartgw.settings.values import (
    FilePath,
    FileRule,
    NatsServer,
    Section,
    refuse,
    shown,
    unique,
)
from smartgw_hosts.nats_client.credentials import NatsCredentials
from smartgw_hosts.text import read_text


def _check_nkey_seed(path: str, table: Mapping[str, Any]) -> None:
    if re.fullmatch(r"SU[A-Z2-7]{56}", read_text(Path(path)).strip()):
        return
    refuse(
        f"{shown(path)} does not contain a NATS user seed",
        "write the one line that `nk -gen user` prints, beginning with SU",
    )


def _check_nats_credentials(path: str, table: Mapping[str, Any]) -> None:
    if table.get("nkey_seed_file") is not None:
        refuse("cannot be combined with nats.nkey_seed_file", "remove one of the two settings")
    try:
        NatsCredentials.parse(read_text(Path(path)))
    except ValueError:
        refuse(
            f"{shown(path)} does not contain NATS credentials",
            "use a .creds file with a user JWT and a seed, as `nsc generate creds` prints it",
        )


_NKEY_SEED_FILE = FileRule(mode=0o600, check=_check_nkey_seed)
_NATS_CREDENTIALS_FILE = FileRule(mode=0o600, check=_check_nats_credentials)


class NatsConfig(Section):
    """The connection to NATS, where hosts announce themselves."""

    servers: Annotated[tuple[NatsServer, ...], AfterValidator(unique)] = Field(
        default=("nats://127.0.0.1:4222",),
        min_length=1,
        description=(
            "NATS server URLs, nearest first. List every server in the NATS cluster so that the "
            "gateway can fail over."
        ),
    )
    nkey_seed_file: Annotated[FilePath | None, _NKEY_SEED_FILE] = Field(
        default=None,
        examples=["/etc/smartgw/bus.seed"],
        description=(
            "File containing the NKey seed used to authenticate to NATS. Must be readable only "
            "by its owner. If unset, the gateway connects anonymously."
        ),
    )
    credentials_file: Annotated[FilePath | None, _NATS_CREDENTIALS_FILE] = Field(
        default=None,
        examples=["/etc/smartgw/gateway.creds"],
        description=(
            "A `.creds` file for NATS servers that use JWT authentication, instead of "
            "`nkey_seed_file`. Must be readable only by its owner. It is read for each connection."
        ),
    )
    tls_ca: FilePath | None = Field(
        default=None,
        examples=["/etc/smartgw/bus-ca.pem"],
        description=(
            "PEM file of CA certificates for verifying `tls://` servers. Defaults to the system "
            "trust store."
        ),
    )
