"""Maintains clusters.json, the gateway's directory of clusters."""

import json

from smartgw.features.gateways.local.keys import write_if_changed
from smartgw.features.gateways.membership import Membership
from smartgw.machine.supervisor.steps import LocalMachine, Step
from smartgw_hosts.protocol.addresses import format_authority


def render_cluster_list(membership: Membership) -> str:
    """Return the content of clusters.json.

    Only active machines are listed, so a join that fails never moves an app.
    """
    entries = []
    for cluster in membership.clusters:
        gateways = [
            f"https://{format_authority(machine.external_address, machine.ports.peers)}"
            for machine in membership.active
            if machine.cluster == cluster.id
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
        text = render_cluster_list(machine.membership)
        write_if_changed(machine.directory.cluster_directory, text)
