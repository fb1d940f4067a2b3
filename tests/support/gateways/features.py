"""Finds a gateway's features."""

from collections.abc import Iterable

CORE_FEATURES = frozenset(
    (
        "AppsFeature",
        "ChangesFeature",
        "ClustersFeature",
        "CredentialsFeature",
        "DistributionFeature",
        "DnsFeature",
        "DomainsFeature",
        "HostsFeature",
        "ModelsFeature",
        "RolloutsFeature",
        "SignInFeature",
        "TenantsFeature",
        "TunnelsFeature",
        "UsageFeature",
    )
)
"""The features without which no gateway runs. All others are tested as optional."""


def find_feature[F](features: Iterable[object], cls: type[F]) -> F:
    """Return the instance of a feature."""
    return next(feature for feature in features if isinstance(feature, cls))
