"""Custom domain verification settings."""

from typing import Annotated

from pydantic import AfterValidator, Field

from smartgw.settings.values import DnsServer, FeatureSection, Networks, unique


class DomainsConfig(FeatureSection):
    """Ownership verification for custom domains."""

    name = "domains"
    after = "dns"

    resolvers: Annotated[tuple[DnsServer, ...], AfterValidator(unique)] = Field(
        default=(),
        max_length=8,
        examples=[["10.0.0.53:53"]],
        description=(
            "Resolvers used to find a domain's name servers, confirm its verification record and "
            "run probes. They should validate DNSSEC. Defaults to the system resolvers."
        ),
    )
    private_networks: Networks = Field(
        default=(),
        examples=[["10.53.0.0/16"]],
        description=(
            "Private networks in which a domain's name servers and web servers are allowed. "
            "Empty by default, because a tenant's DNS records could point to any of your "
            "machines. If `smartgw init` runs on a private address with an `--acme-directory` "
            "other than `letsencrypt`, it allows the private networks around that address."
        ),
    )
    quorum: Annotated[int, Field(ge=1, le=64)] | None = Field(
        default=None,
        examples=[2],
        description=(
            "Number of clusters that must verify a domain before it is served, so that hijacking "
            "one cluster's network is not enough. Defaults to 2 if the directory lists several "
            "clusters or cannot be read, otherwise 1. Use 1 if the other clusters do not share "
            "`state.bucket`."
        ),
    )
    allow_sessions: bool = Field(
        default=False,
        description=(
            "Allow signed-in sessions to claim domains for apps, read their claims and request "
            "verification. Only services can activate a domain. Each call counts against the "
            "session's `rate_limits.dns_queries`."
        ),
    )
    probe: bool = Field(
        default=True,
        description=(
            "Probe each hostname regularly, so that its status shows when DNS or a CDN stops "
            "leading to the gateways."
        ),
    )


SECTIONS = (DomainsConfig,)
