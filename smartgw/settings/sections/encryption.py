"""The `[encryption]` section of the settings."""

from typing import Annotated

from pydantic import (
    Field,
)

from smartgw.settings.values import (
    SEED_FILE,
    FilePath,
    Section,
)


class EncryptionConfig(Section):
    """Encryption of secrets in the shared state."""

    key_file: Annotated[FilePath | None, SEED_FILE] = Field(
        default=None,
        examples=["/etc/smartgw/vault.seed"],
        description="File with the key that encrypts private keys in the shared state. Create it "
        "with `smartgw debug keypairs create --encryption`. It must be the same for all gateways "
        "that share `state.bucket`, and is rejected on a remote gateway. "
        "By default `identity.seed_file` is used, which is enough for a single "
        "cluster.",
    )
    secondary_key_file: Annotated[FilePath | None, SEED_FILE] = Field(
        default=None,
        examples=["/etc/smartgw/vault-new.seed"],
        description=(
            "A second key that is used only for decryption. To rotate keys, set the new key here "
            "on every gateway, then swap the two keys."
        ),
    )
