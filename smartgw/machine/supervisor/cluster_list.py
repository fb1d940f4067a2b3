"""Maintains clusters.json, the gateway's directory of clusters."""

import json
from collections.abc import Container

from smartgw.features.gateways.local.keys import write_if_changed
from smartgw.features.gateways.membership import Membership
from smartgw.machine.supervisor.steps import LocalMachine, Step
from smartgw_hosts.protocol.addresses import format_authority


def render_cluster_list(membership: Membership, unstored_removals: Container[str] = ()) -> str:
    """Return the content of clusters.json.

    Only active machines are listed, so a join that fails never moves an app. A machine stays
    listed until its removal is stored, because the apps have not been pinned before then.
    """
    entries = []
    for cluster in membership.clusters:
        gateways = [
            f"https://{format_authority(machine.external_address, machine.ports.peers)}"
            for machine in membership.machines_in(cluster.id)
            if machine.state == "active" or machine.id in unstored_removals
        ]
        if gateways:
            entries.append(
                {"id": cluster.id, "gateways": gateways, "keys": cluster.keys, "state": "active"}
            )
    return json.dumps({"clusters": entries}, indent=2) + "\n"


class ClusterListStep(Step):
    """Rewrites clusters.json when the membership changes. The gateway watches the file."""

    name = "clusters"

    async def reconcile(self, machine: LocalMachine) -> None:
        text = render_cluster_list(machine.membership, machine.unstored_removals)
        write_if_changed(machine.directory.cluster_directory, text)
