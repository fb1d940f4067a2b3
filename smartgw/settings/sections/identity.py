"""The `[identity]` section of the settings."""

from typing import Annotated

from pydantic import (
    Field,
)

from smartgw.settings.values import (
    SEED_FILE,
    FilePath,
    Section,
)


class IdentityConfig(Section):
    """The cluster key, shared by all gateways in the cluster."""

    seed_file: Annotated[FilePath | None, SEED_FILE] = Field(
        default=None,
        examples=["/etc/smartgw/cluster.seed"],
        description=(
            "File containing the cluster key's seed, readable only by its owner. Create it with "
            "`smartgw debug keypairs create`. The key authenticates the cluster to its peers and "
            "signs the files in `state.dir`. If unset, the gateway generates a key of its own in "
            "that directory."
        ),
    )
