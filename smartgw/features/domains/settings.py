"""The settings of custom domains: how their proofs are looked at, and who may ask for them
(contract 7.1, 7.6).
"""

from typing import Annotated

from pydantic import AfterValidator, Field

from smartgw.base.settings.values import AddressPort, FeatureSection, Networks, unique


class DomainsConfig(FeatureSection):
    """How the proofs of tenants' domains are looked at, and who may ask for them."""

    name = "domains"
    after = "dns"
    needs_restart = True

    resolvers: Annotated[tuple[AddressPort, ...], AfterValidator(unique)] = Field(
        default=(),
        max_length=8,
        examples=[["10.0.0.53:53"]],
        description="Resolvers that find the name servers of a domain, and must also have its "
        "record. They should validate DNSSEC. Probes use them too. By default the system's.",
    )
    networks: Networks = Field(
        default=(),
        examples=[["10.53.0.0/16"]],
        description="Private networks in which a domain's name servers and web servers may be. "
        "None by default, because a tenant's DNS could name any of your machines.",
    )
    clusters: Annotated[int, Field(ge=1, le=64)] | None = Field(
        default=None,
        examples=[2],
        description="Number of clusters that must find a proof before a domain is served. So a "
        "manipulated network of one cluster is not enough. By default 2 if the directory has "
        "several clusters, otherwise 1. Set 1 if the other clusters do not share `state.bucket`.",
    )
    sessions: bool = Field(
        default=False,
        description="Whether signed-in sessions may claim domains for apps, read their claims and "
        "have them checked. Only services have a domain served. Each call costs one of the "
        "session's `rates.queries`.",
    )
    probe: bool = Field(
        default=True,
        description="Whether the gateway looks from outside at each hostname that is new or has a "
        "new certificate. `smartgw probe` lists the results.",
    )


SECTION = DomainsConfig
