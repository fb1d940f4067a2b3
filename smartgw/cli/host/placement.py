"""Chooses the cluster for a new host, and pins a new app to it on request."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Self

from smartgw.client.client import ApiClient, segment
from smartgw.client.errors import CommandError
from smartgw.client.suggest import did_you_mean
from smartgw_hosts.ownership.clusters import PATH as CLUSTERS
from smartgw_hosts.protocol.ids import ANY_CLUSTER
from smartgw_hosts.shell import shell


@dataclass(frozen=True, slots=True)
class InstallationClusters:
    """The clusters of an installation, as seen by a command that adds a host.

    Attributes:
        clusters: The cluster IDs. Empty if the gateway has no directory.
        has_owners: Whether writes go to one of several clusters.
    """

    api: ApiClient
    clusters: tuple[str, ...] = ()
    has_owners: bool = False

    @classmethod
    def fetch(cls, api: ApiClient) -> Self:
        """Read the cluster directory from a gateway."""
        response = api.request("GET", CLUSTERS)
        if response.status != 200:
            return cls(api)
        listed = response.body["clusters"]
        clusters = tuple(item["id"] for item in listed if item["state"] != "gone")
        return cls(api, clusters, has_owners=response.body["affinity"] and len(clusters) > 1)

    def default_cluster(self, apps: Sequence[str]) -> str | None:
        """Return the cluster that owns the apps, or None if any cluster will do.

        Raises:
            CommandError: The apps have different owners.
        """
        owners = dict(self._owners(apps))
        if len(set(owners.values())) > 1:
            summary = ", ".join(f"{app} ({owner})" for app, owner in owners.items())
            raise CommandError(
                f"the apps have different owners: {summary}; use a separate host for each, or "
                "choose a cluster with --cluster"
            )
        return next(iter(owners.values()), None)

    def pin(self, cluster: str, apps: Sequence[str]) -> list[str]:
        """Pin the new apps among `apps` to a cluster, and return messages for the user.

        An app is pinned even if the hash already gives it to that cluster, because the hash changes
        when a cluster is added or removed.
        """
        if cluster not in self.clusters:
            return []
        notes = []
        for app, owner in self._owners(apps):
            path = f"/api/v3/apps/{segment(app)}/pin"
            response = self.api.request("POST", path, {"cluster": cluster})
            if response.status != 200:
                # Don't fail, because a failover host is needed most when the owner is unreachable.
                notes.append(f'App "{app}" was not pinned to {cluster}: {response.error}')
            elif response.body["pinned"]:
                unpin = shell(t"smartgw apps move {app} --unpin")
                undo = (
                    f"The hash also chooses {owner}. To remove the pin, run: {unpin}"
                    if owner == cluster
                    else f"Removing the pin (`{unpin}`) would move its writes to {owner}, which "
                    "the hash chooses."
                )
                notes.append(
                    f'Pinned app "{app}" to cluster {cluster}, which receives its writes. {undo}'
                )
        return notes

    def warnings(self, cluster: str, apps: Sequence[str]) -> Iterator[str]:
        """Yield a warning for each reason that a host in a cluster will not receive writes.

        These are not errors, because the cluster may be added later, or the host may be intended
        for failover.
        """
        if self.clusters and cluster not in self.clusters:
            yield f"the directory has no cluster {cluster}{did_you_mean(cluster, self.clusters)}"
            return
        for app, owner in self._owners(apps):
            if owner != cluster:
                yield (
                    f"{owner} owns {app}, so a host in {cluster} is only a fallback for reads; to "
                    f"send writes there, run: {shell(t'smartgw apps move {app} --to {cluster}')}"
                )

    def _owners(self, apps: Sequence[str]) -> Iterator[tuple[str, str]]:
        """Yield each app that a single cluster owns, with that cluster."""
        for app in apps if self.has_owners else ():
            if "*" not in app and (owner := self.api.owner_of(app)) not in (None, ANY_CLUSTER):
                yield app, str(owner)
