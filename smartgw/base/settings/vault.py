"""The settings of the key that encrypts secrets in the shared state (contract 9.4)."""

from typing import Annotated

from pydantic import Field

from smartgw.base.settings.values import (
    SEED_FILE,
    FilePath,
    Section,
)


class VaultConfig(Section):
    """The key that encrypts secrets in the shared state."""

    key_file: Annotated[FilePath | None, SEED_FILE] = Field(
        default=None,
        examples=["/etc/smartgw/vault.seed"],
        description="File with the key that encrypts private keys in the shared state. Create it "
        "with `smartgw keygen --vault`. It must be the same for all gateways that share "
        "`state.bucket`. By default `identity.seed_file` is used, which is enough for a single "
        "cluster.",
    )
    second_key_file: Annotated[FilePath | None, SEED_FILE] = Field(
        default=None,
        examples=["/etc/smartgw/vault-new.seed"],
        description="A second key, which can only decrypt. To change keys, name the new one here "
        "at all gateways, then swap the two.",
    )
